"""The keyspace on an engine that keeps its keys on disk: memory is bounded, and any lookup can hit corruption."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from respkv.admin.transfer.dumping import live_keys
from respkv.constants.tunables import Tunables
from respkv.control.verification.leader import next_range
from respkv.keyspace.collections.orphans import Orphans, remove_orphans
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.system import PAGES_BUCKET, script_key
from respkv.keyspace.victims import keys_bytes
from respkv.shard.state.machine import Machine
from respkv.storage.errors import Damaged
from tests.support.clock import stopped_clock
from tests.support.engines import compact
from tests.support.one_shard import NOW_MS, OneShard


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[OneShard]:
    shard = OneShard(tmp_path, "rocksdb", Tunables(page_items_max=4, orphan_scan_collections_max=3))
    yield shard
    shard.engine.close()


def peak_bytes(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def add_large_sets(shard: OneShard, count: int) -> None:
    with shard.batch():
        shard.db.set_string(b"other", b"")
        for number in range(count):
            shard.db.set_collection(SetValue, b"set%d" % number, b"a b c d e f g h i j".split())
    assert shard.engine.bucket_size(PAGES_BUCKET) > 2 * count


def test_an_export_does_not_list_all_keys_first(shard: OneShard) -> None:
    keys = [b"%01000d" % number for number in range(4000)]
    with shard.batch():
        shard.db.set_strings(keys, [b"v"] * len(keys))
    assert peak_bytes(lambda: next(live_keys(shard.db, NOW_MS))) < 1_000_000
    assert sorted(key.name for key in live_keys(shard.db, NOW_MS)) == keys


def test_randomkey_finds_each_of_the_few_keys_that_have_not_expired(
    shard: OneShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("respkv.keyspace.keys._RANDOM_TRIES_MAX", 0)  # as when all random picks fail
    shard("MSET a 1 {b}1 1 {b}2 1")
    shard("SET expired 1 PX 1")
    shard.db.now_ms += 10
    rng = random.Random(1)
    found = Counter(shard.db.keys.random(rng) for _ in range(150))
    assert found.keys() == {b"a", b"{b}1", b"{b}2"}
    assert min(found.values()) > 30


def test_the_orphan_search_remembers_no_collections(shard: OneShard) -> None:
    add_large_sets(shard, 60)
    parts = shard.engine.bucket_size(PAGES_BUCKET)
    search = shard.db.track_drops()
    assert not any(search.find())
    assert search._roots == search._numbers == search._suspects == {}
    shard("DEL " + " ".join(f"set{number}" for number in range(40)))
    for keys in filter(None, Orphans(shard.engine).find()):
        with shard.batch():
            remove_orphans(shard.db, keys)
    assert shard.engine.bucket_size(PAGES_BUCKET) == parts // 3
    assert all(shard(f"SMISMEMBER set{number} a e j") == [1, 1, 1] for number in range(40, 60))


def test_a_costly_scan_postpones_the_next(shard: OneShard) -> None:
    add_large_sets(shard, 700)
    drops = shard.db.track_drops()
    assert not any(drops.find())
    shard("MOVE other 1")
    shard("FLUSHDB")
    assert list(drops.find()) == []
    assert any(any(drops.find()) for _ in range(10))


def test_timers_and_statistics_survive_corrupt_keys(shard: OneShard) -> None:
    """A node treats an exception from its timers as fatal, and must still be able to report its state."""
    engine, reported = shard.engine, []
    with shard.batch():
        shard.db.written.put(script_key(b"0" * 40), b"return 1")
    for number in range(50):
        shard(f"SET key{number} value PX 1000")
    machine = Machine(engine, lambda: NOW_MS + 2000, stopped_clock())
    machine.update_read_time()
    compact(engine)
    for file in engine.path.rglob("*.sst"):
        with suppress(FileNotFoundError), file.open("r+b") as opened:  # RocksDB deletes old files in the background
            opened.write(bytes(file.stat().st_size))
    engine.on_damage = reported.append
    with pytest.raises(Damaged):
        deque(engine.verify(), maxlen=0)  # empties the block cache
    reported.clear()

    assert machine.due(10) == []
    assert reported
    assert not engine.is_short(b"key1")
    assert machine.db.keys.estimate_count() == 50
    assert machine.db.keys.expiry_figures() == (50, 0)
    assert machine.scripts.counts() == (0, 0, 0)
    assert keys_bytes(machine.db, random.Random(1)) == engine.index_bytes()
    assert next_range(engine, 0) == range(engine.bucket_count)
    with pytest.raises(Damaged):
        machine.read([b"KEYS", b"*"])
