"""All engines hold equal data after the same entries, and after converting a directory or a snapshot."""

from __future__ import annotations

import random
import sys
from collections import Counter
from contextlib import suppress
from itertools import count, permutations
from pathlib import Path
from typing import Any

import pytest

from respkv.storage.batch import Batch
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.conversion import convert, open_snapshot
from respkv.storage.delta import flagged
from respkv.storage.engine import Engine
from respkv.storage.errors import EngineUnavailable, Locked, StorageError, WrongEngine
from respkv.storage.opening import ENGINES, check_directory, engine_of, last_index, open_engine
from respkv.storage.record import CLEAR_FIELD, STRING, TOMBSTONE_FIELD, Record
from tests.support.engine_data import ALL, HASH, LARGE, LAYOUT, all_due, copy_snapshot, entry, frozen_contents
from tests.support.engine_data import put_every_kind as fill
from tests.support.fault_disk import FaultDisk

OPTIONS: Any = LAYOUT | {"segment_bytes": 1 << 17, "cache_bytes": 1 << 16}
each_direction = pytest.mark.parametrize(("source", "target"), list(permutations(ENGINES, 2)))


def observed(engine: Engine) -> Any:
    """Everything that must be equal in all engines."""
    engine.cache.clear()  # `find` returns a cached string in place of its `Measure`
    keys = {
        key: (
            engine.get(key),
            engine.find(key),
            engine.get_plain(bucket, key, lambda: 0),
            engine.base(key, bucket),
            engine.versions(key, bucket),
            engine.deltas_of(key),
            engine.sizes_of_deltas(key),
            engine.measure(key, bucket),
            engine.is_short(key),
            engine.fingerprint(key),
            engine.stored_bytes(key),
        )
        for bucket in ALL
        for key in engine.keys_in(bucket)
    }
    counts = list(map(engine.bucket_size, ALL)), engine.expiring_count, engine.measure_data()
    expiries = sorted(engine.expiring(ALL)), all_due(engine, 500)
    position = engine.applied, engine.applied_term, engine.clock_ms
    return keys, counts, expiries, position, frozen_contents(engine.freeze(ALL))


def write_randomly(engine: Engine, batch: Batch, key: bytes, rng: random.Random) -> None:
    stored = None if batch.cleared else engine.type_of(key)
    choice, expire_ms = rng.random(), rng.choice((0, rng.randrange(1, 1000)))
    value = rng.randbytes(rng.choice((0, 10, 1500, 4071, 4072, 30_000)))
    if not stored or choice < 0.15:
        batch.put(key, value, rng.choice((STRING, HASH)), expire_ms)
    elif choice < 0.25:
        batch.delete(key)
    elif choice < 0.45:
        batch.expire(key, expire_ms)
    elif stored == HASH:
        batch.put_record(key, Record(HASH, flagged(expire_ms, joined=choice > 0.9), value))
    elif engine.measure(key, engine.bucket_of(key)):
        patch = batch.patch(key)
        patch.write(rng.randrange(patch.length + 50), value[:40] or b"x")


