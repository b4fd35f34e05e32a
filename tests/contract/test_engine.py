"""The contract of `respkv.storage.engine.Engine`. Every test runs on every engine in `ENGINES`.

The tests see an engine through a proxy that has only the members of the protocol.
"""

from __future__ import annotations

import os
import random
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.chains import ChainBatch
from respkv.storage import delta
from respkv.storage.batch import Batch
from respkv.storage.engine import SCAN_KEYS_MAX, Engine, Measure, hash_of
from respkv.storage.errors import Damaged, Failed, Locked
from respkv.storage.opening import ENGINES, open_engine
from respkv.storage.record import STRING, Record
from tests.support.engine_data import (
    ALL,
    FIRST,
    HASH,
    HIDDEN,
    LARGE,
    LAYOUT,
    SECOND,
    all_due,
    copy_snapshot,
    entry,
    fill_large_bucket,
    frozen_contents,
    put,
    put_every_kind,
    run,
)

MEMBERS = {name for part in Engine.__mro__ for name in (*vars(part), *vars(part).get("__annotations__", ()))}


class ProtocolOnly:
    """Forwards the members of `Engine` to an engine, and no others."""

    def __init__(self, engine: Engine) -> None:
        self.__dict__["_engine"] = engine

    def __getattr__(self, name: str) -> Any:
        assert name in MEMBERS, f"{name} is not part of the protocol"
        return getattr(self._engine, name)

    def __setattr__(self, name: str, value: object) -> None:
        getattr(self, name)
        setattr(self._engine, name, value)

    def __len__(self) -> int:
        return len(self._engine)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._engine)

    def __contains__(self, key: bytes) -> bool:
        return key in self._engine


Open = Callable[..., Engine]


@pytest.fixture(params=ENGINES)
def open_at(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Open]:
    """Opens the directory with the given name. All engines are closed after the test."""
    opened: list[Engine] = []

    def open_at(name: str = "data", **options: Any) -> Any:
        options = {"cache_bytes": 1 << 16} | options | {"segment_bytes": 1 << 15}
        opened.append(open_engine(tmp_path / name, request.param, **LAYOUT, **options))
        return ProtocolOnly(opened[-1])

    yield open_at
    for engine in opened:
        engine.close()


@pytest.fixture
def engine(open_at: Open) -> Engine:
    return open_at()


def contents(engine: Engine) -> dict[bytes, tuple[Record | None, bytes]]:
    return {key: (engine.get(key), engine.fingerprint(key)) for key in engine}


# --- reading


def test_an_absent_key_is_absent_for_every_query(engine: Engine) -> None:
    put(engine, b"0key", expire_ms=5)
    with entry(engine) as batch:
        batch.delete(b"0key")
    for key in (b"0key", b"0never"):
        assert not any((key in engine, engine.has(key, 0), engine.is_live(key, 0), engine.is_short(key)))
        assert {engine.get(key), engine.get_plain(0, key), engine.find(key), engine.base(key, 0)} == {None}
        assert {
            engine.stored_expiry(key),
            engine.record_version(key),
            engine.live_version(key, 0),
            engine.value_version(key),
            engine.base_version(key),
            engine.measure(key, 0),
        } == {None}
        assert (engine.expiry(key), engine.type_of(key), engine.stored_bytes(key)) == (None, 0, 0)
        assert (engine.versions(key, 0), engine.fingerprint(key)) == ([], b"")


def test_each_kind_of_value_is_read_back(engine: Engine) -> None:
    put_every_kind(engine)
    assert engine.get(b"0plain") == Record(STRING, 0, b"value")
    assert engine.get_plain(0, b"0plain") == b"value"
    assert engine.find(b"4expiring") == Record(STRING, 500, b"value")
    assert engine.get_plain(4, b"4expiring") is engine.get_plain(5, b"5hash") is False
    assert engine.find(b"2large") == engine.measure(b"2large", 2) == Measure(STRING, 0, len(LARGE))
    assert engine.get(b"3patched") == Record(STRING, 0, LARGE[:1] + b"new" + LARGE[4:])
    assert engine.sizes_of_deltas(b"3patched") == list(map(len, engine.deltas_of(b"3patched"))) != []
    assert (engine.type_of(b"5hash"), engine.expiry(b"5hash")) == (HASH, 900)
    assert engine.base(b"5hash", 5) == Record(HASH, 0, b"base")
    assert [record.value for record in engine.versions(b"5hash", 5)] == [b"base", b"delta"]
    assert (engine.is_short(b"0plain"), engine.is_short(b"2large")) == (True, False)


