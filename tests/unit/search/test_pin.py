"""What a pin keeps of large hashes."""

from __future__ import annotations

import pytest

from respkv.keyspace.suspension import Suspender
from respkv.search.pin import Pin, PinLost
from tests.support.one_shard import OneShard


def pinned(shard: OneShard, keys: list[bytes]) -> Pin:
    """Stores hashes of several pages and 400 kB each, and pins their index."""
    shard("FT.CREATE docs SCHEMA color TAG")
    for key in keys:
        shard([b"HSET", key, b"color", b"red", *(word for at in range(50) for word in (b"%d" % at, bytes(8000)))])
    shard("FT.SEARCH docs * NOCONTENT")
    (indexer,) = shard.indexes.started
    indexer.pin = Pin(indexer.index, shard.db.reader(), Suspender())
    indexer.catch_up_pinned(indexer.pin)
    return indexer.pin


def test_a_large_hash_that_is_being_read_does_not_show_a_later_write(shard: OneShard) -> None:
    pin = pinned(shard, [b"k"])
    content = pin.content(b"k", pin.check)
    shard.indexes.started[0].before_writes([b"k"])
    shard("HSET k color blue")
    with pytest.raises(PinLost):
        content.get(b"color")
    assert pin.content(b"k", pin.check).get(b"color") == b"red"


def test_one_entry_keeps_only_a_few_large_hashes(shard: OneShard) -> None:
    keys = [b"k%d" % number for number in range(6)]
    pin = pinned(shard, keys)
    shard.indexes.started[0].before_writes(keys)
    shard([b"DEL", *keys])
    assert pin.content(keys[0], pin.check).get(b"color") == b"red"
    with pytest.raises(PinLost):
        pin.content(keys[-1], pin.check)
