"""The change feed and the mirror agree with restores. The leaders and the hash tags are as in `test_backup`."""

from __future__ import annotations

import random
from unittest.mock import patch

import pytest

from respkv.shard.migration.dropper import Dropper
from tests.sim.archiver import SimArchiver, archived, period_of, restore
from tests.sim.backup_readers import Readers
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.slot_moves import begin_move, finish_move, hand_over

pytestmark = pytest.mark.slow


def readers_of(archiver: SimArchiver) -> Readers:
    archiver.catch_up(2)
    period = period_of(archiver.archive)
    states = {each: restore(archiver.archive, period, each) for each in (period.from_us, period.until_us)}
    return Readers(archiver.destination, states, random.Random(0))


def write_and_poll(sim: Sim, archiver: SimArchiver) -> None:
    for number in range(5):
        sim.run(0.1)
        sim.call("c", f"SET {{two}}{number} x")
        archiver.poll()


@finds("origin_without_intents", "merged_entries_repeated")
def test_a_feed_resumes_between_an_intent_and_its_decision():
    with archived(a=0.9) as (sim, archiver):
        sim.run(1)
        sim.call("a", "MSET {a} x {g} x")
        archiver.read(1)
        archiver.store()
        write_and_poll(sim, archiver)
        readers_of(archiver).check()


@finds("migration_visible", "origin_without_hidden_slots")
def test_a_feed_resumes_while_the_keys_of_a_migration_are_dropped():
    with archived() as (sim, archiver):
        sim.call("a", "MSET {g}1 x {g}2 x")
        begin_move(sim, "{g}", target=2)
        with patch.object(Dropper, "tick"):
            hand_over(sim)
            write_and_poll(sim, archiver)
        finish_move(sim)
        readers_of(archiver).check()


@finds("removed_shard_remembered")
def test_a_removed_shard_does_not_keep_the_origin_old():
    with archived(shards=2) as (sim, archiver):
        sim.operate("REMOVE-SHARD 1", wait=False)
        sim.run_until(lambda: not sim.world.cluster_map.topology.shards[1].tokens)
        with patch.object(Dropper, "tick"):
            archiver.catch_up()
        sim.wait_for_change()
        archiver.catch_up()
        sim.call("a", "SET key x")
        ((cursor, _),) = readers_of(archiver).lines(period_of(archiver.archive).from_us)
        assert cursor.origin_us == cursor.time_us
