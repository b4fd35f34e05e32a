"""Small collections are evicted from the page cache soon after their creation, and behave the same afterwards."""

from __future__ import annotations

import pytest

from respkv.keyspace.collections import page_cache
from respkv.keyspace.collections.sets import SetValue
from tests.support.one_shard import OneShard

FIELDS = " ".join(f"field{number} {number}" for number in range(20))


def create_others(shard: OneShard) -> None:
    """Creates enough collections for all earlier ones to be evicted, and deletes them again."""
    keys = [b"other%d" % number for number in range(page_cache.NEW_MAX)]
    with shard.batch():
        for key in keys:
            shard.db.set_collection(SetValue, key, [b"x"])
    shard([b"DEL", *keys])


@pytest.mark.parametrize(
    ("create", "read"),
    [("HSET k a 1", "HLEN k"), ("RPUSH k a", "LLEN k"), ("SADD k a", "SCARD k"), ("ZADD k 1 a", "ZCARD k")],
)
def test_a_collection_is_evicted_once_and_stays_after_its_next_use(shard: OneShard, create: str, read: str) -> None:
    shard(create)
    cached_bytes = shard.db.pages.used_bytes
    create_others(shard)
    assert shard.db.pages.used_bytes == 0
    assert shard(read) == 1
    create_others(shard)
    assert shard.db.pages.used_bytes == cached_bytes > 0


def test_a_list_that_has_become_large_stays_cached(shard: OneShard) -> None:
    shard("RPUSH k a")
    shard("RPUSH k" + " item" * 1000)
    create_others(shard)
    assert shard.db.pages.holds(b"k")


@pytest.mark.parametrize(
    ("setup", "commands"),
    [
        (["HSET k b 1 a 2 c 3", "HDEL k a"], ["HGETALL k", "HSET k d 4", "HGETALL k"]),
        ([f"HSET k {FIELDS}"], ["HINCRBY k field3 5", "HDEL k field4", "HGETALL k"]),
        ([f"HSET k a {'x' * 100} b 1", "HDEL k a"], ["OBJECT ENCODING k"]),
        (["HSET k a 1 b 2", "HEXPIRE k 100 FIELDS 1 a"], ["HTTL k FIELDS 2 a b"]),
        (["HSET k a 1", "EXPIRE k 100"], ["RENAME k other", "HGETALL other", "TTL other"]),
        (["HSET k a 1"], ["PERSIST k", "EXPIRE k 100", "COPY k other", "HGETALL other", "MEMORY USAGE k"]),
        (["RPUSH k a b c", "LPOP k"], ["LPUSH k d", "LRANGE k 0 -1"]),
        (["SADD k b a 3"], ["SMEMBERS k", "SADD k a c", "SCARD k"]),
        (["SADD k a", "SRANDMEMBER k"], ["SPOP k", "EXISTS k"]),
        (["ZADD k 2 a 1 b -inf c", "ZRANGE k 0 -1"], ["ZADD k 0 a", "ZRANGE k 0 -1 WITHSCORES"]),
    ],
)
def test_eviction_changes_no_reply(shard: OneShard, setup: list[str], commands: list[str]) -> None:
    replies = []
    for is_evicted in (False, True):
        for command in setup:
            shard(command)
        if is_evicted:
            create_others(shard)
        replies.append([shard(command) for command in commands])
        shard("DEL k other")
        create_others(shard)
    assert replies[0] == replies[1]


def test_a_change_to_an_evicted_hash_is_stored(shard: OneShard) -> None:
    shard(f"HSET h {FIELDS} large {'x' * 500}")
    create_others(shard)
    shard("HSET h field0 new")
    expected = shard("HGETALL h")
    shard.db.pages.clear()
    assert shard("HGETALL h") == expected
    assert (len(expected), expected[b"field0"]) == (21, b"new")
