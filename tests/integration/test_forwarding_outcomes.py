"""A node without a replica recovers the outcomes of forwarded commands. The nodes run in this process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import pytest

from respkv.cli.cluster import ClusterFlags
from respkv.cli.cluster import run as write_cluster
from respkv.cluster.slots import slot_of
from respkv.config import load
from respkv.node.core import NodeCore
from respkv.shard.protocol.messages import APPLIED, FORWARDED, OUTCOME_REPORT, SERVED
from tests.integration.test_replica_changes import connect
from tests.support.cluster import free_ports
from tests.support.nodes import running_nodes
from tests.support.stalls import LONG_S, tolerate_stalls
from tests.unit.cluster.test_peers import until

OPTIONS = {
    "election-timeout-ms": "1500",
    "cluster-timeout-ms": "60000",
    "cluster-follow-clients": "no",
    "appendfsync": "no",
    "journal-segment-bytes": "1mb",
}


@pytest.fixture(autouse=True)
def _tolerate_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    tolerate_stalls(monkeypatch)
    monkeypatch.setattr("respkv.shard.pipeline.outcome_client.NO_EVIDENCE_GRACE_S", LONG_S)


class LostReplies:
    """Discards the replies that `node` receives for shard 0 while `is_active` is set."""

    def __init__(self, node: NodeCore) -> None:
        self.is_active = False
        self.count = 0
        self._node = node
        self._receive = node.handles[0].receive
        node.handles[0].receive = self._filter  # type: ignore[method-assign]

    def _filter(self, peer: str, wire: Any) -> None:
        has_replies = wire[0] == SERVED or (wire[0] == FORWARDED and wire[3] == APPLIED)
        if self.is_active and (has_replies or (wire[0] == OUTCOME_REPORT and wire[5])):
            self.count += has_replies
        else:
            self._receive(peer, wire)

    async def submit(self, command: Awaitable[Any]) -> asyncio.Future[Any]:
        """Starts `command`, and returns once it was applied and its reply was lost."""
        self.is_active, before = True, self.count
        future = asyncio.ensure_future(command)
        await until(lambda: self.count > before)
        return future

    async def across_reconnect(self, command: Awaitable[Any]) -> Any:
        """Returns the reply to `command`, whose response is lost with the link to the leader."""
        future = await self.submit(command)
        for batch in self._node.handles[0].inflight.forwards.values():
            self._node.peers.links[batch.target].abort()
        self.is_active = False
        return await future


def key_of(node: NodeCore, shard: int, prefix: str) -> str:
    keys = (f"{prefix}{number}" for number in range(1000))
    return next(key for key in keys if node.topology.slots[slot_of(key.encode())] == shard)


def test_commands_are_applied_once_and_answered_although_their_responses_are_lost(tmp_path: Path) -> None:
    flags = ClusterFlags(nodes=4, shards=2, replicas=3, port=free_ports(4), hosts=None)
    assert write_cluster(tmp_path, flags, init_only=True) == 0
    configs = [load(tmp_path / f"node-{i + 1}" / "respkv.toml", environ={}, flags=OPTIONS) for i in range(4)]

    async def scenario() -> None:
        async with running_nodes(*configs) as nodes:
            (node,) = (each for each in nodes if 0 not in each.replicas)
            replicas = [each for each in nodes if each is not node]
            counter, jobs, remote = key_of(node, 0, "counter"), key_of(node, 0, "jobs"), key_of(node, 1, "remote")
            lost = LostReplies(node)
            async with connect(node) as client, connect(replicas[0]) as producer:
                script = client.eval("return redis.call('INCR', KEYS[1])", 1, counter)
                assert await lost.across_reconnect(script) == 1
                assert await lost.across_reconnect(client.pipeline().incr(counter).incr(counter).execute()) == [2, 3]

                popped = asyncio.ensure_future(client.blpop([jobs], 0))
                await until(lambda: any(each.known >= 0 for each in node.handles[0].blocked._clients.values()))
                await (await lost.submit(producer.rpush(jobs, "job")))
                across_shards = await lost.submit(client.pipeline().incr(counter).incr(remote).execute())
                await until(lambda: len({each.replicas[0].group.applied for each in replicas}) == 1)
                for each in replicas:  # as after a restart, only the log shows that the client was served
                    machine = each.replicas[0].machine
                    machine.wait_queues._served.clear()
                    machine.wait_queues.known_from = machine.applied
                await until(lambda: any(each.handles[0].leads for each in replicas))
                await next(each for each in replicas if each.handles[0].leads).peers.stop()
                lost.is_active = False

                assert await across_shards == [4, 1]
                assert await popped == (jobs.encode(), b"job")
                assert await client.mget(counter, remote) == [b"4", b"1"]

    asyncio.run(scenario())
