"""Cross-shard transactions on one node with three shards, whose round messages the tests observe, delay and drop.

`tests/sim` covers leader changes and partitions, and `tests/compat` compares the replies with Redis's.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import redis.asyncio as redis
import uvloop

from respkv import errors
from respkv.cluster import codec
from respkv.commands.core.fanout import MSET
from respkv.commands.core.table import Growth
from respkv.keyspace.system import PARTS_BUCKET
from respkv.net.schema import BadMessage, Message
from respkv.node.core import NodeCore
from respkv.resp.encoder import encode_commands
from respkv.server.dispatch.script_batch import ScriptBatch
from respkv.server.dispatch.spanning_scripts import LOCAL_RUNS_TO_FORGET
from respkv.shard.cross_shard import participant, steps
from respkv.shard.cross_shard import round as rounds
from respkv.shard.cross_shard.messages import Available, CoordinatorAlive, Execute, Executed, Outcome, Probe
from respkv.shard.protocol.cross_shard import NEEDS_COORDINATOR
from respkv.shard.state.restriction import Restriction
from tests.support.nodes import running_nodes, single_node_config
from tests.unit.cluster.test_peers import until

SET_ALL = "for _, key in ipairs(ARGV) do redis.call('INCR', key) end "


class Node:
    """A running node. `messages` records its round messages, and those for which `drops` is true are not delivered."""

    def __init__(self, core: NodeCore) -> None:
        self.core = core
        self.service = core.server.cross_shard
        self.stats = self.service.stats
        self.messages: list[Message] = []
        self.drops: Callable[[Message], bool] = lambda _message: False
        self.deliver = self.service._deliver
        self.service._deliver = self._intercept
        self.clients: list[redis.Redis] = []
        self.client = self.connect()
        self.a, self.b, self.c = (self.key(shard) for shard in range(3))

    def _intercept(self, peer: str, message: Message) -> None:
        self.messages.append(message)
        if not self.drops(message):
            self.deliver(peer, message)

    def connect(self) -> redis.Redis:
        self.clients.append(redis.Redis(port=self.core.config.port, decode_responses=True, socket_timeout=None))
        return self.clients[-1]

    def key(self, shard: int, prefix: str = "k") -> str:
        keys = (f"{prefix}{number}" for number in count())
        return next(key for key in keys if self.core.server.router.shard_of(key.encode()) == shard)

    def is_locked(self, shard: int) -> bool:
        return self.core.handles[shard].state.writer.locks.are_held

    async def until_settled(self) -> None:
        await until(lambda: not any(each.is_active for each in self.service.participants.values()))


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Node]:
    async with running_nodes(single_node_config(directory, **{"cluster-timeout-ms": "60000"})) as [core]:
        node = Node(core)
        try:
            yield node
        finally:
            for client in node.clients:
                await client.aclose()


def with_node(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turns a coroutine that takes a `Node` into a test, which must leave no round behind."""

    def run(tmp_path: Path) -> None:
        async def scenario() -> None:
            async with running(tmp_path) as node, asyncio.timeout(100):
                await test(node)
                await node.until_settled()

        uvloop.run(scenario())

    return run


@with_node
async def test_concurrent_transactions_share_rounds_and_single_shard_commands_use_none(node: Node) -> None:
    await node.client.mset({node.b: 1, node.key(1, "other"): 1})
    await node.client.eval("return redis.call('INCR', KEYS[1])", 1, node.b)
    assert await node.client.mget(node.a, node.b, node.c) == [None, "2", None]
    assert await node.client.script_exists("0" * 40) == [False]
    assert not node.messages
    clients = [node.connect() for _ in range(20)]
    await asyncio.gather(*(client.ping() for client in clients))
    await asyncio.gather(*(client.mset({node.b: n, node.c: n}) for n, client in enumerate(clients)))
    assert node.stats.rounds <= 10
    assert len(set(await node.client.mget(node.b, node.c))) == 1


