"""The memory and the reads of a command follow its reply and its change, not the size of the collection."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from respkv.commands.core.table import resolve
from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.streams import StreamValue
from respkv.replies.reply import PairMap, RespError
from tests.support.one_shard import NOW_MS, OneShard
from tests.support.seeds import seeds

COUNT, ITEM_BYTES, LIMIT_BYTES = 1500, 2000, 100_000


def item(number: int) -> bytes:
    return (b"%d" % number).zfill(ITEM_BYTES)


def run(shard: OneShard, line: str) -> Any:
    """Runs a command without opening a write transaction for it."""
    args = line.encode().split()
    try:
        reply = resolve(args).fn(shard.db, args, shard.context)
    except RespError as error:
        return error.text
    return reply.pairs if isinstance(reply, PairMap) else reply


def store(shard: OneShard, line: str) -> None:
    """Stores the large collections that a command names, and leaves none of their pages in memory."""
    numbers = range(1, COUNT + 1)
    contents = {
        "list": (ListValue, (item(at) if at % 6 else b"0" for at in numbers)),
        "hash": (HashValue, ((b"%d" % at, item(at)) for at in numbers)),
        "set": (SetValue, map(item, numbers)),
        "twin": (SetValue, map(item, numbers)),
        "zset": (SortedSetValue, ((item(at), at) for at in numbers)),
    }
    with shard.batch():
        for key in contents.keys() & line.split():
            shard.db.set_collection(contents[key][0], key.encode(), contents[key][1])
        if "stream" in line:
            stream = shard.db.changing(StreamValue, b"stream")
            for at in numbers:
                stream.add(at.to_bytes(16), [b"field", item(at)])
    shard.db.pages.clear()


@contextmanager
def in_little_memory(shard: OneShard) -> Iterator[None]:
    shard.db.pages.limit(LIMIT_BYTES)
    shard.db.pages.free(1 << 30)
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < COUNT * ITEM_BYTES / 3
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "LREM list 1 none", "LREM list -1 none", "LREM list 0 0", "LPOS list none", "LINSERT list BEFORE none new",
        "HKEYS hash", "HRANDFIELD hash 500", "HSCAN hash 0 COUNT 9999 NOVALUES", "SSCAN set 0 COUNT 9999 MATCH none",
        "HDEL hash " + " ".join(map(str, range(0, COUNT, 5))), "SINTERCARD 2 set twin", "SDIFF set twin",
        "ZDIFF 2 zset set", "SORT list ALPHA LIMIT 0 3", "SORT set BY nosort LIMIT 0 3",
        "XDEL stream " + " ".join(f"0-{at}" for at in range(1, COUNT, 5)),
    ],
    ids=lambda line: line[:20],
)  # fmt: skip
def test_a_write_transaction_holds_few_of_the_pages_that_it_visits(shard: OneShard, line: str) -> None:
    """A slow read is repeated in a write transaction too."""
    store(shard, line)
    with in_little_memory(shard):
        shard.db.begin()
        assert not isinstance(run(shard, line), str)
        shard.db.end()


@pytest.mark.parametrize("line", ["LPOS list none", "ZINTERCARD 2 set twin"])
def test_a_read_holds_few_of_the_pages_that_it_visits(shard: OneShard, line: str) -> None:
    store(shard, line)
    with in_little_memory(shard):
        assert run(shard, line) in (None, COUNT)


def test_a_write_transaction_holds_few_of_the_small_collections_that_it_reads(shard: OneShard) -> None:
    with shard.batch():
        for key in range(COUNT // 5):
            shard.db.set_collection(ListValue, b"%d" % key, [item(key)] * 5)
    shard.db.pages.clear()
    with in_little_memory(shard), shard.batch():
        assert sum(run(shard, f"LLEN {key}") for key in range(COUNT // 5)) == COUNT


def test_outdated_pages_are_freed_without_a_background_task(shard: OneShard) -> None:
    """Each write to a collection outdates the pages that a follower has cached for its readers."""
    store(shard, "list")
    with in_little_memory(shard):
        for _ in range(200):
            shard("LINDEX list 0")
            shard.db.pages.drop(b"list")


def test_eviction_keeps_up_with_large_writes(shard: OneShard) -> None:
    shard.db.pages.limit(LIMIT_BYTES)
    for key in range(3):
        shard([b"RPUSH", b"%d" % key, *map(item, range(COUNT))])
    with shard.batch():
        assert shard.db.pages.used_bytes <= LIMIT_BYTES


@pytest.mark.parametrize(
    ("line", "length"),
    [
        ("XTRIM stream MAXLEN 10", 10), ("XTRIM stream MAXLEN 0", 0), ("XTRIM stream MINID ~ 0-1450", 100),
        ("XADD stream MAXLEN 10 * a b", 10), ("XTRIM stream MAXLEN 10 DELREF", 10), ("XTRIM stream MAXLEN 0 ACKED", 3),
        ("LTRIM list 700 800", 101), ("ZREMRANGEBYSCORE zset 3 1495", 7),
    ],
)  # fmt: skip
def test_a_trim_does_not_read_what_it_drops(shard: OneShard, line: str, length: int) -> None:
    store(shard, line)
    key = line.split()[1]
    if key == "stream":
        shard("XGROUP CREATE stream g $")
        shard("XCLAIM stream g worker 0 0-1 0-700 0-701 FORCE")
    shard(f"EXPIRE {key} 100")
    with patch.object(shard.engine, "versions", wraps=shard.engine.versions) as reads:
        shard(line)
    assert reads.call_count < 12
    shard.db.pages.clear()
    assert (len(shard.db.any_collection(key.encode())), shard(f"TTL {key}")) == (length, 100)
    assert key != "stream" or shard("XPENDING stream g")[0] == (0 if "DELREF" in line else 3)


def test_destroying_a_group_does_not_read_its_pending_entries(tmp_path: Path) -> None:
    shard = OneShard(tmp_path, tunables=Tunables(page_items_max=32))
    with closing(shard.engine):
        with shard.batch():
            for line in ["XADD s * a b"] * 400 + [f"XGROUP CREATE s {group} 0" for group in "gh"]:
                run(shard, line)
        shard("XREADGROUP GROUP g worker STREAMS s >")
        shard("XREADGROUP GROUP h worker COUNT 5 STREAMS s >")
        shard.db.pages.clear()
        with patch.object(shard.engine, "versions", wraps=shard.engine.versions) as reads:
            assert shard("XGROUP DESTROY s g") == 1
        assert reads.call_count < 6
        assert shard.db.collection(StreamValue, b"s").root.tops[1].items == 1 + 1 + 5


@pytest.mark.parametrize("options", ["", "DESC", "ALPHA", "BY w* ALPHA", "BY w* ALPHA DESC", "BY nosort DESC"])
def test_sorting_in_parts_gives_a_slice_of_the_whole_order(shard: OneShard, options: str) -> None:
    numbers = " ".join(map(str, random.Random(1).sample(range(1100), 1100)))
    shard("MSET w5 a w900 a w77 b")
    for command in ("RPUSH", "SADD"):
        shard(f"{command} {command} {numbers}")
        assert shard(f"SORT {command} {options} LIMIT 2 9") == shard(f"SORT {command} {options}")[2:11]


def test_expiring_a_field_rarely_scans_its_page(shard: OneShard) -> None:
    rng, work = random.Random(1), 0
    expiries = {b"%d" % field: NOW_MS + 1 + field for field in range(500)}
    with shard.batch():
        shard.db.set_collection(HashValue, b"h", dict.fromkeys(expiries, b"v"))
        shard.db.expire_fields(b"h", expiries.items())
        value = shard.db.changing(HashValue, b"h")
        for _ in range(200):
            field = rng.choice(list(expiries)[:50])
            expiries[field] = shard.db.now_ms + rng.randrange(1, 60)
            value.expire(field, expiries[field])
            shard.db.now_ms += 1
            work += value.remove_expired(1000)[1]
            expiries = {field: at_ms for field, at_ms in expiries.items() if at_ms > shard.db.now_ms}
            assert (dict(value.expiries()), value.root.due_ms) == (expiries, min(expiries.values()))
    assert work < 200 * 100


def test_a_field_that_expires_before_all_others_causes_no_scan(shard: OneShard) -> None:
    fields = [b"", *(b"%d" % field for field in range(400))]
    with shard.batch():
        shard.db.set_collection(HashValue, b"h", dict.fromkeys(fields, b"v"))
        shard.db.expire_fields(b"h", [*((field, NOW_MS + 9) for field in fields[1:]), (b"7", NOW_MS + 1)])
        value = shard.db.changing(HashValue, b"h")
        shard.db.now_ms = NOW_MS + 1
        removed, work = value.remove_expired(1000)
        assert (removed, work < 100, value.root.due_ms) == (1, True, NOW_MS + 9)
        shard.db.now_ms = NOW_MS + 9
        assert (value.remove_expired(1000)[0], list(value.fields())) == (399, [b""])


_WRITES = (
    "RPUSH l{k} {v} {w} {v} {w}", "LINSERT l{k} AFTER {v} {w}", "LREM l{k} 0 {v}", "LMOVE l{k} l{j} LEFT RIGHT",
    "LSET l{k} {n} {v}", "HSET h{k} {n} {v} {w} {v}", "HDEL h{k} {n} {w}", "HPEXPIRE h{k} {n} FIELDS 2 {n} {w}",
    "HLEN h{k}", "SADD s{k} {v} {w}", "SMOVE s{k} s{j} {v}", "ZADD z{k} {n} {v} {j} {w}", "ZREM z{k} {v}",
    "ZREMRANGEBYRANK z{k} {n} {n}", "XADD x{k} MAXLEN 60 * {v} {w}", "XGROUP CREATE x{k} g 0",
    "XREADGROUP GROUP g c COUNT 2 STREAMS x{k} x{j} x{k} > > >", "XAUTOCLAIM x{k} g c{j} 0 0 COUNT 9 JUSTID",
)  # fmt: skip
_RARE_WRITES = (
    "RENAME l{k} l{j}", "RENAME h{k} h{j}", "RENAME x{k} x{j}", "COPY h{k} h{j} REPLACE", "LTRIM l{k} 20 -1",
    "XTRIM x{k} MAXLEN 9 DELREF", "XTRIM x{k} MAXLEN 9 ACKED", "XGROUP DESTROY x{k} g",
    "ZUNIONSTORE z{k} 3 z{k} s{j} z{k}",
)  # fmt: skip


def random_writes(rng: random.Random, count: int) -> Iterator[str]:
    for form in rng.choices(_WRITES * 10 + _RARE_WRITES, k=count):
        k, j, n, v, w = map(rng.randrange, (2, 2, 60, 150, 150))
        yield form.format(k=k, j=j, n=n, v=f"{v:0150}", w=f"{w:0150}")


def contents(shard: OneShard) -> list[Any]:
    shard.db.pages.clear()
    forms = ("LRANGE l{} 0 -1", "HGETALL h{}", "SORT s{}", "ZRANGE z{} 0 -1", "ZUNION 1 z{}", "XRANGE x{} - +")
    with shard.batch():
        return [run(shard, form.format(key)) for form in (*forms, "XPENDING x{} g - + 999") for key in range(2)]


@pytest.mark.parametrize("seed", seeds(1, 12))
def test_eviction_during_write_transactions_changes_no_result(tmp_path: Path, seed: int) -> None:
    rng, tunables = random.Random(seed), Tunables(page_items_max=(4, 8, 16)[seed % 3])
    small, large = shards = [OneShard(tmp_path / name, tunables=tunables) for name in ("small", "large")]
    with closing(small.engine), closing(large.engine):
        for _ in range(25):
            small.db.pages.limit(rng.choice((0, 20_000, 80_000)))
            small.db.begin()  # an abandoned execution must leave no trace
            for line in random_writes(rng, rng.choice((0, 0, 20))):
                run(small, line)
            small.db.discard_transaction()
            with small.batch(), large.batch():
                for line in random_writes(rng, 80):
                    assert run(small, line) == run(large, line), line
            for each in shards:
                each.db.now_ms += 10
            cache = small.db.pages
            held = [*cache._newer.values(), *cache._older.values()]
            held += [page for root in held for part in ("newer", "older") for page in getattr(root, part, {}).values()]
            assert cache.used_bytes == sum(page.counted_bytes for page in held)
        assert contents(small) == contents(large)
