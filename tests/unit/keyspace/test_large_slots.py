"""Counting, listing and evicting keys when one hash tag puts most of them into the same slot."""

from __future__ import annotations

import random
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from respkv.commands.core.context import Context
from respkv.commands.core.fanout import SCAN
from respkv.commands.keys.keys import scan
from respkv.keyspace import keys as keys_module
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.keys import SCAN_PART_KEYS
from respkv.keyspace.usage import Recency
from respkv.keyspace.victims import victims
from respkv.storage.engine import hash_of
from tests.support.one_shard import NOW_MS, OneShard

KEYS = [b"{site}:%d" % number for number in range(10_000)]
SLOT = slot_of(KEYS[0])


@pytest.fixture
def shard(shard: OneShard) -> OneShard:
    """The first key expires after one second, and the others after a day."""
    with shard.batch():
        for key in KEYS:
            shard.db.set_string(key, b"v", NOW_MS + (1000 if key == KEYS[0] else 86_400_000))
    return shard


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
def test_lru_spares_the_oldest_keys_if_they_are_read(shard: OneShard, policy: str) -> None:
    shard.db.usage = usage = Recency()
    usage.now_ms = NOW_MS + 1
    usage.note_all(KEYS[:1000], bool)
    rng = random.Random(1)
    chosen = [key for _ in range(20) for key in victims(shard.db, policy, 100, 5, rng)]
    assert len(chosen) == 2000
    assert set(chosen).isdisjoint(KEYS[:1000])


def test_a_slot_is_counted_without_listing_its_keys(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard.engine, "scan", None)
    shard.db.now_ms += 1000
    assert shard.db.keys.count_in_slot(SLOT) == len(shard.db.keys) == len(KEYS) - 1
    assert shard.db.keys.by_slot() == {SLOT: len(KEYS) - 1}


def test_a_listing_can_be_suspended_within_a_slot(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    checks: list[None] = []
    monkeypatch.setattr(shard.db.suspender, "check", lambda: checks.append(None))
    monkeypatch.setattr(shard.engine, "keys_in", None)  # copies a whole slot
    with shard.batch():
        shard.db.delete(KEYS[0])
        shard.db.set_string(KEYS[1], b"overwritten")
        shard.db.set_string(b"{site}:new", b"v")
        cursor, found = shard.db.keys.scan(0, 2 * len(KEYS))
    assert (cursor, sorted(found)) == (0, sorted([*KEYS[1:], b"{site}:new"]))
    assert len(checks) >= 3


def scan_all(shard: OneShard, count: int) -> list[list[bytes]]:
    """Returns the keys of each call of a complete scan."""
    cursor, keys = shard.db.keys.scan(0, count)
    calls = [keys]
    while cursor:
        cursor, keys = shard.db.keys.scan(cursor, count)
        calls.append(keys)
    return calls


@pytest.mark.parametrize("count", [1, 3000])
def test_a_large_slot_is_scanned_in_parts(shard: OneShard, count: int) -> None:
    shard.db.now_ms += 1000
    calls = scan_all(shard, count)
    assert sorted(key for keys in calls for key in keys) == sorted(KEYS[1:])
    assert max(map(len, calls)) == max(count, SCAN_PART_KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("flushes", [False, True])
def test_the_parts_of_a_slot_include_the_changes_of_the_open_transaction(shard: OneShard, flushes: bool) -> None:
    added = [b"{site}:new:%d" % number for number in range(50)]
    with shard.batch():
        if flushes:
            shard.db.flush_all()
        for key in KEYS[:50]:
            shard.db.delete(key)
        for key in KEYS[50:100] + added:
            shard.db.set_string(key, b"changed")
        calls = scan_all(shard, 10)
    assert sorted(key for keys in calls for key in keys) == sorted(KEYS[50 : 100 if flushes else None] + added)


def test_a_scan_advances_when_many_keys_have_the_same_rank(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys_module, "hash_of", lambda key: hash_of(key) & 1 << 63)  # real collisions are too rare
    calls = scan_all(shard, 10)
    assert sorted(key for keys in calls for key in keys) == sorted(KEYS)
    assert len(list(filter(None, calls))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("database", [0, 3])
def test_cursors_inside_a_slot_are_valid_on_all_shards_and_replicas(tmp_path: Path, database: int) -> None:
    """Adjacent slots belong to different shards, and the replicas of a shard split their tables at different keys."""
    tags = {slot_of(b"%d" % number): b"{%d}" % number for number in range(100_000)}
    stable = [tags[32] + b"%d" % number for number in range(5000)]
    stable += [tags[slot] + b"%d" % number for slot in (1, 33, 35, 48, 16383) for number in range(600)]
    shard_of_slot = [slot % 2 for slot in range(16384)]
    with ExitStack() as stack:
        shards = [[OneShard(tmp_path / f"{shard}-{replica}") for replica in range(2)] for shard in range(2)]

        def write(keys: list[bytes]) -> None:
            for number, replicas in enumerate(shards):
                own = [key for key in keys if shard_of_slot[slot_of(key)] == number]
                for replica, ordered in zip(replicas, (own, own[::-1]), strict=True):
                    for start in range(0, len(own), 1000):
                        with replica.batch():
                            for key in ordered[start : start + 1000]:
                                replica.db.database(database).set_string(key, b"v")

        for replica in shards[0] + shards[1]:
            stack.enter_context(replica.engine)
        write(stable)
        cursor, found, calls = b"0", list[bytes](), 0
        while cursor != b"0" or not calls:
            args = [b"SCAN", cursor]
            parts = SCAN.split(args, slot_of, shard_of_slot, range(2))
            replies = [scan(shards[shard][calls % 2].db.database(database), part, Context()) for shard, part in parts]
            reply: Any = SCAN.merge(args, parts, replies, slot_of)
            cursor, calls = reply[0], calls + 1
            assert len(reply[1]) < 3 * SCAN_PART_KEYS
            found += reply[1]
            write([tags[32] + b"new:%d:%d" % (calls, number) for number in range(200)])
    assert sorted(key for key in found if b"new" not in key) == sorted(stable)
