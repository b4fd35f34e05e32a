"""Runs the simulation: seeds of each family, exact replay, and the detection of planted bugs.

Each test runs `python -m tests.sim` in its own process, which fixes the order of sets for exact replay.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from itertools import combinations, product
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.shard.protocol.large_values import ChunkedApplier
from tests.sim import __main__ as command_line
from tests.sim.checks.catalog import Check, may_reach
from tests.sim.families import CI_FAMILIES, CI_SEEDS, FAMILIES
from tests.sim.loop import Worker
from tests.sim.mutations.planting import MUTATIONS
from tests.sim.parameters import (
    ALL_FEATURES_FROM,
    CHANGES_FROM,
    COMBINED_FROM,
    CROSS_SHARD_FROM,
    FEATURES,
    LARGE_CLUSTER_FROM,
    MIGRATIONS_FROM,
    choose,
    has,
)
from tests.sim.simulation import Result, run


def simulate(*arguments: str, hash_seed: str = "0") -> str:
    """Returns the output of a run, which must succeed. With another `hash_seed`, the process restarts itself."""
    command = [sys.executable, "-m", "tests.sim", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, env=os.environ | {"PYTHONHASHSEED": hash_seed})
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def check_seeds(first: int, count: int, events: tuple[str, ...]) -> None:
    """Checks that the seeds pass, and that they or the next ones reach each event or check."""
    assert " seeds, 0 failed" in simulate("seeds", str(first), str(first + count), *events)


@pytest.mark.parametrize("family", CI_FAMILIES)
def test_the_first_seeds_of_a_family_violate_no_invariant(family: str) -> None:
    first, _, events = FAMILIES[family]
    check_seeds(first, CI_SEEDS, events[:1])


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_family_reaches_all_its_faults_and_violates_no_invariant(family: str) -> None:
    check_seeds(*FAMILIES[family])


@pytest.mark.campaign
def test_a_shard_is_added_to_a_large_cluster() -> None:
    assert choose(LARGE_CLUSTER_FROM + 1).nodes == 30
    check_seeds(LARGE_CLUSTER_FROM + 1, 1, ("completed: shard add", "fault after", "misses the gate"))


def test_seed_0_stands_for_new_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    firsts = []
    monkeypatch.setattr(command_line, "run_all", lambda seeds, _seconds: firsts.append(seeds[0]))
    for seed in ("57", "0", "0"):
        monkeypatch.setenv("SEED", seed)
        command_line.main([])
    assert firsts[0] == 57
    assert COMBINED_FROM < firsts[1] < firsts[2]


def test_new_seeds_combine_the_families_on_both_engines() -> None:
    chosen = [choose(10**15 + offset) for offset in range(1000)]
    families = ("requests", "cross_shard", "migrates", "degrades", "fills_disks", "has_cold_reads", "cost_s")
    families += ("gathers_leaders",)
    pairs = [*combinations((*families, "corrupts"), 2), *product(families, ["keeps_link_cut"])]
    for pair in (*pairs, ("corrupts", "loses_copies"), ("mistakes", "requests"), *product(families, ["tasks"])):
        engines = {bool(each.rocksdb_nodes) for each in chosen if all(getattr(each, field) for field in pair)}
        assert engines == {False, True}, pair


def test_a_family_has_its_feature_and_no_lower_seed_does() -> None:
    for name, (_, family, _) in FEATURES.items():
        if family:
            assert all(has(seed, name) for seed in (family[0], family[-1]))
            assert not any(has(family[0] - offset, name) for offset in range(1, 50))


def test_features_are_independent() -> None:
    seeds = range(ALL_FEATURES_FROM, ALL_FEATURES_FROM + 300)
    having = {name: {seed for seed in seeds if has(seed, name)} for name, each in FEATURES.items() if each.share > 0.15}
    for one, other in combinations(having, 2):
        assert 0 < len(having[one] & having[other]) < len(having[one]), (one, other)


def test_every_check_has_seeds_that_may_run_it() -> None:
    chosen = [choose(ALL_FEATURES_FROM + offset) for offset in range(1000)]
    assert [check for check in Check if not any(may_reach(each, check) for each in chosen)] == []


@pytest.mark.parametrize("is_reached", [True, False])
def test_seeds_that_may_run_a_required_check_are_added_until_it_has_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_reached: bool
) -> None:
    seeds: list[int] = []

    def run_seed(seed: int) -> Result:
        seeds.append(seed)
        count = int(is_reached and len(seeds) == 3)
        return Result(seed, "", "", 0, 0, 0, 0, {Check.LEADER_STAYS: 1}, {Check.LEADER_STAYS: count}, {})

    monkeypatch.setattr(command_line, "run", run_seed)
    monkeypatch.setattr(command_line, "EXTRA_SEEDS_MAX", 4)
    status = command_line.main(["seeds", str(ALL_FEATURES_FROM), str(ALL_FEATURES_FROM + 1), Check.LEADER_STAYS])
    assert (status, len(seeds)) == ((0, 3) if is_reached else (1, 5))
    assert all(choose(seed).leader_stays for seed in seeds[1:])
    output = capsys.readouterr().out
    assert f"leader stays {int(is_reached)}," in output
    assert ("never reached: leader stays" in output) != is_reached


def test_a_stable_leader_seed_fails_if_a_returning_follower_deposes_the_leader() -> None:
    with MUTATIONS["no_prevote"].planted():
        assert "loses leadership for no reason" in run(FAMILIES["stable leader"][0]).failure


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [57, CHANGES_FROM + 3, CROSS_SHARD_FROM + 11, MIGRATIONS_FROM + 11, 1798818581289426])
def test_a_seed_replays_identically_in_another_process(seed: int) -> None:
    """The last seed has large streams and cold reads."""
    traces = {simulate("replay", str(seed), hash_seed="random").splitlines()[-1] for _ in range(2)}
    assert len(traces) == 1
    assert traces.pop().endswith("the same twice")


def test_a_failing_seed_prints_its_event_log() -> None:
    output = simulate("planted", "old_entries_passed_over")
    for word in ("Parameters(nodes=3", "APPEND shard 0", "found in"):
        assert word in output


@pytest.mark.mutation
@pytest.mark.timeout(900)
def test_every_planted_bug_without_a_scenario_is_found_by_a_seed() -> None:
    assert "NOT FOUND" not in simulate("mutations")


def test_dropping_a_large_entry_completes_its_job_without_waiting_for_simulated_time() -> None:
    """The job in flight finishes first, as it does on a real node, where a thread runs it."""
    events: list[Callable[[], None]] = []
    loop = SimpleNamespace(call_later=lambda _seconds, *call: events.append(partial(*call)))
    order: list[str] = []

    def slices() -> Any:
        yield lambda: order.append("written")

    apply = ChunkedApplier(Worker(loop, random.random).submit, lambda: order.append("resumed"), lambda error: None)
    assert not apply.advance(slices)
    apply.drop()
    order.append("closed")
    while events:
        events.pop()()
    assert order == ["written", "closed"]
