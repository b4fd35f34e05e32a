"""Forwarded scripts during a leadership transfer, on a simulated network."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from respkv.shard.protocol.messages import FORWARD, FORWARDED
from tests.support.raft_world import Client, World
from tests.support.worlds import worlds


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., World]]:
    yield from worlds(tmp_path, monkeypatch, handles=True)


def forward_unanswered_script(world: World, origin_name: str) -> Client:
    """Forwards a script that the current leader neither executes nor refuses in time."""
    leader, origin = world.leader(), world.nodes[origin_name]
    origin.handle.timeout_s = 5.0
    world.intercept = lambda source, target, message: (
        message[0] not in (FORWARD, FORWARDED) or leader.name not in (source, target)
    )
    client = Client(origin.name, [b"script"])
    origin.handle.write(client, 0, [b"EVAL", b"script"])
    world.run(0.02)
    return client


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("transferee", [0, 1], ids=["the origin", "another node"])
def test_a_script_survives_a_transfer_that_completes_before_the_old_leader_refuses_it(
    make: Callable[..., World], nodes: int, transferee: int
) -> None:
    world = make(nodes)
    leader = world.leader()
    world.settle(0.3)
    followers = world.followers()
    client = forward_unanswered_script(world, followers[0].name)
    leader.group.transfer(followers[transferee].name)
    world.settle(1)
    assert world.leader() is followers[transferee]
    assert client.answers == {0: 1}
    assert followers[0].machine.ops == [b"script"]


def test_an_earlier_transfer_does_not_excuse_a_leader_that_hangs(make: Callable[..., World]) -> None:
    world = make()
    first = world.leader()
    world.settle(0.3)
    origin, second = world.followers()
    first.group.transfer(second.name)
    world.settle(1)
    client = forward_unanswered_script(world, origin.name)
    second.pause(10)
    world.settle(3)
    assert str(client.answers[0]).startswith("CLUSTERDOWN")
    assert origin.machine.ops == []
