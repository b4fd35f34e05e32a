"""Commands that use several shards. `tests/compat` compares their replies with Redis's."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import redis

from respkv.commands.core.table import Growth
from respkv.keyspace.system import PAGES_BUCKET
from respkv.keyspace.usage import LFU_INIT
from respkv.peers import codec
from respkv.replies import errors
from respkv.shard.cross_shard.messages import CHUNK_ARGUMENTS, Execute
from respkv.shard.state.restriction import Restriction
from tests.scenarios.cluster.rounds import SET_ALL, Node


def test_moving_an_element_does_not_copy_its_collection(node: Node) -> None:
    items, source, target = [f"item{number}" for number in range(20_000)], node.key(1, "set"), node.key(2, "set")
    node.client.rpush(node.b, *items)
    node.client.sadd(source, *items)
    assert node.client.lmove(node.b, node.c, "RIGHT", "LEFT") == items[-1]
    assert node.client.blmove(node.b, node.a, 1, "LEFT", "LEFT") == items[0]
    assert node.client.smove(source, target, items[7])
    assert node.client.lmpop(2, node.key(2, "empty"), node.b, direction="LEFT") == [node.b, [items[1]]]
    assert sum(len(codec.encode(message.wire())) for message in node.messages) < 5000


def test_a_renamed_key_keeps_its_expiries_and_leaves_no_pages_behind(node: Node) -> None:
    client, at_ms = node.client, 4_000_000_000_123
    client.hset(node.b, mapping=dict.fromkeys(map(str, range(3000)), "v"))
    client.execute_command("HPEXPIREAT", node.b, at_ms - 1, "FIELDS", 1, "7")
    client.pexpireat(node.b, at_ms)
    client.rename(node.b, node.c)
    assert (client.keys(), client.hlen(node.c), client.pexpiretime(node.c)) == ([node.c], 3000, at_ms)
    assert client.execute_command("HPEXPIRETIME", node.c, "FIELDS", 2, "7", "8") == [at_ms - 1, -1]
    node.sim.run_until(lambda: not node.core.replicas[1].engine.bucket_size(PAGES_BUCKET))


@pytest.mark.slow
def test_swapdb_swaps_all_shards_or_none(node: Node) -> None:
    node.client.mset({node.a: 1, node.b: 1} | {f"{{{node.c}}}{number}": 1 for number in range(10_001)})
    with pytest.raises(redis.ResponseError, match="limited to 10000 keys"):
        node.client.swapdb(0, 1)
    assert node.client.dbsize() == 10_003
    node.client.delete(f"{{{node.c}}}0")
    node.client.swapdb(0, 1)
    sizes = "return {redis.call('DBSIZE'), redis.call('SELECT', 1), redis.call('DBSIZE')}"
    assert node.client.eval(sizes, 0) == [0, "OK", 10_002]


def test_a_swapdb_above_the_limit_does_not_fail_the_rest_of_its_transaction(node: Node) -> None:
    node.client.mset({node.a: 1, node.c: 1, f"{{{node.c}}}2": 1})
    with patch("respkv.commands.keys.transfer.SWAPPED_MAX", 1):
        refusal, count = node.send("MULTI", "SWAPDB 0 1", f"INCR {node.a}", "EXEC").outcomes()[-1]
    assert ("limited to 1 keys" in str(refusal), count, node.client.dbsize()) == (True, 2, 3)


def test_a_cross_shard_command_is_ordered_with_the_rest_of_its_pipeline(node: Node) -> None:
    pipeline = node.client.pipeline(transaction=False)
    for number in range(20):
        pipeline.set(node.b, number).rename(node.b, node.c).get(node.c).exists(node.b).mget(node.b, node.c)
    assert pipeline.execute() == [
        reply for number in map(str, range(20)) for reply in (True, True, number, 0, [None, number])
    ]


@pytest.mark.slow
def test_info_reflects_the_cross_shard_write_before_it(node: Node) -> None:
    pipeline = node.client.pipeline(transaction=False)
    for _ in range(10):
        pipeline.mset({node.a: 1, node.b: 1, node.c: 1}).info("keyspace").flushall().info("keyspace")
    replies = pipeline.execute()
    assert [each["db0"]["keys"] for each in replies[1::4]] == [3] * 10
    assert replies[3::4] == [{}] * 10


@pytest.mark.slow
def test_large_writes_cross_shards(node: Node) -> None:
    values = {node.a: "a" * 3_000_000, node.b: "b" * 6_000_000, node.c: "c" * 3_000_000}
    keys = [f"key{number}" for number in range(30_000)]
    node.client.mset(values | dict.fromkeys(keys, 1))
    assert node.client.mget(*values) == list(values.values())
    with pytest.raises(redis.ResponseError, match="wrong number"):
        node.client.execute_command("MSET", *keys, node.a)
    assert node.client.delete(*keys, *keys[:5]) == len(keys)
    assert max(map(len, codec.decode([m for m in node.messages if isinstance(m, Execute)][-1].commands))) < 5000
    assert node.client.dbsize() == len(values)


def test_sorting_by_many_keys_announces_a_stall(node: Node) -> None:
    count = 4 * CHUNK_ARGUMENTS
    node.client.rpush(node.b, *range(count))
    node.client.mset({"weight:7": -2, "weight:9": -1})
    node.drops = lambda _message: large.append(node.service.coordinator.has_large_round)
    large: list[bool] = []
    with patch.object(node.service.participants[1], "_announce_stall") as announce_stall:
        assert node.client.sort(node.b, by="weight:*", start=0, num=2) == ["7", "9"]
    assert announce_stall.called
    assert any(large)


# --- full shards


def test_a_full_disk_on_one_shard_applies_nothing_and_still_allows_deletes(node: Node) -> None:
    node.client.mset({node.b: 1, node.c: 1})
    handle = node.core.handles[2]
    handle.admission.refuse = lambda *_: None
    handle.admission.restrictions["disk"] = Restriction(
        errors.generic("full"), Growth.ADDS
    )  # known only to the shard's leader
    with pytest.raises(redis.ResponseError, match="full"):
        node.client.mset({node.a: 2, node.b: 2, node.c: 2})
    with pytest.raises(redis.ResponseError, match="full"):
        node.client.function_load("#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    assert node.client.mget(node.a, node.b, node.c) == [None, "1", "1"]
    with pytest.raises(redis.ResponseError, match="Function not found"):
        node.client.fcall("one", 1, node.b)
    assert node.client.delete(node.b, node.c) == 2


def test_a_script_cannot_add_data_to_another_shard_that_is_out_of_memory(node: Node) -> None:
    node.client.set(node.c, 1)
    handle = node.core.handles[2]
    handle.admission.refuse("memory", Restriction(errors.oom(), Growth.ADDS))
    handle.admission.refuse = lambda *_: None
    with pytest.raises(redis.OutOfMemoryError):
        node.client.eval(SET_ALL, 0, node.a, node.c)
    assert node.client.eval("return redis.call('DEL', unpack(ARGV))", 0, node.a, node.c) == 1


def test_what_redis_allows_when_out_of_memory_may_write_to_another_full_shard(node: Node) -> None:
    node.client.sadd(node.b, "member")
    handle = node.core.handles[2]
    handle.admission.refuse("memory", Restriction(errors.oom(), Growth.ADDS))
    handle.admission.refuse = lambda *_: None
    assert node.client.smove(node.b, node.c, "member")
    script = "#!lua flags=allow-oom\nreturn redis.call('SADD', ARGV[1], 'other')"
    assert node.client.eval(script, 0, node.c) == 1


# --- eviction policies


def _set_policy(node: Node, policy: str) -> None:
    node.client.config_set("maxmemory", "1gb", "maxmemory-policy", policy, "lfu-log-factor", 0, "lfu-decay-time", 0)
    node.sim.run_until(lambda: all(handle.state.reader.db.usage is not None for handle in node.core.handles))


def test_lfu_counts_the_keys_of_every_shard(node: Node) -> None:
    keys = [node.a, node.b, node.c]
    _set_policy(node, "allkeys-lfu")
    for _ in range(3):
        node.client.pipeline().sadd(node.a, 1).sadd(node.b, 1).sadd(node.c, 1).execute()
        node.client.sinter(node.b, node.c, node.a)
    node.wait_settled()
    assert [node.client.object("FREQ", key) for key in keys] == [LFU_INIT + 5] * 3  # the creation is no use


def test_lru_records_a_read_on_every_shard(node: Node) -> None:
    keys = [node.a, node.b, node.c]
    node.client.pipeline().sadd(node.a, 1).sadd(node.b, 1).sadd(node.c, 1).execute()
    node.wait_settled()
    _set_policy(node, "allkeys-lru")
    usages = [handle.state.reader.db.usage for handle in node.core.handles]
    node.sim.run_until(lambda: all(usage.now_ms for usage in usages))
    node.client.sinter(node.b, node.c, node.a)
    node.wait_settled()
    assert all(usage.used_ms(key.encode()) for usage, key in zip(usages, keys, strict=True))


# --- blocking commands


def test_each_element_wakes_one_of_the_clients_that_block_on_several_shards(node: Node) -> None:
    keys = [node.a, node.b, node.c]
    clients = [node.send(["BLPOP", *keys, 0]) for _ in range(6)]
    node.sim.run_until(lambda: all(len(handle.blocked) == len(clients) for handle in node.core.handles))
    pipeline = node.client.pipeline()
    for key in keys:
        pipeline.rpush(key, "first", "second")
    pipeline.execute()
    expected = [[key.encode(), item] for key in keys for item in (b"first", b"second")]
    assert sorted(client.reply() for client in clients) == sorted(expected)
    node.sim.run_until(lambda: not any(len(handle.blocked) for handle in node.core.handles))


def test_a_blocked_client_can_be_unblocked_and_loses_nothing_by_leaving(node: Node) -> None:
    blocked = node.send("CLIENT ID", f"BLMOVE {node.b} {node.c} LEFT RIGHT 0")
    number = blocked.reply()
    node.sim.run_until(lambda: len(node.core.handles[1].blocked))
    assert node.client.client_unblock(number)
    assert blocked.reply() is None

    blocked.send(f"BLPOP {node.b} {node.c} 0")
    node.sim.run_until(lambda: len(node.core.handles[2].blocked))
    node.drops = lambda message: isinstance(message, Execute) and blocked.socket.close()  # it leaves during the pop
    node.client.rpush(node.c, "job")
    node.sim.run_until(lambda: node.stats.rounds >= 1)
    assert blocked.rest() == b""
    assert node.client.blpop([node.c], 0) == (node.c, "job")


def test_a_blocked_xread_does_not_spin_on_deleted_entries(node: Node) -> None:
    node.client.xdel(node.b, node.client.xadd(node.b, {"f": "v"}))
    reader = node.send(f"XREAD BLOCK 0 STREAMS {node.b} {node.c} 0 $")
    node.sim.run(1)
    assert all(handle.state.writer.wait_queues.of_key for handle in node.core.handles[1:])
    assert node.stats.rounds == 1  # it has resolved `$`; the reads need none
    added = node.client.xadd(node.c, {"f": "v"})
    assert reader.reply() == [[node.c.encode(), [[added.encode(), [b"f", b"v"]]]]]


def test_a_move_with_an_invalid_argument_moves_nothing(node: Node) -> None:
    node.client.rpush(node.b, "job")
    transaction = node.client.pipeline().execute_command("BLMOVE", node.b, node.c, "LEFT", "RIGHT", "soon")
    assert "timeout" in str(transaction.execute(raise_on_error=False)[0])
    assert node.client.keys() == [node.b]
