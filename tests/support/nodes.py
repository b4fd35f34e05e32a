"""Runs complete nodes on the test's event loop, with an in-process caller in place of a client connection."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from respkv.config import Config, load
from respkv.node.core import NodeCore
from respkv.node.node import Node
from respkv.shard.pipeline.batcher import Caller
from tests.support.cluster import free_ports
from tests.support.engines import ENGINE
from tests.support.running import TEST_OPTIONS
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


def single_node_config(directory: Path, **flags: str) -> Config:
    """Returns the configuration of a single-node cluster with three shards."""
    own = {"dir": str(directory), "port": str(free_ports(1)), "cluster-shards": "3"}
    return load(environ={}, flags=TEST_OPTIONS | own | flags)


def _has_applied_its_log(node: Node) -> bool:
    return all(each.group.applied == each.group.log.last_index > 1 for each in node.core.replicas.values())


@asynccontextmanager
async def running_nodes(*configs: Config) -> AsyncIterator[list[NodeCore]]:
    """Starts nodes, and yields them once every replica has applied its leader's first entry. Stops them afterwards."""
    thresholds = gc.get_threshold()
    nodes = [Node(replace(config, engine=ENGINE or config.engine)) for config in configs]
    await asyncio.gather(*(node.start() for node in nodes))
    try:
        shards = nodes[0].core.topology.live_shards
        await until(lambda: all(any(node.core.handles[shard.id].leads for node in nodes) for shard in shards))
        if len(nodes) == len(nodes[0].core.topology.nodes):  # a new cluster then writes its first map
            await until(lambda: not any(node.core.maps.is_new for node in nodes))
        await until(lambda: all(map(_has_applied_its_log, nodes)))
        if nodes[0].config.appendfsync == "always":
            await until(lambda: all(node.core.journal.synced == node.core.journal.sequence for node in nodes))
        yield [node.core for node in nodes]
    finally:
        for node in nodes:
            node.stop()
        await asyncio.gather(*(node.run_until_stopped() for node in nodes))
        gc.unfreeze()
        gc.set_threshold(*thresholds)
