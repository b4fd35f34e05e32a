"""WAIT finds a shard's leader from any node, and a node that is not the leader answers with a hint."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.cluster.topology import Shard
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.net.schema import BadMessage
from respkv.server.replicas.acks import ACKS_NOT_LEADER, ACKS_REQUEST, ACKS_RESPONSE, Acks
from tests.support import virtual_time
from tests.support.clock import stopped_clock
from tests.support.peer_services import FakePeers
from tests.support.shard import lone_handle

REQUIRED = 2


class Requester(FakePeers):
    """A node without a replica. Its peer `leader` answers, `silent` does not, and the others respond with `hint`."""

    def __init__(self, leader: str, hint: Any, silent: str = "") -> None:
        super().__init__("x", "a", "b", "c")
        self.leader = leader
        self.hint = hint
        self.silent = silent
        self.asked: list[str] = []
        handle = lone_handle(Shard(0, (), ("a", "b", "c")), "x", send=self.send, clock=stopped_clock())
        self.acks = Acks([handle], self.messenger, DEFAULT_TUNABLES)
        self.add(self.acks)

    def send(self, peer: str, message: Any) -> bool:
        self.asked.append(peer)
        kind, shard, request, index = message
        assert kind == ACKS_REQUEST
        answer = [ACKS_RESPONSE, shard, request, index or 7, REQUIRED]
        if peer != self.leader:
            answer = [ACKS_NOT_LEADER, shard, request, self.hint]
        if peer != self.silent:
            asyncio.get_running_loop().call_soon(self.receive, peer, answer)
        return True

    def followers(self) -> int:
        async def scenario() -> int:
            async with asyncio.timeout(20):
                return await self.acks.followers([0], REQUIRED, lambda: False)

        return virtual_time.run(scenario())


def test_a_followers_hint_leads_to_the_leader() -> None:
    requester = Requester("c", ["c", 5])
    assert requester.followers() == REQUIRED
    assert requester.asked == ["a", "c"]


def test_without_hints_the_replicas_are_asked_in_order() -> None:
    requester = Requester("c", None)
    assert requester.followers() == REQUIRED
    assert requester.asked == ["a", "b", "c"]


def test_concurrent_requests_skip_no_replica() -> None:
    requester = Requester("c", None)

    async def scenario() -> list[int]:
        async with asyncio.timeout(20):
            requests = [requester.acks.followers([0], REQUIRED, lambda: False) for _ in range(3)]
            return await asyncio.gather(*requests)

    assert virtual_time.run(scenario()) == [REQUIRED] * 3
    assert requester.asked == ["a"] * 3 + ["b"] * 3 + ["c"] * 3


def test_a_silent_or_disconnected_replica_is_skipped() -> None:
    requester = Requester("c", None, silent="a")
    del requester.links["b"]
    assert requester.followers() == REQUIRED
    assert requester.asked == ["a", "c"]


def test_a_follower_responds_with_its_leader() -> None:
    peers = FakePeers("a", "x")
    leadership = SimpleNamespace(group=SimpleNamespace(readable=False), leader=lambda: ("b", 3))
    follower: Any = SimpleNamespace(leadership=leadership)
    peers.add(Acks([follower], peers.messenger, DEFAULT_TUNABLES))
    peers.receive("x", [ACKS_REQUEST, 0, 5, 0])
    assert peers.sent == [("x", (ACKS_NOT_LEADER, 0, 5, ("b", 3)))]


@pytest.mark.parametrize("hint", [["b"], ["b", 1, 2], [1, 2], "b"])
def test_a_malformed_hint_breaks_the_link(hint: Any) -> None:
    with pytest.raises(BadMessage):
        Requester("a", None).receive("a", [ACKS_NOT_LEADER, 0, 1, hint])
