"""The commands of a write transaction share a changed collection's object, but never one that is out of date."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import Observer
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import SlotRecord
from respkv.keyspace.values import BLOOM, STRING
from respkv.replies.reply import NULL_ARRAY, OrderedSet, RespError
from respkv.shard.protocol.migration import DropKeys, request_args
from respkv.shard.protocol.operations import EVICT_OP
from respkv.shard.protocol.runs import Ops
from respkv.shard.protocol.transaction import WATCH_OP
from tests.support.one_leader import Leader, leading, ops, puts, transaction, watched
from tests.support.one_shard import OneShard
from tests.support.type_samples import SAMPLES, commands

SMALL_PAGES = Tunables(page_items_max=4)
INTERRUPTIONS = [
    "DEL k",
    "UNLINK k",
    "SET k string",
    "SET k string;DEL k",
    "DEL k;SADD k a;SADD k b",
    "RENAME k other",
    "RENAME other k",
    "RENAME k other;RENAME other k",
    "COPY k other REPLACE",
    "COPY other k REPLACE",
    "MOVE k 1",
    "SWAPDB 0 1",
    "COPY other k DB 1;SWAPDB 0 1",
    "PEXPIREAT k 1",
    "PEXPIRE k 5000",
    "PEXPIRE k 5000;PERSIST k",
    "FLUSHALL",
    "MOVE other 1;FLUSHDB",
    "LPOP k 99;ZPOPMIN k 99;ZREMRANGEBYRANK k 0 -1;XTRIM k MAXLEN 0",
    "LTRIM k 1 0;ZREMRANGEBYRANK k 1 -1;SDIFFSTORE k k other;JSON.SET k $ []",
    "EVAL redis.call('DEL','k')error() 1 k",
    "EVAL redis.call('RESTORE','k',0,redis.call('DUMP','other'),'REPLACE') 2 k other",
]


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path / "leader", tunables=SMALL_PAGES) as leader:
        yield leader


@pytest.fixture
def db(shard: OneShard) -> Iterator[Db]:
    """A keyspace whose open write transaction has pushed two items onto the list `k`."""
    with shard.batch():
        assert [push(shard.db), push(shard.db)] == [1, 2]
        yield shard.db


def push(db: Db) -> int:
    return db.changing(ListValue, b"k").push([b"x"], left=False)


def texts(replies: list[Any]) -> list[Any]:
    return [reply.text if isinstance(reply, RespError) else reply for reply in replies]


@pytest.mark.parametrize("count", [1, pytest.param(6, marks=pytest.mark.campaign)], ids=["page", "tree"])
@pytest.mark.parametrize("code", sorted(SAMPLES.keys() - {STRING}))
def test_one_batch_equals_a_batch_per_command(leader: Leader, code: int, count: int) -> None:
    sample = SAMPLES[code]
    if code == BLOOM:  # cheaper, and it grows more often
        sample = sample._replace(create="BF.RESERVE {key} 0.01 2")
    adds = [ops(*commands(sample.add, "k", n)) for n in range(10, 16)]
    interruptions: list[list[Any]] = [list(map(ops, each.split(";"))) for each in INTERRUPTIONS]
    interruptions += [[puts(b"k", b"plain")], [Ops([[EVICT_OP, b"k"]])], [transaction([], "DEL k")]]

    def outcome(batches: list[list[Any]]) -> list[Any]:
        leader(*sample.filling("k", count), *sample.filling("other", count + 1))
        replies = [reply for batch in batches for reply in leader.apply(*batch)]
        leader.machine.db.pages.clear()  # only what was stored counts
        for name in ("k", "other", "k", "other"):
            found = texts(leader(*commands(sample.read, name), f"PTTL {name}", f"DEL {name}"))
            replies += [sorted(map(repr, each.items)) if isinstance(each, OrderedSet) else each for each in found]
            if name == "other":
                leader("SWAPDB 0 1")
        return texts(replies)

    for interruption in interruptions:
        runs = [*adds[:3], *interruption, *adds[3:]]
        assert outcome([runs]) == outcome([[run] for run in runs]), interruption


def test_the_object_is_reused_only_for_its_type(db: Db) -> None:
    assert db.changing(ListValue, b"k") is db.collection(ListValue, b"k")
    with pytest.raises(RespError, match="WRONGTYPE"):
        db.changing(HashValue, b"k")


def test_a_key_can_expire_during_the_transaction(db: Db) -> None:
    db.set_expiry(b"k", db.now_ms + 1)
    assert push(db) == 3
    db.now_ms += 1
    assert push(db) == 1


def test_expired_fields_are_removed_from_a_reused_hash(leader: Leader) -> None:
    leader("HSET k old 1", "HPEXPIRE k 5 FIELDS 1 old")
    leader.now_ms += 10
    assert leader("HSET k a 1", "HSET k b 1", "HGETALL k")[-1] == {b"a": b"1", b"b": b"1"}


def test_a_masked_key_is_absent_and_its_writes_are_undone(shard: OneShard) -> None:
    shard("RPUSH k stored")
    with shard.batch():
        with shard.db.masking([b"k"]):
            assert [push(shard.db) for _ in range(3)] == [1, 2, 3]
        assert push(shard.db) == 2
    assert shard("LRANGE k 0 -1") == [b"stored", b"x"]


def test_a_key_that_a_migration_drops_is_absent(leader: Leader) -> None:
    db = leader.machine.db
    db.begin()
    assert [push(db), push(db)] == [1, 2]
    db.set_slot_record(SlotRecord(dropping=frozenset([slot_of(b"k")])))
    leader.machine.migration.run(request_args(DropKeys([b"k"]))[1])
    assert db.collection(ListValue, b"k") is None


def test_a_rolled_back_batch_leaves_nothing_to_reuse(leader: Leader) -> None:
    leader("RPUSH k a")
    leader.run(ops("RPUSH k b", "RPUSH k c", "RPUSH k d"))
    assert leader("RPUSH k e", "LRANGE k 0 -1") == [2, [b"a", b"e"]]


def test_a_write_after_a_watch_in_the_same_batch_aborts_the_transaction(leader: Leader) -> None:
    replies = leader.apply(ops("RPUSH k a", "RPUSH k b"), Ops([[WATCH_OP, b"k"]]), ops("RPUSH k c"))
    assert leader.exec(watched((b"k",), replies[2]), "LLEN k") is NULL_ARRAY


def test_every_write_wakes_blocked_clients(db: Db) -> None:
    db.awaited = {b"k": None}
    push(db)
    assert b"k" in db.ready


def test_every_write_reaches_the_observer(db: Db) -> None:
    db.observer = Observer()
    push(db)
    assert b"k" in db.observer.writers


@pytest.mark.parametrize("cache_bytes", [0, 1 << 20])
def test_pushes_and_pops_pass_over_the_pages_that_their_batch_has_emptied(leader: Leader, cache_bytes: int) -> None:
    rng, model = Random(1), deque[bytes]()
    leader.machine.db.pages.limit(cache_bytes)
    for push_share in (1, 1, 0.3, 0.5, 0.1, 0.1) * 3:
        lines, expected = [], []
        for number in range(200):
            side = rng.choice("LR")
            if rng.random() < push_share:
                (model.appendleft if side == "L" else model.append)(b"%d" % number)
                lines.append(f"{side}PUSH k {number}")
                expected.append(len(model))
            else:
                lines.append(f"{side}POP k")
                expected.append((model.popleft if side == "L" else model.pop)() if model else None)
        assert leader(*lines) == expected
        leader.machine.db.pages.clear()
        assert leader("LRANGE k 0 -1") == [list(model)]


def test_single_pops_empty_a_large_sorted_set_from_both_ends(leader: Leader) -> None:
    leader(*(f"ZADD k {n} {n}" for n in range(60)))
    for start in range(0, 30, 10):
        expected = [[b"%d" % n, n] for low in range(start, start + 10) for n in (low, 59 - low)]
        assert leader(*["ZPOPMIN k", "ZPOPMAX k"] * 10, f"ZSCORE k {start}") == [*expected, None]
        leader.restart()
    assert leader("EXISTS k") == [0]
