"""Tests the page cache: memory accounting, the budget of each shard, and eviction order."""

from __future__ import annotations

import gc
import random
import sys

import pytest

from respkv.fileio.checksum import crc32
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.list_pages import ListPage
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.collections.tree import Root
from respkv.keyspace.values import ChangeInFlight
from respkv.server.limits.eviction import COLLECTIONS_BYTES_MIN, divide_memory
from respkv.storage.record import Record
from tests.support.one_shard import OneShard


def fill(shard: OneShard, count: int, fields: int = 10) -> None:
    for number in range(count):
        with shard.batch():
            value = shard.db.changing(HashValue, b"h%d" % number)
            for field in range(fields):
                value.put(b"%d" % field, b"value")


@pytest.mark.parametrize(("count", "fields"), [(300, 10), (1, 5000)])
def test_cached_collections_count_as_used_memory_until_deleted(shard: OneShard, count: int, fields: int) -> None:
    pages = shard.db.pages
    fill(shard, count, fields)
    full = pages.used_bytes
    assert 100 < full / (count * fields) < 300
    fill(shard, count, fields)
    assert pages.used_bytes == pytest.approx(full, rel=0.2)
    for number in range(count):
        shard(b"DEL h%d" % number)
    assert pages.used_bytes == 0
    fill(shard, count, fields)
    shard("FLUSHALL")
    assert pages.used_bytes == 0


def test_recently_used_collections_stay_cached_under_memory_pressure(shard: OneShard) -> None:
    fill(shard, 300)
    pages, each = shard.db.pages, shard.db.pages.used_bytes // 300
    pages.limit(100 * each)
    for number in range(300):
        assert shard(b"HGET h%d 1" % number) == b"value"
        assert pages.used_bytes <= 102 * each
    held = [number for number in range(300) if pages.holds(b"h%d" % number)]
    assert 50 <= len(held) <= 102
    assert held[-1] == 299
    pages.limit(0)
    while pages.free(10 * each):
        pass
    assert pages.used_bytes == 0