async def delay_a_round(node: Node) -> list[asyncio.Future[Any]]:
    """Commits a round while another transaction waits, and drops the message that reports the round as settled.

    A third transaction arrives afterwards. Returns the futures of the two that wait.
    """
    home, pairs = node.core.handles[0], {node.a: 1, node.b: 1}

    async def submit(waiting: int) -> asyncio.Future[Any]:
        reply = asyncio.ensure_future(node.connect().mset(pairs))
        await until(lambda: home.batched + sum(len(batch.sinks) for batch in home.inflight.queue) == waiting)
        return reply

    node.drops = lambda message: isinstance(message, Executed | Available)
    with patch.object(participant, "ASK_AFTER_TICKS", 10**9), patch.object(rounds, "SILENT_TICKS", 10**9):
        first = asyncio.ensure_future(node.client.mset(pairs))
        await until(lambda: any(isinstance(message, Executed) for message in node.messages))
        second = await submit(1)
        node.deliver(node.service.cuts.node, next(each for each in node.messages if isinstance(each, Executed)))
        await first
    await until(lambda: Available(1) in node.messages)
    node.drops = lambda _message: False
    return [second, await submit(2)]


@with_node
async def test_transactions_that_arrive_while_a_round_settles_share_the_next_round(node: Node) -> None:
    with patch.object(node.service.coordinator.pacer, "reset"):
        waiting = await delay_a_round(node)
        node.deliver(node.service.cuts.node, Available(1))
        await asyncio.gather(*waiting)
    await until(lambda: node.stats.rounds == 2)


@with_node
async def test_the_next_round_begins_even_if_a_shard_does_not_report_that_it_has_settled(node: Node) -> None:
    with patch.object(node.service.coordinator.pacer, "reset"):
        waiting = await delay_a_round(node)
    assert await asyncio.gather(*waiting) == [True, True]


@with_node
async def test_a_prepared_shard_delays_only_reads_of_its_locked_keys(node: Node) -> None:
    free = node.key(1, "free")
    await node.client.mset({node.b: "old", free: "free"})
    assert await node.client.get(node.b) == "old"  # now cached
    node.drops = lambda message: isinstance(message, Outcome)
    with patch.object(participant, "ASK_AFTER_TICKS", 10**9):
        await node.client.mset({node.a: "new", node.b: "new"})
        reads = [node.connect().get(node.b), node.connect().strlen(node.b), node.connect().keys("k*")]
        waiting = [asyncio.ensure_future(read) for read in reads]
        await until(lambda: len(node.core.handles[1].reads.waiting) == len(reads))
        assert (await node.client.get(free), await node.client.get(node.a)) == ("free", "new")
    value, length, keys = await asyncio.gather(*waiting)  # the shard asks for the outcome that it has missed
    assert (value, length, sorted(keys)) == ("new", 3, sorted([node.a, node.b]))
    assert node.stats.lock_waits >= len(reads)


@with_node
async def test_a_round_that_loses_a_response_is_aborted_and_its_transaction_applied_once(node: Node) -> None:
    await node.client.rpush(node.b, "x")
    node.drops = lambda message: isinstance(message, Executed) and message.shard == 2 and not node.stats.aborts
    pipeline = node.client.pipeline().incr(node.a).rpush(node.b, "y").incr(node.c)
    assert await pipeline.execute() == [1, 2, 1]
    assert (node.stats.aborts, await node.client.lrange(node.b, 0, -1)) == (1, ["x", "y"])


