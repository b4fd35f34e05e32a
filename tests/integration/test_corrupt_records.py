"""Tests commands that need a corrupt record: another replica executes them, or, without one, only they fail."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from respkv.node.core import NodeCore
from tests.integration.test_scheduler import cluster
from tests.support.nodes import Waiter, running_nodes, single_node_config
from tests.support.one_leader import corrupt_on_disk

LONG = b"x" * 9000


class RecordingCaller(Waiter):
    """A caller that records each reply under its command's position."""

    def __init__(self) -> None:
        super().__init__()
        self.answers: dict[int, object] = {}

    def put(self, token: int, value: object) -> None:
        self.answers[token] = value


async def run(node: NodeCore, *commands: list[bytes]) -> dict[int, object]:
    """Runs the commands as one client of `node` and returns their replies by position."""
    part = RecordingCaller()
    for token, args in enumerate(commands):
        node.handles[0].write(part, token, args)
    await part.wait()
    return part.answers


@pytest.mark.parametrize(
    "needs",
    [
        [b"GETDEL", b"bad"],
        [b"SETRANGE", b"bad", b"10", b"y"],  # a small change, written as a delta
        [b"SETRANGE", b"bad", b"10", b"y" * 6000],  # a change so large that the whole value is rewritten
        [b"PEXPIREAT", b"bad", b"9000000000000000000"],  # a deadline this late requires rewriting the value
    ],
    ids=lambda args: f"{args[0].decode()} {len(args[-1])}",
)
def test_only_the_commands_of_a_batch_that_need_a_corrupt_record_fail(tmp_path: Path, needs: list[bytes]) -> None:
    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path, **{"read-cache-bytes": "0"})) as (node,):
            await run(node, [b"APPEND", b"bad", LONG], [b"INCR", b"good"])
            await run(node, [b"SETRANGE", b"bad", b"0", b"x"])  # caches the length of the value
            corrupt_on_disk(node.replicas[0].engine, LONG)
            answers = await run(node, [b"INCR", b"good"], needs, [b"INCR", b"good"])
            assert (answers[0], answers[2]) == (2, 3)
            if needs[-1] == b"y":
                assert answers[1] == len(LONG)
            else:
                assert "corrupt on disk" in str(answers[1])
            assert await run(node, [b"DEL", b"bad"], [b"INCR", b"good"]) == {0: 1, 1: 4}

    asyncio.run(scenario())


@pytest.mark.parametrize("data", [b"y" * 6000, b"y"], ids=len)
def test_a_write_to_a_record_corrupt_on_the_leader_is_executed_by_the_next_leader(tmp_path: Path, data: bytes) -> None:
    async def scenario() -> None:
        async with running_nodes(*cluster(tmp_path)) as nodes:
            (leader,) = [node for node in nodes if node.handles[0].leads]
            await run(leader, [b"APPEND", b"bad", LONG])
            await run(leader, [b"SETRANGE", b"bad", b"0", b"x"])
            corrupt_on_disk(leader.replicas[0].engine, LONG)
            written = [b"SETRANGE", b"bad", b"10", data]
            answers = await asyncio.gather(*(run(node, [b"INCR", b"good"], written) for node in nodes))
            assert sorted(one[0] for one in answers) == [1, 2, 3]  # type: ignore[type-var]
            assert [one[1] for one in answers] == [len(LONG)] * 3
            whole = LONG[:10] + data + LONG[10 + len(data) :]
            assert await run(leader, [b"GETDEL", b"bad"]) == {0: whole}

    asyncio.run(scenario())