def test_hot_pages_of_a_large_collection_stay_cached(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even when the whole collection exceeds the cache limit."""
    fill(shard, 1, fields=20_000)
    pages = shard.db.pages
    pages.limit(pages.used_bytes * 2 // 3)
    fields = sorted((b"%d" % field for field in range(20_000)), key=crc32)[:5000]  # a quarter of its pages
    for field in fields * 2:
        assert shard([b"HGET", b"h0", field]) == b"value"
    read: list[bytes] = []
    versions = shard.engine.versions
    monkeypatch.setattr(shard.engine, "versions", lambda key, bucket: read.append(key) or versions(key, bucket))
    for number in range(30):
        for field in fields[::10]:
            assert shard([b"HGET", b"h0", field]) == b"value"
        assert shard([b"HGET", b"h0", b"%d" % number]) == b"value"  # a random page
    assert len(read) <= 30


@pytest.mark.slow
def test_a_large_list_stays_correct_while_its_parts_are_packed_and_unpacked(shard: OneShard) -> None:
    """Runs a random mix of reads and updates and compares the list with a model."""
    pages, rng, items = shard.db.pages, random.Random(3), [b"item:%d" % number for number in range(60_000)]
    for start in range(0, len(items), 1000):
        shard([b"RPUSH", b"l", *items[start : start + 1000]])
    for step in range(200):
        at = rng.randrange(len(items))
        match step % 5:
            case 0:
                shard([b"LINSERT", b"l", b"BEFORE", items[at], b"new:%d" % step])
                items.insert(at, b"new:%d" % step)
            case 1:
                assert shard(b"LPOP l 300") == items[:300]
                del items[:300]
            case 2:
                assert shard([b"LREM", b"l", b"1", items[at]]) == 1
                del items[at]
            case _:
                assert shard(b"LRANGE l %d %d" % (at, at + 700)) == items[at : at + 701]
    with shard.batch():  # shrinks and merges pages that have been packed
        value = shard.db.changing(ListValue, b"l")
        value.remove([at for at in range(len(items) - 1, -1, -1) if at % 100 > 4])
        items = [item for at, item in enumerate(items) if at % 100 <= 4]
    assert shard(b"LRANGE l 0 -1") == items
    root = pages.applied(b"l")
    assert isinstance(root, Root)
    pages = [page for page in (*root.newer.values(), *root.older.values()) if isinstance(page, ListPage)]
    assert sum(map(len, pages)) == len(items)


def test_most_parts_of_a_large_list_are_kept_packed(shard: OneShard) -> None:
    for start in range(0, 60_000, 1000):
        shard([b"RPUSH", b"l", *[b"item:%010d" % number for number in range(start, start + 1000)]])
    shard(b"LRANGE l 0 -1")
    root = shard.db.pages.applied(b"l")
    assert isinstance(root, Root)
    pages = [page for page in (*root.newer.values(), *root.older.values()) if isinstance(page, ListPage)]
    assert len(pages) > 100
    assert sum(bool(page.data) for page in pages) <= 64
    assert all(page.counted_bytes < 22 * len(page) for page in pages if page.packed_image)


def test_the_size_of_a_write_includes_all_parts_of_a_large_collection(shard: OneShard) -> None:
    """The size matters because a write of more than 1 MiB is logged in chunks."""
    for start in range(0, 60_000, 1000):
        shard([b"RPUSH", b"l", *[b"item:%010d" % number for number in range(start, start + 1000)]])
    shard.db.begin()
    shard.db.copy(b"l", b"m")
    changes = shard.db.end()
    written = sum(len(state.value) for state in changes.batch.changes.values() if isinstance(state, Record))
    assert 60_000 * 15 < written <= changes.value_bytes + 100
    shard.db.discard_transaction()


def test_memory_is_freed_incrementally(shard: OneShard) -> None:
    fill(shard, 1, fields=30_000)
    pages, full = shard.db.pages, shard.db.pages.used_bytes
    shard("DEL h0")
    assert pages.used_bytes == 0
    slices = 1
    while pages.free(full // 10):
        slices += 1
    assert 5 < slices <= 12


@pytest.mark.parametrize("value_bytes", [10, 300, 1000, 6000])
def test_write_amplification_of_a_growing_hash_is_bounded(shard: OneShard, value_bytes: int) -> None:
    """The bound holds for any value size, including values so large that a few fill a page."""
    before, count = shard.engine.written_bytes, 2_000_000 // (value_bytes + 40)
    for start in range(0, count, 50):
        words = [(b"field:%d" % number, b"v" * value_bytes) for number in range(start, start + 50)]
        shard([b"HSET", b"k", *[word for pair in words for word in pair]])
    assert shard.engine.written_bytes - before < 5 * count * (value_bytes + 40)


@pytest.mark.slow
def test_memory_accounting_stays_exact_under_random_operations(shard: OneShard) -> None:
    pages, rng = shard.db.pages, random.Random(5)
    fill(shard, 6, fields=3000)
    full = pages.used_bytes
    for step in range(600):
        key, other = rng.sample(range(6), 2)
        match rng.randrange(12):
            case 0:
                shard(b"RENAME h%d h%d" % (key, other))
            case 1:
                shard(b"DEL h%d" % key)
            case 2:
                pages.limit(rng.choice((0, full // 10, full // 2, 2 * full)))
            case 3 | 4:
                shard([b"HSET", b"h%d" % key, *[b"%d" % word for word in range(2 * rng.randrange(1, 1000))]])
            case _:
                shard(b"HINCRBY h%d n%d 1" % (key, step))
                shard(b"HGET h%d %d" % (key, rng.randrange(3000)))
        held = [*pages._newer.values(), *pages._older.values()]
        roots = [page for page in held if isinstance(page, Root)]
        held += [page for root in roots for page in (*root.newer.values(), *root.older.values())]
        assert pages.used_bytes == sum(page.counted_bytes for page in held), step


def test_cached_pages_are_not_tracked_by_the_python_garbage_collector(shard: OneShard) -> None:
    """Traversing a million tracked pages would stall the node."""

    def known() -> int:
        all_dicts = {dict} if sys.version_info >= (3, 14) else set()  # Python 3.14 tracks every dict
        return sum(type(each) not in all_dicts for each in gc.get_objects())

    before = known()
    fill(shard, 2000)
    shard.db.pages.clear()
    while shard.db.pages.free(1 << 20):
        pass
    for number in range(2000):
        assert shard(b"HGET h%d 1" % number) == b"value"
    assert known() < before + 1000


def test_unapplied_writes_stay_invisible_even_with_no_cache_memory(shard: OneShard) -> None:
    db = shard.db
    fill(shard, 3)
    db.pages.limit(0)
    db.begin()
    for number in range(3):
        db.changing(HashValue, b"h%d" % number).put(b"1", b"new")
    changes = db.end()
    for number in range(3):
        with pytest.raises(ChangeInFlight):
            db.collection(HashValue, b"h%d" % number)
    db.append(db.wait_for_engine().applied + 1, 1, db.now_ms, changes.batch.columns(), changes)
    assert [shard(b"HGET h%d 1" % number) for number in range(3)] == [b"new"] * 3


class OneOfSeveral(PageCache):
    def __init__(self, used_bytes: int) -> None:
        self._newer_bytes, self._older_bytes = used_bytes, 0

    def limit(self, memory_bytes: int) -> None:
        self.limited_to = memory_bytes


@pytest.mark.parametrize(
    ("room", "used", "limits"),
    [
        (100, [0, 0], [100, 100]), (100, [60, 10], [90, 40]), (100, [150, 50], [75, 25]), (-5, [7, 0], [1, 1]),
        (-5, [0, 0], [1, 1]),
    ],
)  # fmt: skip
def test_a_shard_may_use_the_cache_memory_that_others_leave_free(room: int, used: list[int], limits: list[int]) -> None:
    mib = COLLECTIONS_BYTES_MIN
    shards = [OneOfSeveral(each * mib) for each in used]
    divide_memory(room * mib, shards)
    assert [pages.limited_to for pages in shards] == [each * mib for each in limits]