def test_a_random_workload_is_equal_in_both_engines_and_after_a_round_trip(tmp_path: Path) -> None:
    rng, kinds = random.Random(1), Counter[object]()
    keys = [b"%d:%d" % (bucket, number) for bucket in ALL for number in range(4)]
    with (
        open_engine(tmp_path / "bitcask", "bitcask", **OPTIONS) as leader,
        open_engine(tmp_path / "rocksdb", "rocksdb", **OPTIONS) as follower,
    ):
        for index in range(1, 501):
            batch = Batch(leader)
            if index in (100, 200, 300):
                batch.clear((b"", b"0", b"4")[index // 100 - 1])
            for key in rng.sample(keys, 3):
                write_randomly(leader, batch, key, rng)
            if index == 400:
                batch.put(b"8large", LARGE * 150)
            elif index > 400:  # enough deltas to be joined
                batch.patch(b"8large").write(rng.randrange(10**6), b"patch")
            columns = batch.columns()
            kinds.update(f if f <= CLEAR_FIELD else f >= 0 or f"delta {~f >> 61}" for f in columns.fields)
            for engine in (leader, follower):
                engine.append(index, 2, index, columns, batch.changes)
            if index % 50 == 0:
                assert observed(follower) == observed(leader)
        expected = observed(leader)
    assert set(kinds) == {CLEAR_FIELD, TOMBSTONE_FIELD, True, "delta 0", "delta 1", "delta 2"}
    for name, engine_name in (("bitcask", "rocksdb"), ("bitcask", "bitcask"), ("rocksdb", "bitcask")):
        assert check_directory(tmp_path / name, **LAYOUT) == []
        assert convert(tmp_path / name, engine_name, **OPTIONS)
        with open_engine(tmp_path / name, engine_name, **OPTIONS) as engine:
            assert observed(engine) == expected


@each_direction
def test_a_conversion_of_more_batches_than_entries_reports_progress(tmp_path: Path, source: str, target: str) -> None:
    with open_engine(tmp_path, source, **OPTIONS) as engine:
        with entry(engine) as batch:
            for number in range(1000):
                batch.put(b"1:%d" % number, LARGE[:300])
        expected = observed(engine)
        with pytest.raises(Locked):
            convert(tmp_path, target, **OPTIONS)
    (tmp_path / "owner").write_text("kept")
    reports: list[tuple[int, int]] = []
    assert convert(tmp_path, target, lambda *report: reports.append(report), **OPTIONS)
    assert (reports[0], reports[-1], len(reports) > 2) == ((0, 1000), (1000, 1000), True)
    assert not convert(tmp_path, target, **OPTIONS)
    assert (check_directory(tmp_path, **LAYOUT), last_index(tmp_path)) == ([], 1)
    with open_engine(tmp_path, target, **OPTIONS) as engine:
        assert (observed(engine), (tmp_path / "owner").read_text()) == (expected, "kept")


class Interrupted(BaseException):
    pass


@each_direction
def test_an_interrupted_conversion_loses_nothing(tmp_path: Path, source: str, target: str) -> None:
    outcomes = set()
    for renames in count():
        path, disk = tmp_path / str(renames), FaultDisk()
        fault = disk.fail("rename", Interrupted, skip=renames)
        with open_engine(path, source, **OPTIONS) as engine:
            fill(engine)
            expected = observed(engine)
        with suppress(Interrupted):
            convert(path, target, **OPTIONS, disk=disk)
        if not fault.hits:
            break
        outcomes.add(engine_of(path))
        with open_engine(path, **OPTIONS) as engine:
            assert observed(engine) == expected
        assert not {"converting", "installed", "moving"} & {each.name for each in path.iterdir()}
    assert outcomes == {source, target}


@each_direction
def test_a_snapshot_is_installed_by_the_other_engine(tmp_path: Path, source: str, target: str) -> None:
    with open_engine(tmp_path / "leader", source, **OPTIONS) as engine:
        fill(engine)
    with open_engine(tmp_path / "leader", source, **OPTIONS) as engine:
        fill(engine)  # unsynced
        expected = observed(engine)
        with engine.snapshot() as snapshot:
            copy_snapshot(snapshot, tmp_path / "incoming")
    with open_engine(tmp_path / "follower", target, **OPTIONS) as engine:
        fill(engine)
        view = engine.freeze(ALL)
    pauses: list[None] = []
    with open_snapshot(tmp_path / "incoming", target, **OPTIONS, pause=lambda: pauses.append(None)) as engine:
        engine.move_to(tmp_path / "follower")
        assert b"2large" in frozen_contents(view)  # releases the replaced data, which must not harm the new data
    with open_engine(tmp_path / "follower", target, **OPTIONS) as engine:
        assert (observed(engine), bool(pauses)) == (expected, True)


@each_direction
def test_a_directory_remembers_its_engine(tmp_path: Path, source: str, target: str) -> None:
    with pytest.raises(StorageError, match="no data"):
        convert(tmp_path, target, **OPTIONS)
    open_engine(tmp_path, source, **OPTIONS).close()
    with pytest.raises(WrongEngine, match=f"--engine {source}.*respkv convert"):
        open_engine(tmp_path, target, **OPTIONS)
    open_engine(tmp_path, **OPTIONS).close()
    assert engine_of(tmp_path) == source


def test_a_missing_library_or_an_unknown_engine_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_engine(tmp_path, "rocksdb", **OPTIONS).close()
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with pytest.raises(EngineUnavailable, match=r"pip install 'respkv\[rocksdb\]'"):
        open_engine(tmp_path, **OPTIONS)
    with pytest.raises(WrongEngine):
        Bitcask(tmp_path)
    with pytest.raises(ValueError, match="bitcask or rocksdb"):
        open_engine(tmp_path, "leveldb", **OPTIONS)
