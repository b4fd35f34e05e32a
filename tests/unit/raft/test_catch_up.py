"""The pace at which a leader sends a backlog of log entries to a new replica."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.raft.catch_up import BYTES_PER_S, DURATION_MAX_S, ENTRIES_PER_S, CatchUp
from respkv.raft.log import ShardLog
from respkv.raft.messages import APPEND
from respkv.raft.reconfiguration import PROMOTION_LAG_MAX
from tests.unit.raft.member_world import ChangingWorld

BACKLOG = ENTRIES_PER_S  # takes one second to send to a non-voter


@pytest.fixture
def world(make: Any) -> ChangingWorld:
    made = make("abc", 4, world_class=ChangingWorld)
    made.complete()
    return made


def write_backlog(world: ChangingWorld) -> None:
    world.write(*[b"%d" % number for number in range(BACKLOG)])
    world.run(0.2)


def record_batches(world: ChangingWorld, name: str) -> list[int]:
    """Returns a list that collects the number of entries in each message to node `name`, until it is promoted."""
    sizes: list[int] = []
    leader = world.leader().group
    voters = leader.other_voters

    def record(_source: str, target: str, message: Any) -> bool:
        if target == name and message[0] == APPEND and message[7] and leader.other_voters == voters:
            sizes.append(len(message[7]))
        return True

    world.intercept = record
    return sizes


def test_a_new_replica_receives_an_untrimmed_log_in_small_batches(world: ChangingWorld) -> None:
    write_backlog(world)
    sizes = record_batches(world, "d")
    world.retarget("abcd")
    world.complete()
    assert sum(sizes) > BACKLOG - PROMOTION_LAG_MAX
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
    assert sum(sizes) > BACKLOG - PROMOTION_LAG_MAX
    assert max(sizes) <= BACKLOG // 15


@pytest.mark.slow
def test_a_new_replica_catches_up_in_time_however_fast_the_log_grows(world: ChangingWorld) -> None:
    write_backlog(world)
    world.retarget("abcd")
    deadline = world.now + BACKLOG / ENTRIES_PER_S + 2
    while "d" not in world.leader().group.other_voters:
        assert world.now < deadline
        world.write(*[b"more"] * (ENTRIES_PER_S // 20))
        world.run(0.04)


def test_even_a_huge_backlog_is_released_within_the_maximum_duration() -> None:
    shard_log = ShardLog(0, [], lambda _: None)
    command = bytes(BYTES_PER_S)
    for index in range(2, 100):
        shard_log.add(command, index, 1)
    schedule = CatchUp(shard_log, 2, now=0.0)
    assert schedule.limit(99, DURATION_MAX_S / 2) == 50
    assert schedule.limit(99, DURATION_MAX_S) == 99


def test_a_voter_receives_its_backlog_at_once(world: ChangingWorld) -> None:
    follower = world.followers()[0].name
    world.isolate(follower)
    write_backlog(world)
    sizes = record_batches(world, follower)
    world.heal()
    world.settle(0.5)
    assert max(sizes) >= BACKLOG