@pytest.mark.parametrize("cache_bytes", [0, 1 << 20])
@pytest.mark.parametrize("size", [200, 4070, 5000, 64 << 10])
def test_a_string_is_read_in_one_step_and_stays_cached_when_its_expiry_changes(
    open_at: Open, size: int, cache_bytes: int
) -> None:
    engine, value = open_at(cache_bytes=cache_bytes), random.Random(0).randbytes(size)
    put(engine, b"0key", value=value, expire_ms=500)
    assert engine.get_plain(0, b"0key", lambda: 500) is False
    assert engine.get_plain(0, b"0key", lambda: 499) == value
    for expire_ms in (900, 0, 100):
        with entry(engine) as batch:
            batch.expire(b"0key", expire_ms)
        if cache_bytes:
            assert engine.cache.get_cached(b"0key") == ((expire_ms, value) if expire_ms else value)
        for now_ms in (99, 100, 900):
            expected = False if 0 < expire_ms <= now_ms else value
            assert engine.get_plain(0, b"0key", partial(int, now_ms)) == expected


def test_a_string_with_deltas_is_read_in_one_step_until_it_exceeds_1_mib(open_at: Open) -> None:
    engine, value = open_at(cache_bytes=4 << 20), bytes((1 << 20) - 5536)
    put(engine, b"0key", value=value)
    for data in (b"a", b"b" * 5535, b"c"):
        assert engine.get_plain(0, b"0key") == engine.cache.get_cached(b"0key") == value
        with entry(engine) as batch:
            batch.patch(b"0key").write(len(value), data)
        value += data
    assert engine.has_deltas(b"0key")
    assert (engine.get_plain(0, b"0key"), engine.cache.get_cached(b"0key")) == (False, None)


@pytest.mark.parametrize("first", [Record(STRING, delta.flagged(9, empty=True), b""), Record(STRING, 9, bytes(2000))])
def test_a_delta_that_follows_another_record_in_its_entry_evicts_the_string(engine: Engine, first: Record) -> None:
    put(engine, b"0key", value=bytes(2000))
    assert engine.get_plain(0, b"0key") == bytes(2000)
    batch = ChainBatch(engine)
    batch.put_record(b"0key", first)
    batch.put_delta(b"0key", Record(STRING, delta.flagged(0), delta.encode(2001, [(2000, b"x")])))
    engine.append(engine.applied + 1, 1, 1, batch.columns(), batch.changes)
    assert engine.get_plain(0, b"0key") == bytes(2000) + b"x"


def test_the_cache_never_returns_an_old_value(engine: Engine) -> None:
    for value in (b"one", b"two"):
        put(engine, b"0key", value=value)
        assert engine.cache.get_cached(b"0key") in (None, value)
        assert engine.find(b"0key") == value
    with entry(engine) as batch:
        batch.clear(b"0")
    assert engine.cache.get_cached(b"0key") is None


def test_a_streaming_read_is_isolated_from_later_writes(engine: Engine) -> None:
    put(engine, b"0key", value=LARGE)
    assert engine.read_long(b"0key", 0, len(LARGE) + 1) is None
    stream = engine.read_long(b"0key", 0, DEFAULT_TUNABLES.large_string_bytes)
    assert stream is not None
    for _ in range(20):
        put(engine, b"0key", value=LARGE[::-1])
    run(engine.maintain())
    assert (stream.value_bytes, b"".join(stream)) == (len(LARGE), LARGE)


def test_a_fingerprint_depends_on_the_contents_and_not_on_the_history(engine: Engine, open_at: Open) -> None:
    other = open_at("other")
    put(engine, b"0key", value=LARGE)
    put(other, b"0key", value=b"x" + LARGE[1:])
    assert engine.fingerprint(b"0key") != other.fingerprint(b"0key")
    with entry(engine) as batch:
        batch.patch(b"0key").write(0, b"x")
    assert engine.fingerprint(b"0key") == other.fingerprint(b"0key")


# --- versions and write times