@with_node
async def test_a_silent_shard_fails_only_the_transactions_that_need_it(node: Node) -> None:
    node.drops = lambda message: message.shard == 2
    needs_it = asyncio.ensure_future(node.connect().mset({node.b: "late", node.c: "late"}))
    await until(lambda: any(isinstance(message, Probe) for message in node.messages))
    await node.client.mset({node.a: "early", node.b: "early"})
    assert (node.stats.aborts, needs_it.done()) == (1, False)
    node.drops = lambda _message: False
    await needs_it
    node.drops = lambda message: message.shard == 2
    await node.client.config_set("cluster-timeout-ms", 1500)
    with pytest.raises(redis.RedisError, match="not applied"):
        await node.client.mset({node.b: "never", node.c: "never"})
    await node.client.config_set("cluster-timeout-ms", 60000)
    assert await node.client.mget(node.a, node.b, node.c) == ["early", "late", "late"]


@pytest.mark.parametrize("is_committed", [True, False])
def test_a_stored_intent_is_resolved_after_a_restart(tmp_path: Path, monkeypatch: Any, is_committed: bool) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(participant, "ASK_AFTER_TICKS", 10**9)
        async with running(tmp_path) as node:
            node.drops = lambda message: isinstance(message, Outcome if is_committed else (Outcome, Executed, Probe))
            await node.client.config_set("cluster-timeout-ms", 60000 if is_committed else 1500)
            pipeline = node.client.pipeline().set(node.a, 1).set(node.b, 1).rpush(node.c, *range(2000))
            outcome = (await asyncio.gather(pipeline.execute(), return_exceptions=True))[0]
            assert isinstance(outcome, list) == is_committed
            await until(lambda: node.is_locked(1) and node.is_locked(2))
        monkeypatch.undo()
        async with running(tmp_path) as node:
            found = await node.client.get(node.a), await node.client.get(node.b), await node.client.llen(node.c)
            assert found == (("1", "1", 2000) if is_committed else (None, None, 0))
            await node.client.delete(node.a, node.c)
            await until(lambda: not node.core.replicas[2].engine.bucket_size(PARTS_BUCKET))

    uvloop.run(scenario())


@with_node
async def test_moving_an_element_does_not_copy_its_collection(node: Node) -> None:
    items, source, target = [f"item{number}" for number in range(20_000)], node.key(1, "set"), node.key(2, "set")
    await node.client.rpush(node.b, *items)
    await node.client.sadd(source, *items)
    assert await node.client.lmove(node.b, node.c, "RIGHT", "LEFT") == items[-1]
    assert await node.client.blmove(node.b, node.a, 1, "LEFT", "LEFT") == items[0]
    assert await node.client.smove(source, target, items[7])
    assert await node.client.lmpop(2, node.key(2, "empty"), node.b, direction="LEFT") == [node.b, [items[1]]]
    assert sum(len(codec.encode(message.wire())) for message in node.messages) < 5000


@with_node
async def test_a_copy_above_the_limit_applies_nothing(node: Node) -> None:
    await node.client.rpush(node.b, *range(20_000))
    await node.client.set(node.a, "x" * 20_001)
    for source in (node.a, node.b):
        with patch.object(steps, "COPIED_BYTES_MAX", 20_000), pytest.raises(redis.ResponseError, match="copy at most"):
            await node.client.pipeline().incr(node.c).rename(source, node.key(2, "target")).execute()
    assert sorted(await node.client.keys()) == sorted([node.a, node.b])


@with_node
async def test_a_renamed_key_keeps_its_expiries_and_leaves_no_pages_behind(node: Node) -> None:
    client, at_ms = node.client, 4_000_000_000_123
    await client.hset(node.b, mapping=dict.fromkeys(map(str, range(3000)), "v"))
    await client.execute_command("HPEXPIREAT", node.b, at_ms - 1, "FIELDS", 1, "7")
    await client.pexpireat(node.b, at_ms)
    await client.rename(node.b, node.c)
    assert (await client.keys(), await client.hlen(node.c), await client.pexpiretime(node.c)) == ([node.c], 3000, at_ms)
    assert await client.execute_command("HPEXPIRETIME", node.c, "FIELDS", 2, "7", "8") == [at_ms - 1, -1]
    await until(lambda: not node.core.replicas[1].engine.bucket_size(PARTS_BUCKET))


