"""Cold reads in the RocksDB engine. The tests empty the block cache, and decide which reads have gone to the disk."""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.keyspace.prefetch import without_waiting
from respkv.keyspace.values import ColdRead
from respkv.reporting.histogram import Histogram
from respkv.storage.delta import flagged
from respkv.storage.errors import Damaged
from respkv.storage.opening import open_engine
from respkv.storage.record import Record
from respkv.storage.rocksdb import read_ahead
from respkv.storage.rocksdb.rows import CHUNK_BYTES
from tests.support.engine_data import ALL, HASH, LARGE, LAYOUT, entry, frozen_contents, put, put_every_kind, run

HUGE = random.Random(1).randbytes(6 * CHUNK_BYTES)


class ManualPool:
    """Runs fetches on request. The next `misses` blocking reads count as disk reads."""

    is_hung = False
    disk_read_s = math.inf

    def __init__(self) -> None:
        self.now = partial(next, count(0, 0.001))
        self.call_soon = lambda callback: callback()
        self.latency = Histogram()
        self.blocking_reads = self.misses = self.fetches = self._blocks = 0
        self.jobs: list[Any] = []

    def blocks_read(self) -> int:
        if self.misses:
            self.misses, self._blocks = self.misses - 1, self._blocks + 1
        return self._blocks

    def note_blocking_read(self, _seconds: float) -> None:
        self.blocking_reads += 1

    def submit(self, job: Any, done: Any) -> None:
        self.fetches += 1
        self.jobs.append((job, done))

    def run(self, _fetch: object = None) -> None:
        job, done = self.jobs.pop()
        try:
            list(job)
        except Exception:  # noqa: BLE001 - as in the real pool
            done(True, True)
        else:
            done(False, True)


@pytest.fixture
def pool() -> ManualPool:
    return ManualPool()


@pytest.fixture
def engine(tmp_path: Path, pool: Any) -> Iterator[Any]:
    with open_engine(tmp_path, "rocksdb", **LAYOUT) as opened:
        opened.start_fetching(pool, lambda: None)
        put_every_kind(opened)
        yield opened


def make_cold(engine: Any) -> None:
    engine.sync_point().run()
    engine._database.drop_cache()
    engine._heads.clear()
    engine.fetcher.is_cold = True


def fetched(engine: Any, pool: ManualPool, read: Callable[[], Any]) -> Any:
    while True:
        try:
            return without_waiting(engine.fetcher, read)
        except ColdRead:
            pool.run()


def test_a_read_needs_one_fetch_for_its_head_and_one_for_its_value(engine: Any, pool: ManualPool) -> None:
    put(engine, b"1huge", value=HUGE)
    with entry(engine) as batch:
        batch.put(b"5empty", b"", HASH)
    with entry(engine) as batch:
        batch.put_record(b"5empty", Record(HASH, flagged(0), b"delta"))
    for key in (b"0plain", b"0absent", b"1deleted", b"2large", b"3patched", b"5hash", b"5empty", b"1huge"):
        expected, pool.fetches = (engine.get(key), engine.stored_records(key)), 0
        make_cold(engine)
        assert fetched(engine, pool, lambda key=key: (engine.get(key), engine.stored_records(key))) == expected
        assert 1 <= pool.fetches <= 2, key
    assert engine._database.statistic("block-cache-usage") < len(HUGE) / 2


@pytest.mark.parametrize("change", ["put", "delete", "clear"])
def test_a_cached_block_does_not_hide_a_newer_file(engine: Any, pool: ManualPool, change: str) -> None:
    make_cold(engine)
    with engine._database.cursor(b"\xff", fill_cache=True) as old_file:
        with entry(engine) as batch:
            getattr(batch, change)(*{"put": (b"0plain", b"new"), "delete": (b"0plain",), "clear": ()}[change])
            batch.put(b"0other", b"")
        make_cold(engine)
        list(old_file.rows(b""))
    assert fetched(engine, pool, lambda: engine.find(b"0plain")) == (b"new" if change == "put" else None)


def test_a_cold_key_does_not_count_as_short(engine: Any, pool: ManualPool) -> None:
    make_cold(engine)
    assert (engine.is_short(b"0plain"), pool.fetches) == (False, 0)


@pytest.mark.parametrize("is_streamed", [False, True])
def test_a_cold_value_with_a_cached_head_blocks_for_one_row(engine: Any, pool: ManualPool, is_streamed: bool) -> None:
    put(engine, b"1huge", value=HUGE)
    assert b"1huge" in engine
    pool.misses = 100
    read = partial(engine.read_long, b"1huge", 1, 1) if is_streamed else partial(engine.base, b"1huge", 1)
    with pytest.raises(ColdRead):
        without_waiting(engine.fetcher, read)
    assert pool.blocking_reads == 1


def test_a_value_that_is_evicted_after_its_fetch_is_fetched_again(engine: Any, pool: ManualPool) -> None:
    put(engine, b"1huge", value=HUGE)
    make_cold(engine)
    engine.fetcher.on_cold = pool.run
    engine.fetch(b"1huge")
    pool.misses, pool.fetches = 1, 0
    assert (engine.get(b"1huge").value, pool.blocking_reads, pool.fetches) == (HUGE, 1, 1)


