"""The pace at which a leader sends a backlog of log entries to a new replica."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.raft import catch_up
from respkv.raft.catch_up import DURATION_MAX_S
from respkv.raft.clock import Clock
from respkv.raft.messages import APPEND
from tests.support.raft_changes import ChangingWorld

BACKLOG = 500


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ChangingWorld]:
    """Three voters. A backlog takes one second to send to a non-voter."""
    monkeypatch.setattr(Clock, "now", Clock.now)
    monkeypatch.setattr(catch_up, "ENTRIES_PER_S", BACKLOG)
    monkeypatch.setattr("respkv.raft.reconfiguration.PROMOTION_LAG_MAX", 10)
    made = ChangingWorld(tmp_path, "abc")
    made.complete()
    yield made
    made.close()


def write_backlog(world: ChangingWorld) -> None:
    world.write(*[b"%d" % number for number in range(BACKLOG)])
    world.run(0.2)


def record_batches(world: ChangingWorld, name: str) -> list[int]:
    """Returns a list that collects the number of entries in each message to node `name`."""
    sizes: list[int] = []

    def record(_source: str, target: str, message: Any) -> bool:
        if target == name and message[0] == APPEND and message[7]:
            sizes.append(len(message[7]))
        return True

    world.intercept = record
    return sizes


def test_a_new_replica_receives_an_untrimmed_log_in_small_batches(world: ChangingWorld) -> None:
    write_backlog(world)
    sizes = record_batches(world, "d")
    world.retarget("abcd")
    world.complete()
    assert sum(sizes) >= BACKLOG
    assert max(sizes) <= BACKLOG // 15


def test_a_new_replica_receives_the_entries_after_its_snapshot_in_small_batches(world: ChangingWorld) -> None:
    leader = world.leader().group
    leader.log.trim(leader.applied)
    sizes = record_batches(world, "d")
    world.retarget("abcd")
    world.run_until(lambda: "d" in leader.needs_snapshot)
    world.nodes["d"].install_from(world.leader())
    world.write(*[b"%d" % number for number in range(BACKLOG)])
    leader.snapshot_delivered("d", leader.applied)
    world.complete()
    assert sum(sizes) >= BACKLOG
    assert max(sizes) <= BACKLOG // 15


def test_a_new_replica_catches_up_in_time_however_fast_the_log_grows(
    world: ChangingWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "ENTRIES_PER_S", 1)
    write_backlog(world)
    world.retarget("abcd")
    deadline = world.now + DURATION_MAX_S + 2
    while "d" not in world.leader().group.other_voters:
        assert world.now < deadline
        world.write(*[b"more"] * 5)
        world.run(0.1)


def test_a_voter_receives_its_backlog_at_once(world: ChangingWorld) -> None:
    follower = world.followers()[0].name
    world.isolate(follower)
    write_backlog(world)
    sizes = record_batches(world, follower)
    world.heal()
    world.settle(0.5)
    assert max(sizes) >= BACKLOG
