"""The copy and the drop slow down while clients use the source shard. Time is simulated."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cluster.slots import slot_of
from respkv.keyspace import slots
from respkv.raft.clock import Clock
from respkv.shard.migration import copy, dropper, throttle
from respkv.shard.migration.mover import Phase
from tests.support.shard_world import ShardWorld, shard_world

KEYS = 60


def steps_until(world: ShardWorld, phase: Phase, commands_per_step: int) -> int:
    def is_reached() -> bool:
        world.leader(1).handles[1].command_counts[0] += commands_per_step
        return (status := world.status()) is not None and status.phase is phase

    began = world.steps
    world.until(is_reached)
    return world.steps - began


def migrate(directory: Path, commands_per_step: int) -> tuple[int, int]:
    """Returns the number of simulated steps that the copy and the drop took."""
    with shard_world(directory) as world:
        tags = [b"{%d}" % number for number in range(KEYS)]
        for tag in tags:
            world([b"SET", tag, b"v"])
        for _ in range(200):
            world.leader(1).handles[1].command_counts[0] += commands_per_step
            world.step()
        world.begin(1, 2, frozenset(map(slot_of, tags)))
        copy_steps = steps_until(world, Phase.READY, commands_per_step)
        assert world.try_handover() is None
        drop_steps = steps_until(world, Phase.DONE, commands_per_step)
        assert [len(world.machine(shard).db.keys) for shard in (1, 2)] == [0, KEYS]
        return copy_steps, drop_steps


def test_a_busy_shard_copies_and_drops_more_slowly_than_an_idle_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "SCAN_STEP_KEYS", 1)
    monkeypatch.setattr(copy, "PART_ROWS", 1)
    monkeypatch.setattr(dropper, "DROP_KEYS", 1)
    idle, busy = migrate(tmp_path / "idle", 0), migrate(tmp_path / "busy", 5)
    for idle_steps, busy_steps in zip(idle, busy, strict=True):
        assert 3 * idle_steps < busy_steps < 8 * idle_steps


def test_requests_that_do_not_rest_cause_no_long_rest_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """The passes over changed keys are such requests."""
    now, limiter = 0.0, throttle.Throttle()
    monkeypatch.setattr(Clock, "now", staticmethod(lambda: now))
    for request in range(100):
        limiter.observe(100 * request)
        limiter.begin_request()
        now += 0.03
        limiter.end_request()
    assert limiter.is_resting
    now += throttle.INTERVAL_S_MAX
    assert not limiter.is_resting
