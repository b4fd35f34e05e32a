"""Eviction: the keys that each policy selects, and the tracking of key usage."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

import pytest

from respkv.commands.keys.keys import evict_keys
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.orphans import Orphans, remove_orphans
from respkv.keyspace.db import Db
from respkv.keyspace.system import LAYOUT, PAGES_BUCKET, client_key
from respkv.keyspace.usage import GENERATION_MAX, LFU_INIT, LFU_MAX, NEVER, Frequency, Recency
from respkv.keyspace.victims import EXPIRY_BYTES, KEY_BYTES, PAGE_BYTES, enough, keys_bytes, random_keys, victims
from respkv.storage.bitcask.bitcask import Bitcask
from tests.support.casks import packed_count
from tests.support.engine_data import entry
from tests.support.one_shard import OneShard, writing

RNG = random.Random(1)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Db]:
    """A shard with the keys k0 to k99, written in that order. Odd keys expire, and higher ones expire later."""
    db = Db(Bitcask(tmp_path, **LAYOUT))
    for number in range(100):
        db.now_ms = 1_000_000 + number * 10_000
        with writing(db):
            db.set_string(b"k%d" % number, b"v", db.now_ms + 10**9 + number * 1000 if number % 2 else 0)
        db.idle.observe()
    yield db
    db.wait_for_engine().close()


def numbers(keys: list[bytes]) -> set[int]:
    return {int(key[1:]) for key in keys}


def choose(db: Db, policy: str, count: int) -> set[int]:
    """The numbers of the keys that `policy` evicts, with enough samples to cover every key."""
    found = victims(db, policy, count, 200, RNG)
    assert len(found) == len(set(found)) == count
    return numbers(found)


def test_lru_evicts_the_least_recently_written_keys(db: Db) -> None:
    assert choose(db, "allkeys-lru", 10) == set(range(10))
    assert choose(db, "volatile-lru", 5) == {1, 3, 5, 7, 9}


def test_lru_spares_recently_read_keys(db: Db) -> None:
    db.usage = Recency()
    db.usage.now_ms = db.now_ms + 1
    db.usage.note_all([b"k0", b"k1", b"k2"], bool)
    assert choose(db, "allkeys-lru", 10) == set(range(3, 13))
    assert db.idle_ms(b"k0") == 0


def test_lfu_evicts_the_least_frequently_used_keys(db: Db) -> None:
    db.usage = Frequency()
    db.usage.now_ms = db.now_ms
    for number in range(90):
        for _ in range(50):
            db.usage.note(b"k%d" % number)
    assert choose(db, "allkeys-lfu", 10) == set(range(90, 100))


def test_ttl_evicts_the_keys_that_expire_next(db: Db) -> None:
    assert choose(db, "volatile-ttl", 3) == {1, 3, 5}


def test_volatile_policies_evict_only_keys_with_an_expiry(db: Db) -> None:
    for policy in ("volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"):
        assert numbers(victims(db, policy, 1000, 5, RNG)) == set(range(1, 100, 2))


def test_random_policies_can_evict_any_candidate(db: Db) -> None:
    seen: set[int] = set()
    for _ in range(300):
        found = numbers(victims(db, "allkeys-random", 3, 5, RNG))
        assert 1 <= len(found) <= 3
        seen |= found
    assert len(seen) > 90


@pytest.mark.parametrize("databases", [(0,), (3,), (0, 1, 15)])
def test_few_keys_in_many_slots_are_found(tmp_path: Path, databases: tuple[int, ...]) -> None:
    db = Db(Bitcask(tmp_path, **LAYOUT))
    with writing(db):
        for number in range(300):
            db.database(databases[number % len(databases)]).set_string(b"%d" % number, b"")
    for count in (1, 10, 299, 300, 5000):
        found = random_keys(db, count, RNG)
        assert set(found) <= set(db.wait_for_engine())
        assert len(found) >= min(count, 300)
        assert count < 10 or {client_key(key)[0] for key in found} == set(databases)
    db.wait_for_engine().close()


def test_memory_grows_and_shrinks_with_keys_their_names_and_their_expiries(db: Db) -> None:
    names = 10 * 2 + 90 * 3
    assert keys_bytes(db, RNG) == 100 * KEY_BYTES + names + 50 * EXPIRY_BYTES
    with writing(db):
        for key in list(db.wait_for_engine()):
            if key != b"k1":
                db.delete(key)
    assert keys_bytes(db, RNG) == KEY_BYTES + 2 + EXPIRY_BYTES


@pytest.mark.slow
def test_the_parts_of_a_large_collection_count_until_they_are_removed(db: Db) -> None:
    before = keys_bytes(db, RNG)
    with writing(db):
        db.set_collection(HashValue, b"large", {b"%d" % number: b"" for number in range(300_000)})
        db.set_collection(HashValue, b"other", {b"%d" % number: b"" for number in range(3000)})
    pages = len(db.wait_for_engine().buckets[PAGES_BUCKET])
    assert keys_bytes(db, RNG) == before + 2 * (KEY_BYTES + 5) + pages * PAGE_BYTES
    with writing(db):
        assert evict_keys(db, [b"k1", b"large", b"none"]) == 2
    assert len(db.wait_for_engine().buckets[PAGES_BUCKET]) == pages
    for found in Orphans(db.wait_for_engine()).find():
        with writing(db):
            remove_orphans(db, found)
    assert len(db.wait_for_engine().buckets[PAGES_BUCKET]) < pages // 20
    assert len(list(db.collection(HashValue, b"other").fields())) == 3000  # type: ignore[union-attr]


def test_no_more_keys_are_evicted_than_needed(db: Db) -> None:
    keys = [b"k0", b"k1", b"k2"]
    assert enough(db, keys, 1) == keys[:1]
    assert enough(db, keys, KEY_BYTES + 2) == keys[:1]
    assert enough(db, keys, KEY_BYTES + 3) == keys[:2]
    assert enough(db, keys, 10**9) == keys


# --- usage tracking ---


def test_a_counter_grows_logarithmically_and_decays_by_the_minute() -> None:
    frequency = Frequency()
    assert frequency.count(b"k") == LFU_INIT
    for _ in range(10_000):
        frequency.note(b"k")
    grown = frequency.count(b"k")
    assert 20 < grown < 100
    frequency.now_ms += 10 * 60_000
    assert frequency.count(b"k") == grown - 10
    frequency.now_ms += 10**9
    assert frequency.count(b"k") == 0


def test_the_growth_and_decay_of_a_counter_are_configurable() -> None:
    frequency = Frequency()
    frequency.log_factor = 0
    for _ in range(300):
        frequency.note(b"k")
    assert frequency.count(b"k") == LFU_MAX
    frequency.decay_minutes = 7
    frequency.now_ms += 20 * 60_000
    assert frequency.count(b"k") == LFU_MAX - 2
    frequency.decay_minutes = NEVER
    frequency.now_ms += 10**12
    assert frequency.count(b"k") == LFU_MAX


@pytest.mark.slow
def test_use_is_forgotten_after_two_generations() -> None:
    keys = [b"%d" % number for number in range(3 * GENERATION_MAX)]
    recency = Recency()
    recency.now_ms = 7
    recency.note(b"old")
    recency.note_all(keys[: len(keys) // 2], bool)
    assert recency.used_ms(b"old") == 7
    recency.note_all(keys[len(keys) // 2 :], bool)
    recency.compact(1000)
    assert recency.used_ms(b"old") == 0
    assert recency.used_ms(keys[-1]) == 7


def test_a_shard_with_many_keys_remembers_most_of_the_older_uses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("respkv.keyspace.usage.GENERATION_MAX", 100)
    keys, recency = [b"key:%d" % number for number in range(5000)], Recency()
    for number, key in enumerate(keys, 1):
        recency.advance(number)
        recency.note(key)
        recency.compact(number)
    assert sum(recency.used_ms(key) == number for number, key in enumerate(keys, 1)) > 0.7 * len(keys)
    assert not any(recency.used_ms(b"other:%d" % number) for number in range(1000))
    recency.note_unseen_writes(keys)
    assert not any(map(recency.used_ms, keys))


def test_the_fast_path_does_not_record_a_key_that_it_leaves_to_the_slow_path() -> None:
    found = {b"plain": b"value", b"absent": None, b"expires": False}

    class RecordingRecency(Recency):
        noted: ClassVar[list[bytes]] = []

        def note(self, key: bytes) -> None:
            self.noted.append(key)

    get = RecordingRecency().recording_uses(lambda slot, key: found[key])
    assert [get(0, key) for key in found] == [b"value", None, False]
    assert RecordingRecency.noted == [b"plain"]


@pytest.mark.slow
@pytest.mark.parametrize("is_renewed", [False, True], ids=["SET EX", "SET and EXPIRE"])
def test_the_estimate_for_packed_keys_is_close_to_their_memory(tmp_path: Path, is_renewed: bool) -> None:
    shard, count = OneShard(tmp_path), 10_000
    engine, before = shard.engine, 0
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        for first in range(0, count, 1000):
            for is_expire in range(1 + is_renewed):
                with entry(engine) as batch:
                    for key in (b"{session}%031d" % number for number in range(first, first + 1000)):
                        batch.expire(key, 1 << 50) if is_expire else batch.put(key, b"v", expire_ms=1 << 50)
        del batch
        size_bytes = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert packed_count(engine) == count
    assert size_bytes <= keys_bytes(shard.db, RNG) <= min(1.6 * size_bytes, 110 * count)
    assert len(enough(shard.db, list(engine), keys_bytes(shard.db, RNG) // 10)) == count // 10
    engine.close()
