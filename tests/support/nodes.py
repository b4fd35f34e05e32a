"""Runs complete nodes on the test's event loop, with an in-process caller in place of a client connection."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from respkv.config import Config, load
from respkv.node.core import NodeCore
from respkv.node.node import Node
from respkv.shard.pipeline.batcher import Caller
from tests.integration.test_cli import free_ports
from tests.unit.cluster.test_peers import until


class Waiter(Caller):
    """A caller that records its replies and sets `ended` after the last one."""

    def __init__(self, size: int = 0) -> None:
        super().__init__(size)
        self.replies: list[object] = []
        self.ended = asyncio.Event()

    def put(self, token: int, value: object) -> None:
        self.replies.append(value)

    def done(self) -> None:
        self.ended.set()

    async def wait(self) -> None:
        await asyncio.wait_for(self.ended.wait(), 60)


def alone(directory: Path, **flags: str) -> Config:
    """Returns the configuration of a single-node cluster with three shards."""
    own = {"dir": str(directory), "port": str(free_ports(1)), "cluster-shards": "3"}
    return load(environ={}, flags=own | flags)


@asynccontextmanager
async def serving(*configs: Config) -> AsyncIterator[list[NodeCore]]:
    """Starts nodes, and yields them once every replica has applied its leader's first entry. Stops them afterwards."""
    thresholds = gc.get_threshold()
    nodes = [Node(config) for config in configs]
    await asyncio.gather(*(node.start() for node in nodes))
    try:
        shards = nodes[0].topology.shards
        await until(lambda: all(any(node.core.handles[shard.id].leads for node in nodes) for shard in shards), 20)
        groups = [replica.group for node in nodes for replica in node.core.replicas.values()]
        await until(lambda: all(group.applied == group.log.last_index > 1 for group in groups), 20)
        if nodes[0].config.appendfsync == "always":
            await until(lambda: all(node.core.journal.synced == node.core.journal.sequence for node in nodes), 20)
        yield [node.core for node in nodes]
    finally:
        for node in nodes:
            node.stop()
        await asyncio.gather(*(node.run_until_stopped() for node in nodes))
        gc.unfreeze()
        gc.set_threshold(*thresholds)
