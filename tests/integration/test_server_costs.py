"""The work of a server command does not grow with the clients and subscriptions that it does not concern."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis

from respkv.node.core import NodeCore
from respkv.server.commands import client_filters
from tests.support.nodes import running_nodes, single_node_config


class CountingDict(dict[Any, Any]):
    """A dict that counts the attempts to iterate over it."""

    scans = 0

    def __iter__(self) -> Iterator[Any]:
        self.scans += 1
        return super().__iter__()


def connect(node: NodeCore) -> Redis:
    return Redis(port=node.config.port, protocol=3, single_connection_client=True, socket_timeout=60)


def run(directory: Path, scenario: Callable[[NodeCore, Redis], Awaitable[None]]) -> None:
    async def main() -> None:
        config = single_node_config(directory, **{"cluster-shards": "1", "appendfsync": "no"})
        async with running_nodes(config) as (node,), connect(node) as client:
            await scenario(node, client)

    asyncio.run(main())


def test_a_client_id_filter_visits_only_that_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    visited, matches = [], client_filters._matches

    def counted(predicates: Any, connection: Any) -> bool:
        visited.append(connection.session.id)
        return matches(predicates, connection)

    async def scenario(node: NodeCore, client: Redis) -> None:
        async with AsyncExitStack() as stack:
            others = [await stack.enter_async_context(connect(node)) for _ in range(5)]
            chosen = await others[2].client_id()
            assert len(await client.client_list(client_id=[str(chosen)])) == 1
            assert await client.client_kill_filter(_id=str(chosen)) == 1
            assert visited == [chosen, chosen]

    monkeypatch.setattr(client_filters, "_matches", counted)
    run(tmp_path, scenario)


def test_client_tracking_does_not_visit_the_prefixes_of_other_clients(tmp_path: Path) -> None:
    async def scenario(node: NodeCore, client: Redis) -> None:
        prefixes = node.server.tracking._prefixes = CountingDict()
        async with connect(node) as other:
            await other.execute_command("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "a:", "PREFIX", "bb:")
            await client.execute_command("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "ccc:")
            await client.set("unrelated", 1)
            await client.execute_command("CLIENT", "TRACKING", "OFF")
            assert (len(prefixes), prefixes.scans) == (2, 0)

    run(tmp_path, scenario)


def test_info_stats_counts_channels_without_listing_them(tmp_path: Path) -> None:
    async def scenario(node: NodeCore, client: Redis) -> None:
        tables = node.server.channels._subscribers = tuple(CountingDict({b"a": {}, b"b": {}}) for _ in range(3))
        stats = await client.info("stats")
        assert [stats[name] for name in ("pubsub_channels", "pubsub_patterns", "pubsubshard_channels")] == [2, 2, 2]
        assert [table.scans for table in tables] == [0, 0, 0]

    run(tmp_path, scenario)
