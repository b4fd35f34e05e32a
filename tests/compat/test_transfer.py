"""Tests DUMP and RESTORE in both directions with a real redis-server, and other key commands through redis-py."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
import redis

from respkv.keyspace.rdb import Value, load
from respkv.keyspace.values import SET
from tests.support.cluster import TestCluster
from tests.support.packed import FORMS, Form, payload

VALUES = [
    b"", b"x", b"0", b"-1", b"127", b"128", b"-32768", b"32768", b"2147483648", b"-9223372036854775808", b"01", b"1.5",
    b"a" * 20, b"a" * 21, b"ab" * 100, b"a" * 1_000_000, random.Random(1).randbytes(50),
    random.Random(2).randbytes(20_000), random.Random(3).randbytes(300) * 50,
    b"".join(b"line %d of a text\n" % n for n in range(500)),
]  # fmt: skip


@pytest.fixture
def theirs(redis_port: int) -> Iterator[redis.Redis]:
    with redis.Redis(port=redis_port) as client:
        client.flushall()
        yield client


def test_dump_and_restore_interoperate_with_redis(cluster: TestCluster, theirs: redis.Redis) -> None:
    for node in cluster.nodes:
        with node.client() as ours:
            for value in VALUES:
                for source, target in ((ours, theirs), (theirs, ours)):
                    source.set("source", value)
                    target.restore("target", 0, source.dump("source"), replace=True)
                    assert target.get("target") == value, value[:50]


def test_payloads_match_redis_byte_for_byte(cluster: TestCluster, theirs: redis.Redis) -> None:
    with cluster.nodes[0].client() as ours:
        for value in VALUES:
            payloads = []
            for client in (ours, theirs):
                client.set("key", value)
                payloads.append(client.dump("key"))
            assert payloads[0] == payloads[1], value[:50]


def content(payload: bytes) -> Value:
    """Decodes a payload, with set members sorted."""
    value = load(payload, 1 << 30)
    return Value(SET, sorted(value.content)) if value.type == SET else value


@pytest.mark.parametrize("count", [1, 3, 100, 3000])
def test_collections_transfer_in_both_directions(cluster: TestCluster, theirs: redis.Redis, count: int) -> None:
    words = [b"%d" % number if number % 2 else b"item %d" % number + b"x" * (number % 90) for number in range(count)]
    commands = [
        [b"RPUSH", b"list", *words], [b"SADD", b"set", *words], [b"SADD", b"numbers", *range(count)],
        [b"HSET", b"hash", *words, *words],
        [b"ZADD", b"scores", *[each for at, word in enumerate(words) for each in (at / 3, word)]],
    ]  # fmt: skip
    with cluster.nodes[1].client() as ours:
        for command in commands:
            theirs.execute_command(*command)
            key = command[1]
            before = theirs.dump(key)
            ours.restore(key, 0, before, replace=True)
            theirs.restore(key, 0, ours.dump(key), replace=True)
            assert content(theirs.dump(key)) == content(before) == content(ours.dump(key)), key


def test_empty_names_transfer_in_both_directions(cluster: TestCluster, theirs: redis.Redis) -> None:
    with cluster.nodes[0].client() as ours:
        for source, target in ((ours, theirs), (theirs, ours)):
            source.delete("")
            source.xadd("", {"": ""}, id="1-1")
            source.xgroup_create("", "", id="0")
            source.xreadgroup("", "", {"": ">"})
            target.restore("", 0, source.dump(""), replace=True)
            assert target.xpending("", "")["consumers"] == [{"name": b"", "pending": 1}]
            assert target.xrange("") == [(b"1-1", {b"": b""})]


@pytest.mark.parametrize("form", [form for form in FORMS if form.code < 20], ids=str)
def test_redis_decodes_each_encoding_as_respkv_does(theirs: redis.Redis, form: Form) -> None:
    theirs.restore("key", 0, payload(form.code, form.body))
    assert content(theirs.dump("key")) == content(payload(form.code, form.body))


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", ["n1", "n3"])
def test_key_and_bit_commands_work_through_redis_py(cluster: TestCluster, name: str, protocol: int) -> None:
    client: Any
    with cluster[name].client(protocol=protocol) as client:
        client.mset({"a": "1", "b": "2"})
        assert client.rename("a", "c")
        assert client.renamenx("c", "b") is False
        assert client.copy("c", "b", replace=True)
        assert client.get("b") == b"1"
        assert client.setbit("bits", 7, 1) == 0
        assert client.bitcount("bits") == 1
        assert client.bitpos("bits", 1) == 7
        assert client.bitfield("bits").set("u8", 0, 255).incrby("u8", 0, 1).execute() == [1, 0]
        assert client.bitop("OR", "or", "b", "c") == 1
        assert client.setrange("text", 2, "x") == 3
        assert client.getrange("text", 0, -1) == b"\0\0x"
        assert client.lcs("b", "c") == b"1"
        assert client.object("ENCODING", "b") in (b"int", "int")
        assert client.object("IDLETIME", "b") >= 0
        assert client.memory_usage("b") > 0
        assert client.memory_stats()["keys.count"] >= 1
        assert client.wait(1, 20_000) >= 1
        assert client.sort("none") == []