@with_node
async def test_swapdb_swaps_all_shards_or_none(node: Node) -> None:
    await node.client.mset({node.a: 1, node.b: 1} | {f"{{{node.c}}}{number}": 1 for number in range(10_001)})
    with pytest.raises(redis.ResponseError, match="limited to 10000 keys"):
        await node.client.swapdb(0, 1)
    assert await node.client.dbsize() == 10_003
    await node.client.delete(f"{{{node.c}}}0")
    await node.client.swapdb(0, 1)
    assert await node.client.eval(
        "return {redis.call('DBSIZE'), redis.call('SELECT', 1), redis.call('DBSIZE')}", 0
    ) == [
        0,
        "OK",
        10_002,
    ]


@with_node
async def test_flushall_in_a_script_empties_every_shard_and_keeps_functions(node: Node) -> None:
    await node.client.function_load("#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    await node.client.mset({node.a: 1, node.b: 1, node.c: 1})
    script = "redis.call('FLUSHALL') redis.call('SET', KEYS[1], 2) return redis.call('KEYS', '*')"
    assert await node.client.eval(script, 1, node.c) == await node.client.keys() == [node.c]
    assert [await node.client.fcall("one", 1, key) for key in (node.a, node.b, node.c)] == [1, 1, 1]


@with_node
async def test_a_full_disk_on_one_shard_applies_nothing_and_still_allows_deletes(node: Node) -> None:
    await node.client.mset({node.b: 1, node.c: 1})
    handle = node.core.handles[2]
    handle.refuse = lambda *_: None
    handle.restrictions["disk"] = Restriction(errors.generic("full"), Growth.ADDS)  # known only to the shard's leader
    with pytest.raises(redis.ResponseError, match="full"):
        await node.client.mset({node.a: 2, node.b: 2, node.c: 2})
    with pytest.raises(redis.ResponseError, match="full"):
        await node.client.function_load("#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    assert await node.client.mget(node.a, node.b, node.c) == [None, "1", "1"]
    with pytest.raises(redis.ResponseError, match="Function not found"):
        await node.client.fcall("one", 1, node.b)
    assert await node.client.delete(node.b, node.c) == 2


@with_node
async def test_a_script_cannot_add_data_to_another_shard_that_is_out_of_memory(node: Node) -> None:
    await node.client.set(node.c, 1)
    handle = node.core.handles[2]
    handle.refuse("memory", Restriction(errors.oom(), Growth.ADDS))
    handle.refuse = lambda *_: None
    with pytest.raises(redis.OutOfMemoryError):
        await node.client.eval(SET_ALL, 0, node.a, node.c)
    assert await node.client.eval("return redis.call('DEL', unpack(ARGV))", 0, node.a, node.c) == 1


@with_node
async def test_what_redis_allows_when_out_of_memory_may_write_to_another_full_shard(node: Node) -> None:
    await node.client.sadd(node.b, "member")
    handle = node.core.handles[2]
    handle.refuse("memory", Restriction(errors.oom(), Growth.ADDS))
    handle.refuse = lambda *_: None
    assert await node.client.smove(node.b, node.c, "member")
    script = "#!lua flags=allow-oom\nreturn redis.call('SADD', ARGV[1], 'other')"
    assert await node.client.eval(script, 0, node.c) == 1


@with_node
async def test_a_script_that_turns_out_to_need_another_shard_is_applied_once(node: Node) -> None:
    script = "redis.call('INCR', KEYS[1]) return redis.pcall('INCR', ARGV[1])"
    assert [await node.client.eval(script, 1, node.b, node.c) for _ in range(3)] == [1, 2, 3]
    assert (await node.client.get(node.b), node.stats.rounds) == ("3", 3)
    for _ in range(LOCAL_RUNS_TO_FORGET + 5):  # it returns to its own shard once it stays there
        await node.client.eval(script, 1, node.b, node.b)
    assert node.stats.rounds == 3 + LOCAL_RUNS_TO_FORGET
    assert await node.client.eval_ro("return redis.call('GET', ARGV[1])", 1, node.b, node.c) == "3"


@with_node
async def test_only_the_scripts_of_a_batch_that_need_another_shard_are_resubmitted(node: Node) -> None:
    script = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1]) -- %d"
    clients = [node.connect() for _ in range(12)]
    local, other = node.key(1, "local"), node.key(1, "other")
    for n, client in enumerate(clients):  # only scripts that have stayed on their shard are batched
        await client.eval(script % n, 1, other, other)
    calls = [client.eval(script % n, 1, node.b, node.c if n % 2 else local) for n, client in enumerate(clients)]
    replies = await asyncio.gather(*calls)
    assert sorted(replies[::2]) == sorted(replies[1::2]) == [1, 2, 3, 4, 5, 6]
    assert node.stats.commands == 6
    assert (await node.client.info("commandstats"))["cmdstat_eval"]["calls"] == 24
    assert await node.client.get(node.b) == "12"


