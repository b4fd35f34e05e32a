"""Forwarded commands while the leader is busy with slow work, on a simulated network."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.cluster.frames import is_large
from respkv.raft.messages import EXTEND_TIMEOUT, TIMEOUT_NOW
from respkv.shard.pipeline import forward_server
from respkv.shard.pipeline.leader_hint import ELECTION_EXTENSION_S
from respkv.shard.protocol.messages import LATER, READ_DONE
from tests.support.raft_world import World, WorldNode, reads, writes
from tests.support.worlds import idle, outcome, worlds


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., World]]:
    yield from worlds(tmp_path, monkeypatch, handles=True)


def make_next_run_endless(node: WorldNode) -> None:
    """Makes the node's next run stay suspended until it is abandoned. Each resumption takes 10 ms."""
    machine: Any = node.machine
    ticks = itertools.count()

    def run(*_: Any, **__: Any) -> None:
        del machine.run
        while True:
            node.pause(0.01)
            machine.suspender.check()

    machine.run, machine.reader, machine.discard_run = run, lambda: machine, lambda: None
    machine.scripts, machine.settings = SimpleNamespace(running=None), SimpleNamespace(busy_s=0)
    machine.suspender.now = lambda: float(next(ticks))


@pytest.mark.parametrize("succeeds", [False, True], ids=["failed transfer", "successful transfer"])
def test_an_abandoned_batch_is_not_overtaken_by_a_later_one(make: Callable[..., World], succeeds: bool) -> None:
    world = make()
    leader: Any = world.leader()
    world.settle(0.3)
    origin, transferee = world.followers()
    make_next_run_endless(leader)
    first = writes(world, origin, [b"first"])
    world.run(3)  # longer than the timeout
    second = writes(world, origin, [b"second"], behind=first)
    world.run_until(lambda: bool(leader.handle.inflight.queue))
    world.intercept = lambda source, target, message: succeeds or message[0] != TIMEOUT_NOW
    leader.handle.leader_role.abandon_run()
    leader.group.transfer(transferee.name)
    world.settle(3)
    assert world.leader() is (transferee if succeeds else leader)
    assert (outcome(first), outcome(second)) == ("applied", "applied")
    assert origin.machine.ops == [b"first", b"second"]
    idle(world)


def test_commands_outlast_the_extended_election_timeout_of_an_isolated_leader(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin, other = world.followers()
    leader.group.elections.extend_election_timeout(ELECTION_EXTENSION_S)
    world.run(0.05)
    world.isolate(leader.name, notice=False)
    clients = [writes(world, origin, [b"forwarded"]), reads(other)]
    world.run(0.1)
    clients.append(writes(world, origin, [b"queued"]))
    world.run(ELECTION_EXTENSION_S + 4)
    assert [outcome(client) for client in clients] == ["applied"] * 3


def test_commands_time_out_if_no_leader_follows_the_extension(make: Callable[..., World]) -> None:
    world = make()
    leader = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    leader.group.elections.extend_election_timeout(ELECTION_EXTENSION_S)
    world.run(0.05)
    world.isolate(origin.name, notice=False)
    client = writes(world, origin, [b"forwarded"])
    world.run(ELECTION_EXTENSION_S + world.timeout_s + 0.5)
    assert outcome(client) == "TIMEOUT"


def test_a_large_response_is_announced_before_it_is_encoded(
    make: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forward_server, "SLOW_RESPONSE_BYTES", 1000)
    world = make()
    leader: Any = world.leader()
    world.settle(0.3)
    origin = world.followers()[0]
    leader.machine.read = lambda args: [bytes(2000)]
    world.record = True
    client = reads(origin)
    world.run(0.1)
    assert client.answers == {0: [bytes(2000)]}
    kinds = (EXTEND_TIMEOUT, LATER, READ_DONE)
    sent = [message for _, target, message in world.sent if target == origin.name and message[0] in kinds]
    assert [(message[0], is_large(message)) for message in sent] == list(zip(kinds, (False, False, True), strict=True))
