"""Tests garbage collection of the orphaned parts that a deleted or overwritten large collection leaves behind."""

from __future__ import annotations

import pytest

from respkv.keyspace.collections.orphans import PAGES_MAX, Orphans, remove_orphans
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.system import PAGES_BUCKET
from tests.support.engines import compact
from tests.support.one_shard import OneShard


def parts(shard: OneShard) -> int:
    return shard.engine.bucket_size(PAGES_BUCKET)


def add(shard: OneShard, key: bytes, count: int) -> None:
    for start in range(0, count, 1000):
        shard([b"SADD", key, *[b"%d" % number for number in range(start, start + 1000)]])


def sweep(shard: OneShard, orphans: Orphans, steps: int = 1 << 30) -> int:
    """Removes the orphaned parts found within `steps` steps and returns their number."""
    removed = 0
    for _, found in zip(range(steps), filter(None, orphans.find()), strict=False):
        assert len(found) <= PAGES_MAX
        with shard.batch():
            removed += remove_orphans(shard.db, found)
    return removed


@pytest.mark.parametrize(
    "command", ["DEL a", "SET a 1", "RENAME small a", "SUNIONSTORE a small", "PEXPIREAT a 1", "FLUSHDB"]
)
def test_gc_removes_orphaned_parts_and_keeps_live_ones(shard: OneShard, command: str) -> None:
    shard("SADD small 1 2 3")
    add(shard, b"b", 5000)
    kept = parts(shard)
    add(shard, b"a", 5000)
    orphans = Orphans(shard.engine, shard.db.pages.new_names)
    assert sweep(shard, orphans) == 0
    if command == "FLUSHDB":  # flush one database of several
        with shard.batch():
            shard.db.database(1).set_string(b"k", b"v")
        kept = 0
    gone = parts(shard) - kept
    shard(command)
    assert sweep(shard, orphans) == gone
    assert parts(shard) == kept
    if kept:
        value = shard.db.collection(SetValue, b"b")
        assert value is not None
        assert len(value) == len(list(value.fields())) == 5000


def test_a_collection_renamed_or_modified_during_gc_keeps_its_parts(shard: OneShard) -> None:
    add(shard, b"a", 5000)
    orphans, before = Orphans(shard.engine, shard.db.pages.new_names), parts(shard)
    steps = orphans.find()
    next(steps)
    shard("RENAME a b")
    assert not any(steps)
    assert not any(orphans.find())
    add(shard, b"b", 9000)
    compact(shard.engine)
    assert not any(orphans.find())
    assert parts(shard) > before
    assert shard("SCARD b") == 9000


def test_gc_tracks_collections_that_became_large_after_its_first_scan(shard: OneShard) -> None:
    """The collector learns of them without rescanning all parts."""
    orphans = Orphans(shard.engine, shard.db.pages.new_names)
    add(shard, b"a", 5000)
    assert sweep(shard, orphans) == 0
    for number in range(3):
        add(shard, b"b%d" % number, 5000)
        shard(b"RENAME b%d c" % number)
    gone = parts(shard)
    shard("DEL a")
    shard("DEL c")
    assert sweep(shard, orphans) == gone
    assert sweep(shard, orphans) == parts(shard) == 0


@pytest.mark.slow
def test_an_interrupted_gc_is_completed_by_the_next_one(shard: OneShard) -> None:
    add(shard, b"a", 200_000)
    everything = parts(shard)
    assert everything > 2 * PAGES_MAX
    shard("DEL a")
    assert sweep(shard, Orphans(shard.engine, shard.db.pages.new_names), steps=1) == PAGES_MAX
    assert sweep(shard, Orphans(shard.engine, shard.db.pages.new_names)) == everything - PAGES_MAX
    assert parts(shard) == 0