@with_node
async def test_a_script_is_batched_only_after_it_has_stayed_on_its_shard(node: Node) -> None:
    counts = []
    with patch.object(ScriptBatch, "operations", autospec=True, side_effect=ScriptBatch.operations) as submitted:
        for key in (node.b, node.b, node.c, node.b):
            await node.client.eval("return redis.call('INCR', ARGV[1])", 1, node.b, key)
            counts.append(submitted.call_count)
    assert counts == [0, 1, 2, 2]


@with_node
async def test_a_command_sent_before_the_reply_to_a_script_does_not_overtake_it(node: Node) -> None:
    node.drops = lambda message: isinstance(message, Outcome)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.core.config.port)
    stats = node.core.server.timekeeper.stats
    await node.client.eval("return redis.call('INCR', ARGV[1])", 1, node.b, node.b)  # so that it is batched next time
    with patch.object(participant, "ASK_AFTER_TICKS", 10**9):
        await node.client.mset({node.a: 1, node.b: 1})  # shard 1 stays prepared, so the script waits for it
        for command in (["EVAL", "return redis.call('INCR', ARGV[1])", "1", node.b, node.c], ["INCR", node.c]):
            reads = stats.reads
            writer.write(encode_commands([[word.encode() for word in command]]))
            await until(lambda reads=reads: stats.reads > reads)
        assert await node.client.get(node.c) is None
    node.drops = lambda _message: False
    assert await reader.readexactly(8) == b":1\r\n:2\r\n"
    writer.close()


@with_node
async def test_a_script_with_a_local_key_reaches_all_shards_through_keyless_commands_and_patterns(node: Node) -> None:
    await node.client.rpush(node.b, node.c[1:])
    await node.client.set(node.c, "other")
    sort = ["SORT", node.b, "BY", "nosort", "GET", "k*"]
    assert await node.client.eval("return redis.call('DBSIZE')", 1, node.b) == 2
    assert await node.client.eval("return redis.call(unpack(ARGV))", 1, node.b, *sort) == ["other"]
    transaction = node.client.pipeline().eval("return 1", 1, node.b).execute_command(*sort)
    assert await transaction.execute() == [1, ["other"]]


@with_node
async def test_a_script_cannot_cause_its_own_resubmission(node: Node) -> None:
    with pytest.raises(redis.ResponseError, match="CROSSSHARD"):
        await node.client.eval("redis.call('INCR', KEYS[1]) return {err=ARGV[1]}", 1, node.b, NEEDS_COORDINATOR)
    assert await node.client.get(node.b) == "1"


