"""Cross-shard transactions get their share of a busy shard, and count as uses of their keys."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from respkv.keyspace.usage import LFU_INIT
from respkv.shard.cross_shard import participant
from respkv.shard.cross_shard.messages import Execute, Unavailable
from tests.integration.test_cross_shard import Node, with_node
from tests.unit.cluster.test_peers import until


async def _turn_a_round_away(node: Node) -> asyncio.Future[object]:
    """Starts an endless script on shard 1, and returns an MSET that the shard has declined because of it."""
    role = node.core.handles[1].leader_role
    endless = asyncio.ensure_future(node.connect().eval("while true do end", 1, node.b))
    endless.add_done_callback(asyncio.Future.exception)
    await until(lambda: role.is_delayed)
    mset = asyncio.ensure_future(node.connect().mset({node.b: "round", node.c: "round"}))
    await until(lambda: any(isinstance(message, Unavailable) for message in node.messages))
    return mset


@with_node
async def test_a_round_that_a_slow_command_turned_away_precedes_the_next_command(node: Node) -> None:
    handle = node.core.handles[1]
    await node.client.config_set("busy-reply-threshold", 0)
    with patch.object(participant, "OFFER_TICKS", 10**9):
        mset = await _turn_a_round_away(node)
        append = asyncio.ensure_future(node.connect().append(node.b, ", then the next command"))
        await until(lambda: handle.leader_role.has_waiting_writes)
        handle.state.writer.scripts.kill(is_function=False)
        await asyncio.gather(mset, append)
    assert await node.client.get(node.b) == "round, then the next command"


@with_node
async def test_a_shard_resumes_its_writes_if_the_round_that_it_turned_away_does_not_return(node: Node) -> None:
    await node.client.config_set("busy-reply-threshold", 0)
    mset = await _turn_a_round_away(node)
    node.drops = lambda message: isinstance(message, Execute)
    node.core.handles[1].state.writer.scripts.kill(is_function=False)
    assert await node.client.incr(node.b) == 1
    node.drops = lambda _message: False
    await mset


async def _set_policy(node: Node, policy: str) -> None:
    await node.client.config_set(
        "maxmemory", "1gb", "maxmemory-policy", policy, "lfu-log-factor", 0, "lfu-decay-time", 0
    )
    await until(lambda: all(handle.machine.db.usage is not None for handle in node.core.handles))


@with_node
async def test_lfu_counts_the_keys_of_every_shard(node: Node) -> None:
    keys = [node.a, node.b, node.c]
    await _set_policy(node, "allkeys-lfu")
    for _ in range(3):
        await node.client.pipeline().sadd(node.a, 1).sadd(node.b, 1).sadd(node.c, 1).execute()
        await node.client.sinter(node.b, node.c, node.a)
    await node.until_settled()
    assert [await node.client.object("FREQ", key) for key in keys] == [LFU_INIT + 6] * 3


@with_node
async def test_lru_records_a_read_on_every_shard(node: Node) -> None:
    keys = [node.a, node.b, node.c]
    await node.client.pipeline().sadd(node.a, 1).sadd(node.b, 1).sadd(node.c, 1).execute()
    await node.until_settled()
    await _set_policy(node, "allkeys-lru")
    usages = [handle.machine.db.usage for handle in node.core.handles]
    await until(lambda: all(usage.now_ms for usage in usages))
    await node.client.sinter(node.b, node.c, node.a)
    await node.until_settled()
    assert all(usage.used_ms(key.encode()) for usage, key in zip(usages, keys, strict=True))
