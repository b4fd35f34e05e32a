"""The memory of caches and indexes, as the allocator sees it, keeps to their limits."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.reporting.histogram import Histogram
from respkv.shard.state.recent_writes import RecentWrites
from respkv.shard.state.watches import KEYS_BYTES_MAX, Watches
from respkv.storage import delta
from respkv.storage.bitcask.hint import Hint
from respkv.storage.bitcask.hint_rows import SLICE_ROWS
from respkv.storage.bitcask.keydir import Keydir
from respkv.storage.bitcask.loading import KeydirLoader
from respkv.storage.cache import ReadCache
from respkv.storage.fetching import Fetcher
from respkv.storage.opening import ENGINES
from respkv.storage.overlay import Overlay
from respkv.storage.record import STRING, Record
from tests.support.clock import stopped_clock
from tests.support.one_shard import OneShard

LIMIT = 200_000


@contextmanager
def keeping_at_most(size_bytes: float, *, at_peak: bool = False) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[at_peak] <= size_bytes
    finally:
        tracemalloc.stop()


def long_keys(count: int) -> Iterator[bytes]:
    return ((b"%d" % number).ljust(60_000) for number in range(count))


@pytest.fixture(params=ENGINES)
def shard(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Any]:
    shard = OneShard(tmp_path, request.param)
    with shard.engine:
        yield shard


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize("size_bytes", [3000, 30_000])
def test_cached_keys_that_are_overwritten_by_larger_values(size_bytes: int, expires: bool) -> None:
    cache, keys = ReadCache(LIMIT), [b"%d" % number for number in range(500)]
    for key in keys:
        cache.add(key, b"v")
    with keeping_at_most(LIMIT, at_peak=True):
        for key in keys:
            cache.changed([key], {key: Record(STRING, 5, bytes(size_bytes)) if expires else bytes(size_bytes)})


def test_tiny_values_with_an_expiry_after_the_limit_was_lowered() -> None:
    cache = ReadCache(10 * LIMIT)
    cache.limit_bytes = LIMIT
    with keeping_at_most(LIMIT, at_peak=True):
        for number in range(5000):
            cache.add(b"%d" % number, (number << 30, b"%d" % number))


def test_medium_strings_use_only_the_room_that_short_ones_leave() -> None:
    cache, short = ReadCache(LIMIT), [b"s%d" % number for number in range(400)]
    with keeping_at_most(LIMIT):
        for number, key in enumerate(short):
            cache.add(key, bytes(100))
            cache.add(medium := b"m%d" % number, bytes(5000 + 100 * number))
            cache.changed([medium], {medium: Record(STRING, delta.flagged(number % 2, empty=True), b"")})
    assert all(map(cache.get_cached, short))
    assert (cache.get_cached(b"m0"), cache.get_cached(b"m399")) == (None, (1, bytes(44_900)))


@pytest.mark.parametrize("new", [None, b"short", bytes(5000), Record(STRING, 5, b"short")], ids=range(4))
def test_a_medium_string_that_is_overwritten_frees_its_room(new: object) -> None:
    cache = ReadCache(LIMIT)
    cache.add(b"other", bytes(5000))
    for _ in range(3000):
        cache.add(b"key", (7, bytes(5000)))
        cache.changed([b"key"], {b"key": new})
        cache.changed([b"key"], {})
    assert cache.get_cached(b"other") == bytes(5000)
    cache.limit_bytes = 5000
    assert not cache


def test_strings_that_are_read_in_part_count_toward_the_read_cache(shard: Any) -> None:
    for number in range(30):
        shard(f"SETBIT {number} {160_000 * (1 + number % 5)} 1")
    with keeping_at_most(100_000):
        assert not any(shard(f"GETBIT {number} 0") for number in range(30))


@pytest.mark.parametrize("size_bytes", [1, 2, 128, 1000])
@pytest.mark.parametrize("gap_bytes", [500, 300_000])
def test_an_overlay_counts_its_memory(size_bytes: int, gap_bytes: int) -> None:
    value = delta.encode(1 << 29, [(number * gap_bytes, bytes(size_bytes)) for number in range(500)])

    def build(overlay: Overlay) -> int:
        overlay.add({5: value}, 6)
        list(overlay.steps)
        return overlay.memory_bytes

    kept = Overlay(0)
    with keeping_at_most(build(Overlay(0))):
        build(kept)


def test_the_caches_of_an_engine_share_a_changed_limit(shard: Any) -> None:
    engine, block_bytes = shard.engine, 0
    engine.limit_caches(3000)
    if not engine.has_keys_in_memory:
        block_bytes = engine._database.statistic("block-cache-capacity") - engine.tunables.block_cache_bytes_min
    assert engine.cache.limit_bytes + block_bytes == 3000


def test_long_keys_that_are_missing_raw_or_watched(shard: Any) -> None:
    shard("SET {tag} 1")
    with keeping_at_most(1 << 20):
        assert not any(shard.engine.find(b"{tag}" + key) for key in long_keys(50))
        shard.db._raws.note(long_keys(50))
    watches = Watches(stopped_clock(), RecentWrites(0, 1 << 20))
    with keeping_at_most(1.2 * KEYS_BYTES_MAX):
        for key in long_keys(400):
            watches.issue(shard.db, [b"{tag}" + key])


def test_long_keys_that_were_fetched() -> None:
    fetcher = Fetcher()
    pool: Any = SimpleNamespace(now=float, blocks_read=int, latency=Histogram(), submit=lambda _, done: done(0, 1))
    fetcher.start(pool, lambda: None)
    with keeping_at_most(5 << 20):
        for key in long_keys(200):
            fetcher.begin(key, iter(()), is_trusted=True)


@pytest.mark.parametrize("count", [2000, 5000])
def test_a_slot_frees_the_index_entries_of_its_deleted_keys(count: int) -> None:
    keydir, keys = Keydir(1, None), [b"%d" % number for number in range(count)]
    with keeping_at_most(10_000):
        keydir.put_all([0] * count, keys, [99] * count, [5] * count)
        keydir.delete_all([0] * (count - 3), keys[3:])
    assert dict(keydir.buckets[0]) == dict.fromkeys(keys[:3], 99)


def hint_of(keys: int, field: int = 0) -> Hint:
    hint = Hint()
    for number in range(keys):
        hint.add(1, field, b"%040d" % number, 1 + number, 99)
    return hint


@pytest.mark.slow
def test_loading_keeps_few_dead_records() -> None:
    keydir = Keydir(2, None, tunables=Tunables(keydir_chunk_records=1000))
    loader = KeydirLoader(keydir, lambda: None)
    renewals = hint_of(1000, delta.flagged(77, empty=True))
    hint_of(1000).apply(loader, 0)  # also imports numpy
    with keeping_at_most(1000 * 4 * 80):
        for number in range(1, 60):
            renewals.apply(loader, number)
    loader.finish()
    assert keydir.deadlines.count == 1000


@pytest.mark.slow
@pytest.mark.parametrize("chunk_records", [10_000, 1 << 18], ids=["in bulk", "without numpy"])
def test_loading_pauses_after_few_keys(chunk_records: int) -> None:
    """A snapshot is loaded beside the event loop, which needs the GIL."""
    steps = [0]

    def bucket_of(_key: bytes) -> int:
        steps[-1] += 1
        return 0

    keydir = Keydir(1, bucket_of, tunables=Tunables(keydir_chunk_records=chunk_records))
    loader = KeydirLoader(keydir, lambda: steps.append(0))
    hint_of(30_000).apply(loader, 0)
    steps.append(0)
    before = len(steps)
    loader.finish()
    assert (len(keydir.buckets[0]), max(steps)) == (30_000, SLICE_ROWS)
    assert len(steps) - before >= 30_000 // SLICE_ROWS