@with_node
async def test_an_endless_script_releases_the_other_shards_and_can_be_killed(node: Node) -> None:
    await node.client.config_set("cluster-timeout-ms", 1000)
    endless = asyncio.ensure_future(node.connect().eval(SET_ALL + "while true do end", 0, node.a, node.b))
    await until(lambda: any(isinstance(message, Outcome) for message in node.messages))
    await node.client.config_set("cluster-timeout-ms", 60000)
    assert await node.client.incr(node.b) == 1
    await node.client.script_kill()
    with pytest.raises(redis.ResponseError, match="killed"):
        await endless
    assert await node.client.mget(node.a, node.b) == [None, "1"]


@with_node
async def test_a_script_may_hold_shards_beyond_the_cluster_timeout_while_it_makes_progress(node: Node) -> None:
    await node.client.config_set("cluster-timeout-ms", 1000)
    calls_for = """
        local began = redis.call('TIME')[1]
        while redis.call('TIME')[1] - began < tonumber(ARGV[2]) do redis.call('INCR', ARGV[1]) end
        return redis.call('GET', ARGV[1])"""
    count = await node.client.eval(calls_for, 0, node.b, 3)
    with patch.object(rounds, "HOLD_S_MAX", 1), pytest.raises(redis.RedisError, match="held several shards"):
        await node.client.eval(calls_for, 0, node.b, 1000)
    await node.client.config_set("cluster-timeout-ms", 60000)
    assert await node.client.get(node.b) == count


@with_node
async def test_a_prepared_shard_says_what_it_waits_for(node: Node) -> None:
    node.drops = lambda message: isinstance(message, Outcome)
    with patch.object(participant, "ASK_AFTER_TICKS", 10**9):
        await node.client.mset({node.a: 1, node.b: 1})
        await node.client.config_set("cluster-timeout-ms", 300)
        for command in (["GET", node.b], ["SET", node.key(1, "other"), 1]):
            with pytest.raises(redis.RedisError, match="waits for shard 0"):
                await node.client.execute_command(*command)


@with_node
async def test_a_shard_abandons_an_open_round_whose_coordinator_is_silent(node: Node) -> None:
    node.drops = lambda message: isinstance(message, CoordinatorAlive | Outcome)
    endless = asyncio.ensure_future(node.connect().eval(SET_ALL + "while true do end", 0, node.b))
    await until(lambda: any(isinstance(message, Executed) for message in node.messages))
    assert await node.client.incr(node.b) == 1
    await node.client.script_kill()
    with pytest.raises(redis.ResponseError):
        await endless


@with_node
async def test_a_cross_shard_command_is_ordered_with_the_rest_of_its_pipeline(node: Node) -> None:
    pipeline = node.client.pipeline(transaction=False)
    for number in range(20):
        pipeline.set(node.b, number).rename(node.b, node.c).get(node.c).exists(node.b).mget(node.b, node.c)
    assert await pipeline.execute() == [
        reply for number in map(str, range(20)) for reply in (True, True, number, 0, [None, number])
    ]


@with_node
async def test_info_reflects_the_cross_shard_write_before_it(node: Node) -> None:
    with patch.object(participant, "SETTLE_OVERDUE_S", 100):
        pipeline = node.client.pipeline(transaction=False)
        for _ in range(10):
            pipeline.mset({node.a: 1, node.b: 1, node.c: 1}).info("keyspace").flushall().info("keyspace")
        replies = await pipeline.execute()
    assert [each["db0"]["keys"] for each in replies[1::4]] == [3] * 10
    assert replies[3::4] == [{}] * 10


@with_node
async def test_large_writes_cross_shards(node: Node) -> None:
    values = {node.a: "a" * 3_000_000, node.b: "b" * 6_000_000, node.c: "c" * 3_000_000}
    keys = [f"key{number}" for number in range(30_000)]
    await node.client.mset(values | dict.fromkeys(keys, 1))
    assert await node.client.mget(*values) == list(values.values())
    with pytest.raises(redis.ResponseError, match="wrong number"):
        await node.client.execute_command("MSET", *keys, node.a)
    assert await node.client.delete(*keys, *keys[:5]) == len(keys)
    assert max(map(len, codec.decode([m for m in node.messages if isinstance(m, Execute)][-1].commands))) < 5000
    assert await node.client.dbsize() == len(values)


