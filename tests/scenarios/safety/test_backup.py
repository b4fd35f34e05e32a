"""Every time that an archive can restore gives one state, which the cluster could have had, whatever the clocks say.

Node `a` leads shard 0, which has the key `{a}`. Likewise, `b` leads shard 1 with `{g}`, and `c` shard 2 with `{two}`.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby

import pytest

from tests.sim.archiver import SimArchiver, archived, entry_times, period_of, restore, unbounded
from tests.sim.mutations import finds
from tests.sim.slot_moves import Handovers, begin_move, finish_move

pytestmark = pytest.mark.slow


def states(archiver: SimArchiver) -> list[str]:
    """Returns the successive states that the archive can restore, each as the names of its keys."""
    archiver.catch_up(2)
    period = period_of(archiver.archive)
    times = [*entry_times(archiver.archive, period), period.until_us]
    found = (" ".join(sorted(name for _, name in restore(archiver.archive, period, each))) for each in times)
    return [state for state, _ in groupby(found)]


def assert_newest_time_is_final(archiver: SimArchiver) -> None:
    period = period_of(archiver.archive)
    state = restore(archiver.archive, period, period.until_us)
    archiver.catch_up(2)
    assert restore(archiver.archive, unbounded(period_of(archiver.archive)), period.until_us) == state


@finds("archived_before_previous_entry")
def test_a_transaction_follows_an_earlier_one_whose_time_was_raised():
    with archived(c=0.9) as (sim, archiver):
        sim.call("a", "MSET {a}1 x {two} x")
        sim.call("a", "MSET {a}2 x {g} x")
        assert states(archiver) == ["", "{a}1 {two}", "{a}1 {a}2 {g} {two}"]


@finds("archived_before_complete_page")
def test_a_leader_whose_clock_is_behind_does_not_change_the_past():
    with archived(shards=1, b=-0.9) as (sim, archiver):
        sim.transfer(0, "b")
        sim.call("b", "SET key x")
        assert_newest_time_is_final(archiver)


@finds("decision_not_held", "decision_not_raised", "intent_always_restored", "intent_never_restored")
def test_a_transaction_is_not_split_if_a_participant_is_ahead():
    with archived(b=0.9) as (sim, archiver):
        sim.call("a", "MSET {a} x {g} x")
        archiver.read(0)
        assert states(archiver) == ["", "{a} {g}"]


@finds("settle_not_held", "settle_not_raised")
def test_a_transaction_is_not_split_if_the_coordinator_is_ahead():
    with archived(a=0.9) as (sim, archiver):
        sim.call("a", "MSET {a} x {g} x")
        archiver.read(1)
        assert states(archiver) == ["", "{a} {g}"]


@finds("decision_not_held", "decision_not_raised")
def test_a_copy_follows_the_write_of_its_source():
    with archived(b=0.9) as (sim, archiver):
        sim.call("a", "SET {g} x")
        sim.call("a", "COPY {g} {two}")
        assert states(archiver) == ["", "{g}", "{g} {two}"]


@finds("intent_always_restored")
def test_an_aborted_round_is_never_restored():
    with archived() as (sim, archiver):
        sim.send("a", "MSET {a} x {g} x")
        sim.run_until("prepare_proposed")
        sim.kill("a")
        sim.run_until("abort_proposed")
        sim.call("b", "MSET {g}2 x {two} x")
        assert states(archiver) == ["", "{g}2 {two}"]


@finds("restorable_by_one_shard")
def test_a_time_is_restorable_once_every_shard_has_passed_it():
    with archived() as (sim, archiver):
        sim.call("a", "SET {g} x")
        sim.run(0.1)
        archiver.read(0)
        archiver.store()
        assert_newest_time_is_final(archiver)


@finds("added_shard_not_awaited")
def test_a_time_is_restorable_once_an_added_shard_has_passed_it():
    with archived(shards=1) as (sim, archiver):
        Handovers(sim).hand_over()
        archiver.catch_up()
        sim.call("a", ["SET", *sim.keys_of_shard(1), "x"])
        sim.run(0.1)
        archiver.read(0)
        archiver.store()
        assert_newest_time_is_final(archiver)


@finds("hidden_slots_restored", "intent_never_restored")
def test_a_key_exists_once_while_its_slot_moves():
    with archived(b=0.4, c=-0.4) as (sim, archiver):
        sim.call("a", "SET {g} x")
        for target in (2, 0, 1):
            begin_move(sim, "{g}", target=target)
            finish_move(sim)
        assert states(archiver) == ["", "{g}"]


@finds("base_used_too_early")
def test_a_base_copy_is_used_only_after_the_times_of_its_entries():
    with archived(b=0.9) as (sim, archiver):
        sim.call("a", "SET {g} x")
        assert archiver.take_base()
        archiver.catch_up(2)
        period = period_of(archiver.archive)
        first, second = (replace(period, bases=[base]) for base in period.bases)
        time_us = period.bases[1].contents.from_us
        assert restore(archiver.archive, first, time_us) == restore(archiver.archive, second, time_us)


@finds("decision_not_raised")
def test_the_state_before_a_flush_has_every_earlier_write():
    with archived(a=-0.9, b=0.9) as (sim, archiver):
        for command in ("SET {a} x", "SET {g} x", "SET {two} x", "FLUSHALL"):
            sim.call("a", command)
        archiver.catch_up(2)
        period = period_of(archiver.archive)
        (flush,) = period.flushes
        assert len(restore(archiver.archive, period, flush.time_us)) == 3
        assert not restore(archiver.archive, period, flush.time_us + 1)


def test_a_flushdb_is_listed_with_its_database_even_if_it_empties_a_shard():
    with archived() as (sim, archiver):
        for database in (0, 1, 2):
            client = sim.client("a", db=database)
            client.mset({"{a}": "x", "{g}": "x"})
            client.flushdb()
        client.pipeline().flushall().flushdb().execute()
        archiver.catch_up(2)
        assert [flush.databases for flush in period_of(archiver.archive).flushes] == [(0,), (1,), (2,), None]
