"""Cross-shard commands with large replies or many keys, and the errors of those that run out of time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest
import redis.asyncio as redis

from respkv import reply_limit
from respkv.cluster import codec
from respkv.keyspace.view import ReadView
from respkv.server.dispatch import cross_shard
from respkv.server.dispatch.cross_shard_read import _Gather
from respkv.shard.cross_shard import round as rounds
from respkv.shard.cross_shard.messages import CHUNK_ARGUMENTS, Execute, Executed, ParticipantAlive, ReplySizes
from respkv.shard.protocol.transaction import exec_args
from tests.integration.test_cross_shard import Node, with_node
from tests.unit.cluster.test_peers import until

VALUE = "v" * 1000
LIMIT_BYTES = 500_000
MGET_SCRIPT = "redis.call('INCR', 'count') return redis.call('MGET', unpack(ARGV))"


@contextmanager
def small_limits() -> Iterator[list[Any]]:
    """Lowers the limits, and yields the list that collects the shards' replies to reads without locks."""
    parts, put = [], _Gather.put
    with (
        patch.object(reply_limit, "REPLY_BYTES_MAX", LIMIT_BYTES),
        patch.object(reply_limit, "PART_BYTES_MAX", 10_000),
        patch.object(_Gather, "put", lambda self, token, value: (parts.append(value), put(self, token, value))),
    ):
        yield parts


async def filled(node: Node, count: int, shards: tuple[int, ...] = (0, 1, 2)) -> list[str]:
    keys = [f"{{{node.key(shard)}}}{number}" for shard in shards for number in range(count)]
    await node.client.mset(dict.fromkeys(keys, VALUE))
    await node.until_settled()
    node.messages.clear()
    return keys


async def read(node: Node, way: str, keys: list[str]) -> Any:
    pipeline = node.client.pipeline()
    if way == "script":
        return await node.client.eval(MGET_SCRIPT, 0, *keys)
    if way == "mget":
        return await node.client.mget(keys)
    if way == "write":
        return (await pipeline.incr("count").mget(keys).execute())[1]
    for key in keys:
        pipeline.getrange(key, 0, -1)
    return await pipeline.execute()


WAYS = ("mget", "multi", "write", "script")


@with_node
async def test_parts_that_are_too_large_together_are_refused_before_they_are_sent(node: Node) -> None:
    for shards, count in (((0, 1, 2), 200), ((0, 2), 300)):
        keys = await filled(node, count, shards)
        for way in WAYS:
            with small_limits() as parts, pytest.raises(redis.ResponseError, match="reply exceeds maximum"):
                await read(node, way, keys)
            replies = [message.replies for message in node.messages if isinstance(message, Executed)]
            assert len(codec.encode([parts, replies])) < 1000, way
    assert await node.client.get("count") is None


@with_node
async def test_an_oversized_mget_loads_few_of_its_values(node: Node) -> None:
    keys = await filled(node, 200)
    with (
        small_limits(),
        patch.object(ReadView, "strings", autospec=True, side_effect=ReadView.strings) as strings,
        pytest.raises(redis.ResponseError, match="reply exceeds maximum"),
    ):
        await node.client.mget(keys)
    assert 0 < sum(len(call.args[1]) for call in strings.call_args_list) < len(keys) / 3


@with_node
async def test_large_parts_that_fit_together_are_fetched(node: Node) -> None:
    keys = await filled(node, 100)
    with small_limits():
        for way in WAYS:
            assert await read(node, way, keys) == [VALUE] * len(keys), way
    assert ReplySizes in map(type, node.messages)
    assert await node.client.get("count") == "2"


@with_node
async def test_a_coordinator_of_an_earlier_release_gets_no_announcement(node: Node) -> None:
    keys = await filled(node, 100)
    with small_limits(), patch.object(rounds, "ANNOUNCING_ROUNDS_FROM", 1):
        assert await read(node, "write", keys) == [VALUE] * len(keys)
    assert ReplySizes not in map(type, node.messages)


@with_node
async def test_keys_is_measured_before_it_is_sent(node: Node) -> None:
    names = [f"{number}{VALUE}" for number in range(600)]
    await node.client.mset(dict.fromkeys(names, 1))
    with small_limits() as parts:
        with pytest.raises(redis.ResponseError, match="reply exceeds maximum"):
            await node.client.keys()
        assert [type(part[2]) for part in parts] == [int] * 3
        assert sorted(await node.client.keys("1*")) == sorted(name for name in names if name[0] == "1")


@with_node
async def test_sorting_by_many_keys_announces_a_stall(node: Node) -> None:
    count = 4 * CHUNK_ARGUMENTS
    await node.client.rpush(node.b, *range(count))
    await node.client.mset({"weight:7": -2, "weight:9": -1})
    node.drops = lambda _message: large.append(node.service.coordinator.has_large_round)
    large: list[bool] = []
    with patch.object(node.service.participants[1], "_announce_stall") as announce_stall:
        assert await node.client.sort(node.b, by="weight:*", start=0, num=2) == ["7", "9"]
    assert announce_stall.called
    assert any(large)


@with_node
async def test_a_transaction_that_runs_out_of_time_names_the_shard_and_the_cause(node: Node) -> None:
    node.drops = lambda message: isinstance(message, Execute | ParticipantAlive)
    with (
        patch.object(rounds, "SILENT_TICKS", 1),
        patch.object(cross_shard, "RETRY_S", float("inf")),
        pytest.raises(redis.RedisError, match="shard 1 has not responded in time"),
    ):
        await node.client.mset({node.a: 1, node.b: 1})


@with_node
async def test_a_node_of_an_earlier_release_gets_the_refusal_that_it_knows(node: Node) -> None:
    node.drops = lambda message: isinstance(message, Execute)
    with (
        patch.object(rounds, "SILENT_TICKS", 1),
        patch.object(cross_shard, "RETRY_S", float("inf")),
        patch.object(cross_shard, "exec_args", lambda *args, **_options: exec_args(*args)),
        pytest.raises(redis.RedisError, match="a shard of this transaction is unavailable"),
    ):
        await node.client.mset({node.a: 1, node.b: 1})


@with_node
async def test_an_attempt_that_outlasts_the_deadline_is_repeated(node: Node) -> None:
    coordinator, start = node.service.coordinator, cross_shard._Submission.start

    def start_late(submission: Any, **options: Any) -> None:
        submission._deadline -= node.core.handles[0].timeout_s
        start(submission, **options)

    def lose_first_request(message: Any) -> bool:
        is_first = isinstance(message, Execute) and not node.stats.aborts
        if is_first:
            coordinator.link_down(node.core.config.node)
        return is_first

    node.drops = lose_first_request
    with patch.object(cross_shard._Submission, "start", start_late):
        assert await node.client.mset({node.a: 1, node.b: 1})
    await until(lambda: node.stats.aborts == 1)