@with_node
async def test_each_element_wakes_one_of_the_clients_that_block_on_several_shards(node: Node) -> None:
    keys = [node.a, node.b, node.c]
    pops = [asyncio.ensure_future(node.connect().blpop(keys, 0)) for _ in range(6)]
    await until(lambda: all(len(handle.blocked) == len(pops) for handle in node.core.handles))
    pipeline = node.client.pipeline()
    for key in keys:
        pipeline.rpush(key, "first", "second")
    await pipeline.execute()
    assert sorted(await asyncio.gather(*pops)) == sorted((key, item) for key in keys for item in ("first", "second"))
    await until(lambda: not any(len(handle.blocked) for handle in node.core.handles))


@with_node
async def test_a_blocked_client_can_be_unblocked_and_loses_nothing_by_leaving(node: Node) -> None:
    blocked = node.connect()
    number = await blocked.client_id()
    move = asyncio.ensure_future(blocked.blmove(node.b, node.c, 0))
    await until(lambda: len(node.core.handles[1].blocked))
    assert await node.client.client_unblock(number)
    assert await move is None

    _, writer = await asyncio.open_connection("127.0.0.1", node.core.config.port)
    writer.write(f"BLPOP {node.b} {node.c} 0\r\n".encode())
    await until(lambda: len(node.core.handles[2].blocked))

    def leave_during_the_pop(message: Message) -> bool:
        if isinstance(message, Execute):
            for connection in list(node.core.server.clients.values()):
                if connection.blocked is not None:
                    connection.abort()
        return False

    node.drops = leave_during_the_pop
    await node.client.rpush(node.c, "job")
    await until(lambda: node.stats.rounds >= 2)
    assert await node.client.blpop([node.c], 0) == (node.c, "job")
    writer.close()


@with_node
async def test_a_blocked_xread_does_not_spin_on_deleted_entries(node: Node) -> None:
    await node.client.xdel(node.b, await node.client.xadd(node.b, {"f": "v"}))
    read = asyncio.ensure_future(node.connect().xread({node.b: "0", node.c: "$"}, block=0))
    await until(lambda: all(handle.state.writer.wait_queues.of_key for handle in node.core.handles[1:]))
    assert node.stats.rounds == 1  # it has resolved `$`; the reads need none
    added = await node.client.xadd(node.c, {"f": "v"})
    assert await read == [[node.c, [(added, {"f": "v"})]]]


@with_node
async def test_malformed_round_messages_only_close_the_link(node: Node) -> None:
    for message in (
        Execute(1, 7, True, True, 10, b"\xc1").wire(),
        Execute(1, 7, True, True, 10, codec.encode([[b"NOSUCH"]])).wire(),
        Execute(1, 7, True, True, 10, codec.encode([[b"\0participate"]])).wire(),
        Execute(0, 7, True, True, 10, codec.encode([[b"GET", b"k"]])).wire(),
        (*Outcome(1, 7, True).wire(), "extra"),
    ):
        with pytest.raises(BadMessage):
            node.service.receive("n2", message)
    await node.client.mset({node.a: 1, node.b: 1})


@with_node
async def test_a_bug_that_produces_an_invalid_part_fails_only_its_transaction(node: Node) -> None:
    with patch.object(MSET, "split", return_value=[(0, [b"SET", node.a.encode(), b"1"]), (1, [b"SET"])]):
        with pytest.raises(redis.ResponseError, match="internal error"):
            await node.client.mset({node.a: 1, node.b: 1})
        assert await node.client.dbsize() == 0
    await node.client.mset({node.a: 1, node.b: 1})
