"""Small collections are packed soon after their creation, and behave the same afterwards."""

from __future__ import annotations

import pytest

from respkv.keyspace.collections import page_cache
from respkv.keyspace.collections.sets import SetValue
from tests.support.one_shard import OneShard

FIELDS = " ".join(f"field{number} {number}" for number in range(20))


def create_others(shard: OneShard) -> None:
    """Creates enough collections for all earlier ones to be packed, and deletes them again."""
    keys = [b"other%d" % number for number in range(page_cache.UNPACKED_NEW_MAX)]
    with shard.batch():
        for key in keys:
            shard.db.set_collection(SetValue, key, [b"x"])
    shard([b"DEL", *keys])


def test_a_hash_is_packed_once_and_unpacked_by_its_next_use(shard: OneShard) -> None:
    shard(f"HSET h {FIELDS}")
    unpacked_bytes = shard.db.pages.used_bytes
    create_others(shard)
    assert shard.db.pages.used_bytes < unpacked_bytes / 3
    assert shard("HLEN h") == 20
    assert shard.db.pages.used_bytes == unpacked_bytes
    create_others(shard)
    assert shard.db.pages.used_bytes == unpacked_bytes


@pytest.mark.parametrize(
    ("setup", "commands"),
    [
        (["HSET k b 1 a 2 c 3", "HDEL k a"], ["HGETALL k", "HSET k d 4", "HGETALL k"]),
        ([f"HSET k {FIELDS}"], ["HINCRBY k field3 5", "HDEL k field4", "HGETALL k"]),
        ([f"HSET k a {'x' * 100} b 1", "HDEL k a"], ["OBJECT ENCODING k"]),
        (["HSET k a 1 b 2", "HEXPIRE k 100 FIELDS 1 a"], ["HTTL k FIELDS 2 a b"]),
        (["HSET k a 1", "EXPIRE k 100"], ["RENAME k other", "HGETALL other", "TTL other"]),
        (["HSET k a 1"], ["PERSIST k", "EXPIRE k 100", "COPY k other", "HGETALL other", "MEMORY USAGE k"]),
        (["SADD k b a 3"], ["SMEMBERS k", "SADD k a c", "SCARD k"]),
        (["SADD k a", "SRANDMEMBER k"], ["SPOP k", "EXISTS k"]),
        (["ZADD k 2 a 1 b -inf c", "ZRANGE k 0 -1"], ["ZADD k 0 a", "ZRANGE k 0 -1 WITHSCORES"]),
    ],
)
def test_packing_changes_no_reply(shard: OneShard, setup: list[str], commands: list[str]) -> None:
    replies = []
    for is_packed in (False, True):
        for command in setup:
            shard(command)
        if is_packed:
            create_others(shard)
        replies.append([shard(command) for command in commands])
        shard("DEL k other")
        create_others(shard)
    assert replies[0] == replies[1]


def test_a_change_to_a_packed_hash_is_stored(shard: OneShard) -> None:
    shard(f"HSET h {FIELDS} large {'x' * 500}")
    create_others(shard)
    shard("HSET h field0 new")
    expected = shard("HGETALL h")
    shard.db.pages.clear()
    assert shard("HGETALL h") == expected
    assert (len(expected), expected[b"field0"]) == (21, b"new")
