"""Tests that every command route updates the per-shard command counts that leader placement uses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import hiredis
import pytest
import uvloop

from respkv.config.load import load
from respkv.node.node import Node
from tests.support.cluster import free_ports
from tests.support.running import TEST_OPTIONS

Client = tuple[asyncio.StreamReader, asyncio.StreamWriter]
KEYS = [f"key:{number}" for number in range(64)]
SETS = [f"SET {key} value" for key in KEYS]
GETS = [f"GET {key}" for key in KEYS]


async def ask(client: Client, commands: list[str]) -> None:
    """Sends the commands as one pipeline and reads all replies."""
    reader, writer = client
    writer.write(b"".join(hiredis.pack_command(tuple(command.encode().split())) for command in commands))
    parser, left = hiredis.Reader(), len(commands)
    while left:
        parser.feed(await reader.read(1 << 16))
        while (reply := parser.gets()) is not False:
            assert not isinstance(reply, hiredis.ReplyError), reply
            left -= 1


async def _lead(node: Node) -> None:
    core = node.core
    while core.maps.is_new or not all(handle.serves_reads for handle in core.handles):  # noqa: ASYNC110 - no event
        await asyncio.sleep(0.01)


class CountingNode:
    """Runs a client against an in-process node with three shards."""

    def __init__(self, directory: Path) -> None:
        self._port = free_ports(1)
        self._settings = TEST_OPTIONS | {
            "dir": str(directory), "port": str(self._port), "cluster-shards": "3",
            "cluster-follow-clients": "no",  # keeps leader placement from resetting the counts
        }  # fmt: skip

    def __call__(self, act: Callable[[Client], Coroutine[Any, Any, None]], *, cluster_view: bool = False) -> list[int]:
        """Runs `act` with a client and returns the command count of each shard."""
        return uvloop.run(self._run(act, cluster_view))

    async def _run(self, act: Callable[[Client], Coroutine[Any, Any, None]], cluster_view: bool) -> list[int]:
        node = Node(load(None, {}, self._settings))
        await node.start()
        try:
            client = await asyncio.open_connection("127.0.0.1", self._port + 1000 * cluster_view)
            await asyncio.wait_for(_lead(node), 30)
            for handle in node.core.handles:
                handle.take_command_counts()
            before = [handle.commands_received for handle in node.core.handles]
            await act(client)
            client[1].close()
            assert all(handle.command_counts[not cluster_view] == 0 for handle in node.core.handles)
            counts = [handle.take_command_counts().total() for handle in node.core.handles]
            received = [handle.commands_received for handle in node.core.handles]
            assert [now - earlier for now, earlier in zip(received, before, strict=True)] == counts
            return counts
        finally:
            node.stop()
            await node.run_until_stopped()


@pytest.fixture
def counting_node(tmp_path: Path) -> CountingNode:
    return CountingNode(tmp_path)


WAYS: list[Any] = [
    pytest.param([[command] for command in SETS], 64, id="SETs one by one"),
    pytest.param([SETS], 64, id="a pipeline of SETs"),
    pytest.param([[command] for command in GETS], 64, id="GETs one by one"),
    pytest.param([GETS], 64, id="a pipeline of GETs"),
    pytest.param([[command for two in zip(SETS, GETS, strict=True) for command in two]], 128, id="GETs behind SETs"),
    pytest.param([["INCR a", "STRLEN b", "PING", "INCR a", "APPEND b b"]], 4, id="other commands"),
    pytest.param([["MULTI", "INCR a", "STRLEN a", "INCR a", "EXEC"]], 1, id="a transaction"),
]


@pytest.mark.parametrize("cluster_view", [False, True])
@pytest.mark.parametrize(("bursts", "count"), WAYS)
def test_commands_are_counted_on_every_route(
    counting_node: CountingNode, bursts: list[list[str]], count: int, cluster_view: bool
) -> None:
    async def act(client: Client) -> None:
        for burst in bursts:
            await ask(client, burst)

    asked = counting_node(act, cluster_view=cluster_view)
    assert sum(asked) == count
    assert count < 64 or all(asked), "every shard must count its own commands"


def test_a_multi_shard_command_counts_once_per_shard(counting_node: CountingNode) -> None:
    async def act(client: Client) -> None:
        await ask(client, ["MGET " + " ".join(KEYS), "MSET " + " 1 ".join(KEYS) + " 1"])

    assert counting_node(act) == [2, 2, 2]
