"""Restoring a large key with several short commands reproduces the same value."""

from __future__ import annotations

from random import Random
from typing import Any

import hiredis
import pytest

from respkv.admin.transfer.target.pieces import restoring
from respkv.keyspace import rdb
from respkv.keyspace.values import SET, STRING
from respkv.replies.reply import RespError
from tests.support.one_shard import NOW_MS, OneShard

WORDS = [b"%d " % number + Random(number).randbytes(100) for number in range(6000)]


def as_sent(command: Any) -> list[bytes]:
    reader = hiredis.Reader()
    reader.feed(hiredis.pack_command(tuple(command)))
    args: list[bytes] = reader.gets()
    return args


def content(shard: OneShard, key: bytes) -> rdb.Value:
    value = rdb.load(shard([b"DUMP", key]), 1 << 40)
    return value._replace(content=sorted(value.content)) if value.type == SET else value


STREAM = [
    [b"XADD", b"key", b"%d-1" % number, b"word", word, *([b"odd", b"1"] if number % 2 else [])]
    for number, word in enumerate(WORDS, 1)
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        [[b"SET", b"key", b"".join(WORDS)]],
        [[b"RPUSH", b"key", *WORDS]],
        [[b"SADD", b"key", *WORDS]],
        [[b"HSET", b"key", *WORDS], [b"HPEXPIREAT", b"key", b"%d" % (NOW_MS + 9999), b"FIELDS", b"1", WORDS[-2]]],
        [[b"ZADD", b"key", *[each for at, word in enumerate(WORDS) for each in (b"%d.1" % at, word)]],
         [b"ZADD", b"key", b"-inf", b"least"]],
        [*STREAM, [b"XDEL", b"key", b"7-1", b"6000-1"], [b"XGROUP", b"CREATE", b"key", b"group", b"9-1"],
         [b"XREADGROUP", b"GROUP", b"group", b"reader", b"COUNT", b"3", b"STREAMS", b"key", b">"]],
        [*STREAM, [b"XDEL", b"key", b"6000-1"], [b"XSETID", b"key", b"5999-1"]],
    ],
    ids=["string", "list", "set", "hash", "sorted set", "stream", "stream with a last ID below a deleted one"],
)  # fmt: skip
def test_a_large_key_is_restored_in_chunks(shard: OneShard, commands: list[list[bytes]]) -> None:
    for command in commands:
        assert not isinstance(shard(command), RespError)
    payload = shard([b"DUMP", b"key"])
    pieces = [as_sent(command) for command in restoring(b"copy", NOW_MS + 5000, payload, replaces=False)]
    for piece in pieces:
        assert not isinstance(shard(piece), RespError), piece[:3]
        assert piece[0] == b"SET" or len(piece) <= 1002
    assert len(pieces) > 2
    assert content(shard, b"copy") == content(shard, b"key")
    assert shard([b"PTTL", b"copy"]) == 5000
    assert isinstance(shard(pieces[0]), RespError)  # the key already exists


def test_an_incomplete_filter_has_an_expiry(shard: OneShard) -> None:
    shard("BF.RESERVE key 0.01 500000")
    shard([b"BF.LOADCHUNK", b"key", b"400001", Random(1).randbytes(400_000)])
    payload = shard("DUMP key")
    *pieces, _expiry = restoring(b"key", NOW_MS + 5000, payload, replaces=True)
    assert not any(isinstance(shard(as_sent(piece)), RespError) for piece in pieces)
    assert shard("PTTL key") > 5000
    assert shard("DUMP key") == payload


def test_a_small_key_is_one_command() -> None:
    payload = rdb.dump(STRING, b"value")
    assert list(restoring(b"key", 0, payload, replaces=True)) == [("RESTORE", b"key", 0, payload, "ABSTTL", "REPLACE")]