@pytest.mark.parametrize("value", [HUGE[:500], HUGE[:9000], HUGE], ids=len)
def test_a_corrupt_block_is_reported_after_its_fetch(engine: Any, pool: ManualPool, value: bytes) -> None:
    put(engine, b"1corrupt", value=value)
    make_cold(engine)
    (table,) = engine.path.rglob("*.sst")
    table.write_bytes(table.read_bytes().replace(value[-50:-30], bytes(20)))
    reported: list[Damaged] = []
    engine.on_damage = reported.append
    with pytest.raises(Damaged):
        fetched(engine, pool, lambda: engine.get(b"1corrupt"))
    assert [corruption.file for corruption in reported] == [table]


def test_closing_ends_the_fetches_and_releases_the_database(engine: Any) -> None:
    def endless() -> Iterator[bytes]:
        while True:
            yield b"c"
            has_read.set()

    make_cold(engine)
    with pytest.raises(ColdRead) as queued:
        without_waiting(engine.fetcher, lambda: engine.get(b"0plain"))
    has_read = threading.Event()
    jobs = [engine._database.fetch_job(endless(), fill_cache=fills) for fills in (False, True)]
    threads = [threading.Thread(target=any, args=(job,)) for job in jobs]
    for thread in threads:
        thread.start()
    has_read.wait()
    engine.close()
    assert queued.value.fetch.is_done
    with open_engine(engine.path, "rocksdb", **LAYOUT) as reopened:
        put(reopened, b"0writable")
    for thread in threads:
        thread.join()


def test_the_reads_of_writes_and_cursors_block_and_are_counted(engine: Any, pool: ManualPool) -> None:
    with entry(engine) as batch:
        batch.put(b"2large", HUGE)
        columns = batch.columns()
    for step in (
        lambda: engine.append(engine.applied + 1, 1, 0, columns),
        lambda: run(engine.append_in_slices(engine.applied + 1, 1, 0, columns, [columns.records])),
        lambda: list(engine),
        lambda: engine.deadlines.due(1000, 1),
        lambda: frozen_contents(engine.freeze(ALL)),
    ):
        make_cold(engine)
        pool.misses, pool.blocking_reads = 1, 0
        without_waiting(engine.fetcher, step)
        assert pool.blocking_reads == 1


def test_a_cold_engine_lists_and_samples_in_small_steps(engine: Any, pool: ManualPool) -> None:
    put(engine, *[b"1:%d" % number for number in range(1500)], expire_ms=5)
    pool.misses = 10_000
    assert engine.deadlines.estimate_due(range(2), 9) == 1500
    assert pool.blocking_reads < 40
    assert max(len(keys) for _, keys in engine.scan(ALL)) == 256


@pytest.mark.parametrize("is_cold", [False, True])
def test_bulk_jobs_read_cold_values_ahead(engine: Any, monkeypatch: pytest.MonkeyPatch, is_cold: bool) -> None:
    def fetch_job(row_keys: list[bytes], **_options: bool) -> Iterator[None]:
        rows_read.extend(row_keys)
        yield
        raise OSError("an error is left to the read that follows")

    put(engine, *[b"1:%d" % number for number in range(201)], value=LARGE)
    monkeypatch.setattr(read_ahead, "platform", SimpleNamespace(blocks_read=partial(next, count(0, is_cold))))
    monkeypatch.setattr(engine._database, "fetch_job", fetch_job)
    for job in (
        lambda: frozen_contents(engine.freeze(ALL)),
        lambda: engine.in_disk_order(ALL),
        lambda: {stored.key for stored in engine.export()},
        lambda: [records[0].key for records in engine.salvage()],
    ):
        rows_read: list[bytes] = []
        assert sorted(job()) == sorted(engine)
        assert len(rows_read) >= 200 if is_cold else not rows_read


def test_a_frozen_view_is_suspended_while_it_reads_ahead(
    engine: Any, pool: ManualPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_suspended = threading.Event()
    put(engine, *[b"1:%d" % number for number in range(8)], value=LARGE)
    make_cold(engine)
    monkeypatch.setattr(read_ahead, "platform", SimpleNamespace(blocks_read=partial(next, count())))
    monkeypatch.setattr(engine._database, "fetch_job", lambda *_, **_options: map(is_suspended.wait, [30]))
    engine.fetcher.on_cold = lambda _fetch: (is_suspended.set(), pool.run())
    assert len(frozen_contents(engine.freeze(ALL))) == len(engine)
    assert is_suspended.is_set()


def test_many_lookups_share_fetches(engine: Any, pool: ManualPool) -> None:
    keys = [b"1:%d" % number for number in range(8 + 9)]
    put(engine, *keys, value=LARGE[:4000])
    make_cold(engine)
    pool.call_soon = lambda _callback: None
    assert len(set(map(engine.begin_fetch, keys))) == 8 + 3
    for _ in range(8 + 3):
        pool.run()
    assert all(map(engine.is_short, keys))