def test_each_version_changes_with_the_writes_that_it_tracks(engine: Engine) -> None:
    def changed_by(write: Callable[[Batch], object]) -> list[bool]:
        versions = (engine.record_version, engine.value_version, engine.base_version)
        before = [version(b"0key") for version in versions]
        with entry(engine) as batch:
            write(batch)
        return [version(b"0key") != old for version, old in zip(versions, before, strict=True)]

    put(engine, b"0key", value=LARGE)
    assert changed_by(lambda batch: batch.put(b"0other", b"")) == [False, False, False]
    assert changed_by(lambda batch: batch.expire(b"0key", 99)) == [True, False, False]
    assert changed_by(lambda batch: batch.patch(b"0key").write(0, b"x")) == [True, True, False]
    assert changed_by(lambda batch: batch.put(b"0key", LARGE)) == [True, True, True]


def test_a_key_has_a_live_version_until_it_expires(engine: Engine) -> None:
    put(engine, b"0key", value=LARGE)
    assert engine.live_version(b"0key", 99) == engine.record_version(b"0key")
    with entry(engine) as batch:
        batch.expire(b"0key", 99)
    assert [engine.live_version(b"0key", now_ms) for now_ms in (98, 99)] == [engine.record_version(b"0key"), None]


def test_appended_versions_identify_the_last_entry(engine: Engine) -> None:
    put(engine, b"0before")
    put(engine, b"0first", b"1last")
    versions = engine.appended_versions()
    put(engine, b"0after")
    assert {key for key in engine if engine.value_version(key) in versions} == {b"0first", b"1last"}


def test_write_times_are_exact_when_marked_and_never_too_early(engine: Engine, open_at: Open) -> None:
    keys, times_ms = [b"0a", b"1b", b"2c"], [1000, 2000, 3000]
    for key, clock_ms in zip(keys, times_ms, strict=True):
        put(engine, key, clock_ms=clock_ms)
        engine.mark_time()
    assert engine.written_ms(keys) == times_ms
    engine.close()
    assert all(found >= true for found, true in zip(open_at().written_ms(keys), times_ms, strict=True))


# --- counting, listing and sampling


def test_counts_and_listings_agree_and_omit_hidden_keys(engine: Engine) -> None:
    put(engine, b"0a", b"0b", b"3c", b"5d", b"8hidden")
    assert (len(engine), engine.key_count(), sorted(engine)) == (4, 4, [b"0a", b"0b", b"3c", b"5d"])
    assert [engine.key_count(buckets) for buckets in (FIRST, SECOND, HIDDEN)] == [3, 1, 1]
    assert [engine.bucket_size(bucket) for bucket in range(engine.bucket_count)] == [2, 0, 0, 1, 0, 1, 0, 0, 1]
    assert [(bucket, sorted(keys)) for bucket, keys in engine.scan(FIRST)] == [(0, [b"0a", b"0b"]), (3, [b"3c"])]
    assert engine.keys_in(8) == [b"8hidden"]


def test_positions_cover_every_key_once_and_follow_writes(engine: Engine) -> None:
    put(engine, b"0a", b"3b", b"3c", b"6d")
    assert sorted(engine.key_at(FIRST, position) for position in range(3)) == [b"0a", b"3b", b"3c"]
    assert engine.key_at(SECOND, 0) == b"6d"
    put(engine, b"4e")
    assert sorted(engine.key_at(SECOND, position) for position in range(2)) == [b"4e", b"6d"]


def test_samples_reach_every_key_of_their_buckets_and_no_other(engine: Engine) -> None:
    keys, rng = [b"%d:%d" % (bucket, number) for bucket in FIRST for number in range(3)], random.Random(1)
    put(engine, *keys, b"8hidden")
    assert {key for _ in range(50) for key in engine.sample(FIRST, 4, rng)} == set(keys)
    assert engine.sample(SECOND, 4, rng) == []


def test_iteration_yields_a_stable_key_once_despite_writes(engine: Engine) -> None:
    keys = [b"%d:key" % bucket for bucket in range(8)]
    put(engine, *keys)
    seen = []
    for key in engine:
        seen.append(key)
        put(engine, key, b"0new%d" % len(seen))
    assert sorted(key for key in seen if key in keys) == keys


