"""SCAN, DBSIZE and RANDOMKEY are correct and cheap among many expired keys, and after many writes of a transaction."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace import keys as listing
from respkv.keyspace.db import Db
from respkv.keyspace.slots import SlotRecord
from respkv.storage.bitcask import deadlines
from respkv.storage.rocksdb import listing as rocksdb_listing
from respkv.storage.rocksdb.database import Database
from tests.support.line_counts import lines_of
from tests.support.one_shard import NOW_MS, OneShard


@pytest.fixture(params=["bitcask", "rocksdb"])
def shard(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OneShard]:
    monkeypatch.setattr(deadlines, "_COUNT_STEP_WORK", 50)
    monkeypatch.setattr(rocksdb_listing, "_READ_MAX", 8)
    for name, value in {"_RANDOM_TRIES_MAX": 1, "_SCAN_EXPIRED_MAX": 8, "SCAN_PART_KEYS": 8}.items():
        monkeypatch.setattr(listing, name, value)
    shard = OneShard(tmp_path, request.param, Tunables(keydir_dict_keys_max=32, keydir_packed_leaf_keys_max=64))
    yield shard
    shard.engine.close()


def fill(shard: OneShard, db: Db, keys: Iterable[bytes], at_ms: int = 0) -> None:
    with shard.batch():
        for key in keys:
            db.set_string(key, b"v", at_ms)


def pages(db: Db) -> Iterator[list[bytes]]:
    cursor = None
    while cursor != 0:
        cursor, page = db.keys.scan(cursor or 0, 10)
        yield page


@pytest.mark.parametrize("number", [0, 3])
def test_listings_agree_with_lookups_through_writes_expiry_and_flushes(shard: OneShard, number: int) -> None:
    rng, db = random.Random(number), shard.db.database(number)
    names = sorted(b"%b%d" % (tag, at) for tag in (b"", b"{tag}") for at in range(60))
    fill(shard, shard.db.database(1), [b"other"])

    def compare() -> None:
        live = list(filter(db.exists, names))
        assert len(db.keys) == len(live)
        assert sorted(key for page in pages(db) for key in page) == live
        assert db.keys.random(rng) in (live or [None])

    for step in range(8):
        with shard.batch():
            compare()
            if step == 5:
                db.flush()
            for key in rng.sample(names, 60):
                db.set_string(key, b"v", shard.db.now_ms + rng.randrange(1, 20))
            with shard.db.masking([db.stored(key) for key in rng.sample(names, 9)]):
                compare()
            db.set_strings(rng.sample(names, 2), [b"v"] * 2)
            for key in rng.sample(names, 10):
                db.delete(key)
            compare()
        for change_ms in (30, -24):  # a suspended execution has an earlier time than a read
            shard.db.now_ms += change_ms
            compare()


@pytest.mark.parametrize("tag", [b"", b"{tag}"])
def test_the_work_of_a_listing_does_not_grow_with_earlier_writes(shard: OneShard, tag: bytes) -> None:
    db, work = shard.db, []
    fill(shard, db, (b"%b%d" % (tag, at) for at in range(600)))
    with shard.batch():
        scan = pages(db)
        for _ in range(40):
            work.append(lines_of(lambda: (list(map(db.delete, next(scan))), len(db.keys))))
    assert sum(work[-10:]) < 1.5 * sum(work[:10])


@pytest.mark.parametrize(("number", "is_execution"), [(0, False), (3, True)])
def test_expired_keys_are_skipped_in_bulk(shard: OneShard, number: int, is_execution: bool) -> None:
    db, rng, count = shard.db.database(number), random.Random(1), 4000
    fill(shard, db, (b"{%d}%d" % (at % 50, at) for at in range(count)), NOW_MS + 1)
    fill(shard, db, [b"persistent"])
    fill(shard, db, [b"later"], NOW_MS + 2)
    shard.db.now_ms += 1
    with shard.batch() if is_execution else nullcontext():
        assert lines_of(lambda: len(db.keys)) < count
        assert lines_of(lambda: db.keys.scan(0, 10)) < 2 * count
        assert lines_of(lambda: db.keys.random(rng)) < count
        assert len(db.keys) == 2
        assert {db.keys.random(rng) for _ in range(10)} == {b"persistent", b"later"}


@pytest.mark.parametrize("shard", ["bitcask"], indirect=True)
@pytest.mark.parametrize("tag", [b"", b"{tag}"])
def test_bitcask_counts_only_changed_buckets_again(shard: OneShard, tag: bytes) -> None:
    names = [b"%b%d" % (tag, at) for at in range(200)]
    fill(shard, shard.db, names, NOW_MS + 1)
    buckets, checks = range(16384), list[None]()
    index: Any = shard.engine.deadlines
    list(index.due_in(buckets, NOW_MS + 1))  # a large bucket gets fronts

    def count() -> int:
        return sum(index.count_due_by_bucket(buckets, NOW_MS + 1, lambda: checks.append(None)))

    assert count() == 200
    checks.clear()
    assert (count(), checks) == (200, [])
    fill(shard, shard.db, names[:1], (1 << 62) + 1)
    assert count() == 199
    fill(shard, shard.db, names[1:2])
    assert count() == 198


@pytest.mark.parametrize("shard", ["rocksdb"], indirect=True)
def test_rocksdb_counts_each_expired_key_once(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    for ttl_ms in (1, 2):
        fill(shard, shard.db, (b"%d:%d" % (ttl_ms, at) for at in range(100)), NOW_MS + ttl_ms)
    shard.db.now_ms += 1
    shard.check([("DBSIZE", 100), ("DEL 1:1 2:1", 1), ("INCR 1:2", 1)])
    reads: list[Any] = []
    read = Database.keys
    monkeypatch.setattr(Database, "keys", lambda *args: reads.append(args) or read(*args))
    assert (shard("DBSIZE"), len(reads)) == (100, 1)


@pytest.mark.parametrize("shard", ["bitcask"], indirect=True)
def test_scan_looks_up_each_key_once_for_its_type(shard: OneShard) -> None:
    fill(shard, shard.db, (b"%d" % at for at in range(200)))
    assert lines_of(lambda: shard("SCAN 0 COUNT 1000 TYPE hash")) < 50 * 200


def test_scan_does_not_list_hidden_slots(shard: OneShard) -> None:
    fill(shard, shard.db, (b"%d" % at for at in range(500)))
    shard.db.use_slot_record(SlotRecord(dropping=frozenset(range(16384))))
    assert shard("SCAN 0") == [b"0", []]
    assert lines_of(lambda: shard("SCAN 0")) < 500
