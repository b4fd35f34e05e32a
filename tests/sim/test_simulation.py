"""Runs the simulation: a range of seeds, regression seeds, exact replay, and the detection of planted bugs.

Each test runs `python -m tests.sim` in its own process, which fixes the order of sets for exact replay.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.shard.protocol.large_values import ChunkedApplier
from tests.sim.loop import Worker
from tests.sim.parameters import (
    CHANGES_FROM,
    CORRUPTION_FROM,
    CROSS_SHARD_FROM,
    CUT_LINK_FROM,
    DEGRADED_FROM,
    FULL_DISK_FROM,
    LARGE_CLUSTER_FROM,
    LOST_BLOCKS_FROM,
    LOST_COPIES_FROM,
    MIGRATIONS_FROM,
    ROCKSDB_FROM,
    choose,
)

SEEDS = range(60, 80)  # fixed, so that the suite is repeatable; `make sim` explores new ones
CHANGE_SEEDS = range(CHANGES_FROM, CHANGES_FROM + 12)
CROSS_SHARD_SEEDS = range(CROSS_SHARD_FROM + 47, CROSS_SHARD_FROM + 57)
MIGRATION_SEEDS = range(MIGRATIONS_FROM + 6, MIGRATIONS_FROM + 18)
LARGE_CLUSTER_SEED = LARGE_CLUSTER_FROM + 1
DEGRADED_SEEDS = range(DEGRADED_FROM, DEGRADED_FROM + 4)
CUT_LINK_SEEDS = range(CUT_LINK_FROM, CUT_LINK_FROM + 6)
FULL_DISK_SEEDS = range(FULL_DISK_FROM, FULL_DISK_FROM + 6)
CORRUPTION_SEEDS = {  # by an event that shows what else they do
    "journal_salvaged": range(CORRUPTION_FROM + 4, CORRUPTION_FROM + 7),
    "migration_copied": range(CORRUPTION_FROM + 14, CORRUPTION_FROM + 15),
    "has a full disk": range(CORRUPTION_FROM + 122, CORRUPTION_FROM + 124),
}
LOST_COPIES_SEEDS = range(LOST_COPIES_FROM + 7, LOST_COPIES_FROM + 11)
ROCKSDB_SEEDS = range(ROCKSDB_FROM + 3, ROCKSDB_FROM + 6)
LOST_BLOCKS_SEEDS = range(LOST_BLOCKS_FROM + 3, LOST_BLOCKS_FROM + 6)


def simulate(*arguments: str) -> str:
    """Returns the output of a run, which must succeed."""
    result = subprocess.run([sys.executable, "-m", "tests.sim", *arguments], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def run_seeds(seeds: range, *events: str) -> str:
    """Checks that the seeds pass and that each event occurs in one of them. Returns their summary."""
    summary = simulate("seeds", str(seeds.start), str(seeds.stop)).splitlines()[-1]
    for event in events:
        assert event in summary
    return summary


def test_a_range_of_seeds_violates_no_invariant() -> None:
    assert run_seeds(SEEDS).startswith(f"{len(SEEDS)} seeds")


def test_membership_changes_complete_and_violate_no_invariant() -> None:
    run_seeds(CHANGE_SEEDS, "completed: shard", "completed: node", "fault after", "loses its disk")


def test_cross_shard_histories_are_strictly_serializable() -> None:
    run_seeds(CROSS_SHARD_SEEDS, "fault after prepare", "fault after decision", "fault after settle", "abort_proposed")


def test_shards_are_added_and_removed_under_faults() -> None:
    changes = ("completed: shard add", "completed: shard remove", "cancelled: shard")
    faults = (f"fault after {step}" for step in ("import", "part", "gate", "release", "handover", "drop"))
    run_seeds(MIGRATION_SEEDS, *changes, *faults, "misses the gate", "refused as outdated", "hidden key masked")


def test_a_shard_is_added_to_a_large_cluster() -> None:
    assert choose(LARGE_CLUSTER_SEED).nodes == 30
    run_seeds(
        range(LARGE_CLUSTER_SEED, LARGE_CLUSTER_SEED + 1), "completed: shard add", "fault after", "misses the gate"
    )


def test_shards_stay_writable_with_a_degraded_node() -> None:
    run_seeds(DEGRADED_SEEDS, "node_degraded", "leadership_given_up", "writable despite a degraded node")


def test_leadership_settles_while_a_link_stays_cut() -> None:
    run_seeds(CUT_LINK_SEEDS, "coordinator_cannot_reach_shard", "leadership settled", "writable despite a cut link")


def test_nodes_stay_up_and_leadership_settles_with_a_full_disk() -> None:
    run_seeds(
        FULL_DISK_SEEDS, "replica_halted", "replica_resumed", "leadership settled", "writable despite a degraded node"
    )


@pytest.mark.parametrize("other_event", CORRUPTION_SEEDS)
def test_nothing_is_lost_while_each_record_is_intact_on_a_majority(other_event: str) -> None:
    seeds = CORRUPTION_SEEDS[other_event]
    run_seeds(seeds, "corrupt record", "corrupt journal frame", "keys_rewritten", "data_file_repaired", other_event)


def test_replies_are_right_and_last_copies_are_kept_with_fewer_intact_copies() -> None:
    run_seeds(LOST_COPIES_SEEDS, "corrupt copies", "key_unavailable", "keys_rewritten", "damaged_files_kept")


def test_nothing_is_lost_while_each_block_of_rocksdb_is_intact_on_a_majority() -> None:
    run_seeds(
        ROCKSDB_SEEDS, "corrupt block", "corrupt table file", "corrupt record", "snapshot_installed", "loses power"
    )


def test_replies_are_right_and_last_copies_are_kept_with_blocks_corrupt_on_a_majority() -> None:
    run_seeds(LOST_BLOCKS_SEEDS, "corrupt copies", "damaged_files_kept")


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("first", [ROCKSDB_FROM, LOST_BLOCKS_FROM])
def test_many_seeds_with_corrupt_rocksdb_files_violate_no_invariant(first: int) -> None:
    run_seeds(range(first, first + 30))


def test_regression_seeds_pass() -> None:
    simulate("regressions")


@pytest.mark.parametrize("seed", [57, CHANGES_FROM + 3, CROSS_SHARD_FROM + 11, MIGRATIONS_FROM + 11])
def test_a_seed_replays_identically_in_another_process(seed: int) -> None:
    traces = {simulate("replay", str(seed)).splitlines()[-1] for _ in range(2)}
    assert len(traces) == 1
    assert traces.pop().endswith("the same twice")


def test_a_failing_seed_prints_its_event_log() -> None:
    output = simulate("planted", "old_entries_passed_over")
    for word in ("Parameters(nodes=3", "APPEND shard 0", "found in"):
        assert word in output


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