@pytest.mark.slow
def test_a_large_bucket_is_scanned_in_parts_despite_writes(engine: Engine) -> None:
    keys, seen = fill_large_bucket(engine), list[bytes]()
    for step, (bucket, part) in enumerate(engine.scan(FIRST), 1):
        assert (bucket, len(part) <= SCAN_KEYS_MAX) == (1, True)
        seen += part
        if step <= 2:
            fill_large_bucket(engine, first=step * len(keys))
    assert len(seen) == len(set(seen))
    assert set(seen) >= set(keys)


def test_the_parts_of_a_large_bucket_are_ascending_ranges_of_hashes(engine: Engine) -> None:
    fill_large_bucket(engine)
    parts = [sorted(map(hash_of, keys)) for _, keys in engine.scan(FIRST)]
    assert sorted(chain(*parts)) == list(chain(*parts))
    resumed = [hashed for _, keys in engine.scan(FIRST, parts[2][-1]) for hashed in sorted(map(hash_of, keys))]
    assert resumed in (list(chain(*parts[2:])), list(chain(parts[2][-1:], *parts[3:])))


@pytest.mark.slow
def test_samples_are_uniform_when_one_bucket_holds_most_keys(engine: Engine) -> None:
    keys, others = fill_large_bucket(engine, expire_ms=5), [b"2:%d" % number for number in range(SCAN_KEYS_MAX // 4)]
    put(engine, *others, expire_ms=5)
    rng, total = random.Random(1), len(keys) + len(others)
    for sample in (lambda: engine.sample(FIRST, 100, rng), lambda: engine.deadlines.sample(100, rng)):
        found = Counter(key for _ in range(100) for key in sample())
        assert found.total() == 10_000
        for part in (keys[:1000], keys[-1000:], others):
            assert sum(found[key] for key in part) == pytest.approx(10_000 * len(part) / total, rel=0.2)


@pytest.mark.slow
def test_a_large_bucket_survives_deletes_merges_reopening_and_a_clear(engine: Engine, open_at: Open) -> None:
    keys = fill_large_bucket(engine, expire_ms=5)
    with entry(engine) as batch:
        for key in keys[::2]:
            batch.delete(key)
        batch.expire(keys[1], 9)
    engine.reclaim(wholly=True)
    run(engine.maintain())
    engine.close()
    engine = open_at()
    assert sorted(engine) == sorted(engine.expiring(FIRST)) == sorted(keys[1::2])
    assert (engine.bucket_size(1), engine.expiring_count) == (len(keys) // 2, len(keys) // 2)
    assert all_due(engine, 5) == sorted(keys[3::2])
    assert (engine.get(keys[0]), engine.get(keys[1])) == (None, Record(STRING, 9, b""))
    with entry(engine) as batch:
        batch.clear(b"0")
    assert (len(engine), engine.expiring_count, all_due(engine, 9)) == (0, 0, [])


# --- expiries


def test_expired_keys_stay_stored_and_are_due_until_deleted(engine: Engine) -> None:
    put(engine, b"0early", b"8timer", expire_ms=1000)
    put(engine, b"0late", expire_ms=9000)
    put(engine, b"0plain")
    assert (engine.is_live(b"0early", 999), engine.is_live(b"0early", 1000), b"0early" in engine) == (True, False, True)
    assert [engine.stored_expiry(key) for key in (b"0early", b"0plain", b"0absent")] == [1000, 0, None]
    assert engine.deadlines.due(999, 9) == []
    assert len(engine.deadlines.due(1000, 1)) == 1
    assert sorted(engine.deadlines.due(1000, 9)) == [b"0early", b"8timer"]
    assert (engine.expiring_count, sorted(engine.expiring(ALL))) == (3, [b"0early", b"0late", b"8timer"])
    assert [engine.expiring_count_in(buckets) for buckets in (FIRST, SECOND, HIDDEN)] == [2, 0, 1]
    assert [engine.deadlines.estimate_due(buckets, 1000) for buckets in (FIRST, SECOND, ALL)] == [1, 0, 2]
    with entry(engine) as batch:
        batch.delete(b"0early")
        batch.expire(b"8timer", 0)
        batch.expire(b"0plain", 2000)
    assert all_due(engine, 2000) == [b"0plain"]
    assert set(engine.deadlines.sample(20, random.Random(1))) == {b"0late", b"0plain"}


@pytest.mark.parametrize(("group", "left"), [(b"", []), (b"0", [b"4second", b"8hidden"])])
def test_a_clear_removes_keys_and_expiries_but_not_later_writes(
    engine: Engine, group: bytes, left: list[bytes]
) -> None:
    put(engine, b"0first", b"4second", b"8hidden", expire_ms=10)
    with entry(engine) as batch:
        batch.clear(group)
        batch.put(b"1after", b"", expire_ms=20)
    assert sorted(key for _, keys in engine.scan(range(9)) for key in keys) == [b"1after", *left]
    assert (engine.expiry(b"0first"), engine.expiry(b"1after")) == (None, 20)
    assert all_due(engine, 20) == sorted(engine.expiring(ALL)) == [b"1after", *left]


# --- writing and durability


def test_indexes_only_increase(engine: Engine) -> None:
    engine.append(5, 2, 30, Batch(engine).columns())
    with pytest.raises(ValueError, match="index"):
        engine.append(5, 2, 31, Batch(engine).columns())
    assert (engine.applied, engine.applied_term, engine.clock_ms) == (5, 2, 30)


def test_a_sliced_append_becomes_visible_only_at_its_end(engine: Engine) -> None:
    batch = Batch(engine)
    batch.put_long(0, b"0large", [memoryview(LARGE)] * 3)
    batch.put(b"1expiring", b"", expire_ms=7)
    for job in engine.append_in_slices(1, 1, 0, *batch.in_parts()):
        job()
        assert (len(engine), engine.applied) == (0, 0)
    assert (engine.get(b"0large"), engine.deadlines.due(7, 9)) == (Record(STRING, 0, LARGE * 3), [b"1expiring"])


def test_a_sliced_append_of_many_slices_may_clear_and_patch(engine: Engine, open_at: Open) -> None:
    put(engine, b"0cleared", b"4patched", value=LARGE * 300)
    batch = Batch(engine)
    batch.clear(b"0")
    batch.put_long(0, b"0large", [memoryview(LARGE * 1100)])
    batch.patch(b"4patched").write(5, LARGE * 40)
    expected = {key: batch.get(key) for key in (b"0large", b"4patched")}
    run(engine.append_in_slices(2, 1, 0, *batch.in_parts()))
    with engine.snapshot() as snapshot:
        copy_snapshot(snapshot, engine.path.with_name("copy"))
    for each in (engine, open_at("copy")):
        assert {key: each.get(key) for key in each} == expected


def test_a_sync_covers_the_entries_before_its_sync_point(engine: Engine) -> None:
    put(engine, b"0a")
    point = engine.sync_point()
    put(engine, b"0b")
    point.run()
    engine.synced_to(point)
    assert (engine.synced, engine.applied) == (1, 2)


def test_reopening_restores_the_state(engine: Engine, open_at: Open) -> None:
    put_every_kind(engine)
    expected = contents(engine), engine.applied, 77, [b"4expiring"]
    with pytest.raises(Locked):
        open_at()
    engine.close()
    assert engine.closed
    engine = open_at()
    assert (contents(engine), engine.applied, engine.clock_ms, engine.deadlines.due(500, 9)) == expected


def test_a_failed_engine_refuses_writes_and_serves_reads(engine: Engine) -> None:
    put(engine, b"0key")
    engine.fail()
    with pytest.raises(Failed):
        put(engine, b"0other")
    assert engine.find(b"0key") == b"value"


def test_a_snapshot_is_isolated_and_replaces_the_target(engine: Engine, open_at: Open, tmp_path: Path) -> None:
    put_every_kind(engine)
    expected, incoming = (contents(engine), engine.applied), tmp_path / "incoming"
    with engine.snapshot() as snapshot:
        for _ in range(20):
            put(engine, b"2large", value=LARGE[::-1])
        run(engine.maintain())
        copy_snapshot(snapshot, incoming)
    target = open_at("target")
    put(target, b"7replaced")
    target.close()
    moved = open_at("incoming")
    moved.move_to(target.path)
    assert (contents(moved), moved.applied, incoming.exists()) == (*expected, False)
    with pytest.raises(Locked):
        open_at("target")
    for _ in range(20):
        put(moved, b"2large", value=LARGE)
    run(moved.maintain())
    moved.snapshot().close()
    expected = contents(moved), moved.applied
    moved.close()
    target = open_at("target")
    assert (contents(target), target.applied) == expected


# --- maintenance and statistics


def test_reclaiming_frees_disk_space_and_keeps_the_contents(engine: Engine) -> None:
    put_every_kind(engine)
    for _ in range(40):
        put(engine, b"6overwritten", value=LARGE)
    expected, before_bytes = contents(engine), engine.file_bytes
    assert engine.written_bytes > 40 * len(LARGE)
    engine.reclaim(wholly=True)
    assert engine.reclaiming
    run(engine.maintain())
    assert (contents(engine), engine.reclaiming) == (expected, False)
    assert 0 < engine.live_bytes <= engine.file_bytes < before_bytes / 2
    assert engine.file_count > 0


def test_maintenance_frees_deleted_data_without_further_writes(engine: Engine) -> None:
    keys = [b"0:%d" % number for number in range(14)]
    for key in keys:
        put(engine, key, value=LARGE)
    for _ in range(30):
        run(engine.maintain())
    with entry(engine) as batch:
        for key in keys:
            batch.delete(key)
    for _ in range(60):
        run(engine.maintain())
    assert engine.file_bytes < len(LARGE)


def test_estimated_bytes_are_exact_for_few_keys_or_equal_ones(engine: Engine) -> None:
    put_every_kind(engine)
    stored_bytes = sum(engine.stored_bytes(key) for _, keys in engine.scan(ALL) for key in keys)
    assert sum(engine.estimate_bytes(ALL)) == stored_bytes
    with entry(engine) as batch:
        batch.clear(b"0")
    put(engine, *(b"%d:%03d" % (number % 2, number) for number in range(600)))
    assert sum(engine.estimate_bytes([1])) == 300 * engine.stored_bytes(b"1:001")


@pytest.mark.slow
def test_measured_data_is_exact_despite_writes_during_the_count(engine: Engine) -> None:
    def stored_bytes() -> int:
        return sum(engine.stored_bytes(key) for _, keys in engine.scan(ALL) for key in keys)

    put_every_kind(engine)
    keys, rng = [key for part in range(5) for key in fill_large_bucket(engine, part * 10**6)], random.Random(1)
    for _ in range(5):
        assert engine.measure_data() <= stored_bytes()
        put(engine, *rng.sample(keys, 300), b"8hidden", value=bytes(rng.randrange(99)))
        put(engine, *rng.sample(keys, 3), value=LARGE)
        with entry(engine) as batch:
            batch.delete(keys.pop())
            batch.expire(rng.choice(keys), 5)
    engine.reclaim(wholly=True)
    run(engine.maintain())
    assert engine.measure_data() == stored_bytes()
    with entry(engine) as batch:
        batch.clear(b"0")
        batch.put(b"1after", b"value")
    assert engine.measure_data() == stored_bytes() > 0
    engine.stop_measuring_data()
    put(engine, b"0unmeasured")
    assert engine.measure_data() == stored_bytes()


@pytest.mark.parametrize("open_at", ["bitcask"], indirect=True)  # the engines that keep their keys in memory
def test_memory_statistics_grow_with_keys_and_expiries(engine: Engine) -> None:
    first, second, expiries = engine.index_bytes(FIRST), engine.index_bytes(SECOND), engine.expiry_index_bytes
    put(engine, *[b"0:%d" % number for number in range(100)], expire_ms=5)
    assert engine.index_bytes() >= engine.index_bytes(FIRST) > first
    assert engine.index_bytes(SECOND) == second
    assert engine.expiry_index_bytes > expiries
    assert engine.key_index_bytes(b"0:1") > 0


def test_corruption_is_reported_and_never_returned(open_at: Open) -> None:
    reported: list[Damaged] = []
    engine = open_at(on_damage=reported.append)
    put(engine, b"0key", value=LARGE)
    point = engine.sync_point()
    point.run()
    engine.synced_to(point)
    run(engine.verify())
    for path in filter(Path.is_file, engine.path.rglob("*")):
        if (offset := path.read_bytes().find(LARGE[4000:4032])) >= 0:
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), b"corrupt", offset)
    with pytest.raises(Damaged):
        engine.get(b"0key")
    with pytest.raises(Damaged):
        engine.get_plain(0, b"0key")
    with pytest.raises(Damaged):
        run(engine.verify())
    assert len(reported) == 3


def expected_contents(engine: Engine, buckets: range) -> dict[bytes, tuple[int, int, bytes]]:
    expected = {}
    for bucket in buckets:
        for key in engine.keys_in(bucket):
            found = engine.get(key)
            assert found is not None
            value = b"".join(each.value for each in engine.versions(key, bucket) or [found])
            expected[key] = (found.type, found.expire_ms, value)
    return expected


def test_a_bulk_reader_reads_each_key_once_and_outlasts_writes_and_merges(engine: Engine) -> None:
    if (reader := engine.bulk_reader()) is None:
        pytest.skip("this engine scans in the order of the disk")
    put_every_kind(engine)
    expected = {key: engine.versions(key, engine.bucket_of(key)) or [engine.get(key)] for key in engine}
    others, found = reader.add([*expected, b"0absent"]), {}
    with entry(engine) as batch:
        batch.clear()
    for _ in range(20):
        put(engine, b"0plain", value=LARGE)
    engine.reclaim(wholly=True)
    while engine.reclaiming:
        run(engine.maintain())
    assert reader.holds_removed_files
    while reader.unread_keys:
        rows, more = reader.read(100, 1)
        assert len({row[0] for row in rows}) + len(more) == 1
        others += more
        for key, *record in rows:
            found.setdefault(key, []).append(Record(*record))
    reader.close()
    assert sorted([*found, *others]) == sorted([*expected, b"0absent"])
    assert found == {key: expected[key] for key in found}
    assert max(map(len, found.values())) > 1


def test_a_frozen_view_outlasts_writes_merges_and_the_engine(engine: Engine) -> None:
    put_every_kind(engine)
    put(engine, b"8hidden", b"0" + b"long key" * 1000, value=b"")
    everything = range(engine.bucket_count)
    expected = [expected_contents(engine, buckets) for buckets in (everything, SECOND)]
    views = [engine.freeze(buckets) for buckets in (everything, SECOND)]
    with entry(engine) as batch:
        batch.clear()
    for _ in range(20):
        put(engine, b"0plain", value=LARGE)
    engine.reclaim(wholly=True)
    while engine.reclaiming:
        run(engine.maintain())
    engine.close()
    assert list(map(frozen_contents, views)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("change", ["overwrite", "add", "delete", "merge", "clear"])
def test_a_large_bucket_is_frozen_without_a_copy_and_outlasts_changes(engine: Engine, change: str) -> None:
    keys = fill_large_bucket(engine)
    put(engine, *keys[:3000], value=b"")  # leaves dead records to merge
    tracemalloc.start()
    try:
        view = engine.freeze(FIRST)
        assert tracemalloc.get_traced_memory()[1] < len(keys)
    finally:
        tracemalloc.stop()
    if change == "overwrite":
        put(engine, *keys[::100], value=b"changed")
    elif change == "add":
        fill_large_bucket(engine, first=len(keys))
    elif change in ("delete", "clear"):
        with entry(engine) as batch:
            if change == "clear":
                batch.clear()
            for key in keys[::100]:
                batch.delete(key)
    if change in ("merge", "clear"):
        engine.reclaim(wholly=True)
        while engine.reclaiming:
            run(engine.maintain())
    assert frozen_contents(view) == dict.fromkeys(keys, (STRING, 0, b""))


@pytest.mark.slow
def test_a_frozen_view_reads_a_large_patched_string_in_bounded_chunks(engine: Engine) -> None:
    rng = random.Random(1)
    put(engine, b"0large", value=rng.randbytes(8 << 20))
    for round_ in range(70):  # enough to join the deltas
        with entry(engine) as batch:
            patch = batch.patch(b"0large")
            patch.write(rng.randrange(patch.length + 100_000), rng.randbytes(1_500_000 if round_ == 68 else 20_000))
    with entry(engine) as batch:
        batch.expire(b"0large", 900)
    assert engine.deltas_of(b"0large")
    view = engine.freeze(FIRST)
    assert max(len(chunk) for stored in view for chunk in stored.chunks) <= 1 << 20
    view.close()
    assert frozen_contents(engine.freeze(FIRST)) == expected_contents(engine, FIRST)
