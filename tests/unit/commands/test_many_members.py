"""Commands that process whole pages or columns at a time agree with a model that takes one member at a time."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace import hyperloglog
from respkv.keyspace.hyperloglog import EMPTY, REGISTERS
from respkv.replies.reply import Pairs
from respkv.resp import encoder
from respkv.resp.encoder import encode
from tests.support.one_shard import OneShard


def fill(shard: OneShard, key: bytes, scores: dict[bytes, float]) -> None:
    shard([b"SADD", b"s" + key, *scores])
    shard([b"ZADD", b"z" + key, *(word for member, score in scores.items() for word in (b"%r" % score, member))])


@pytest.fixture
def small_pages(tmp_path: Path) -> Iterator[OneShard]:
    shard = OneShard(tmp_path, tunables=Tunables(page_items_max=8))
    yield shard
    shard.engine.close()


@pytest.mark.parametrize("sizes", [(600, 600), (5, 900), (900, 40), (3, 4)])
def test_combinations_of_trees_of_any_height(small_pages: OneShard, sizes: tuple[int, int]) -> None:
    rng, shard = random.Random(1), small_pages
    one, other = ({b"m%d" % at: rng.randrange(9) / 2 for at in rng.sample(range(sum(sizes)), size)} for size in sizes)
    fill(shard, b"1", one)
    fill(shard, b"2", other)
    shared = one.keys() & other.keys()
    assert sorted(shard("SINTER s1 s2").items) == sorted(shared)
    assert sorted(shard("SDIFF s1 s2").items) == sorted(one.keys() - shared)
    assert sorted(shard("SUNION s1 s2").items) == sorted(one | other)
    assert shard("SINTERCARD 2 s1 s2") == shard("ZINTERCARD 2 z1 s2") == len(shared)
    assert shard("SINTERCARD 2 s1 s2 LIMIT 20") == min(20, len(shared))
    for name, members in ("ZINTER", shared), ("ZUNION", one | other):
        totals = sorted((one.get(member, 0) * 2 + other.get(member, 0) * 3, member) for member in members)
        assert shard(f"{name} 2 z1 z2 WEIGHTS 2 3 WITHSCORES") == Pairs((member, total) for total, member in totals)


@pytest.mark.parametrize("line", ["SINTER s1 s2", "SDIFF s1 s2", "ZINTER 2 z1 z2", "ZINTERCARD 2 z1 z2"])
def test_a_combination_does_not_descend_the_tree_for_each_member(shard: OneShard, line: str) -> None:
    fill(shard, b"1", {b"m%d" % at: 1.0 for at in range(2000)})
    fill(shard, b"2", {b"m%d" % at: 1.0 for at in range(1000, 3000)})
    before = shard.db.pages.lookups
    assert shard(line)
    assert shard.db.pages.lookups - before < 20


@pytest.mark.parametrize(("highest", "count"), [(63, REGISTERS), (9, REGISTERS), (32, 500)])
def test_the_union_and_the_histogram_of_registers(highest: int, count: int) -> None:
    rng = random.Random(1)
    updates = [[(at, rng.randint(1, highest)) for at in rng.sample(range(REGISTERS), count)] for _ in range(3)]
    values = [bytes(hyperloglog.updated(EMPTY, each, 9000).data) for each in (*updates, [(0, 7), (REGISTERS - 1, 8)])]
    expected = bytes(map(max, *map(hyperloglog.registers_of, values)))
    merged = bytes(hyperloglog.merged(EMPTY, values, 9000).data)
    assert hyperloglog.registers_of(merged) == expected
    histogram = list(map(Counter(expected).__getitem__, range(64)))
    assert hyperloglog._SIX_BITS.histogram(hyperloglog._packed_union(values)) == histogram
    assert hyperloglog._EIGHT_BITS.histogram(int.from_bytes(expected)) == histogram
    assert hyperloglog.estimate(values) == hyperloglog.estimate([merged])


@pytest.mark.parametrize("offset", [8, 511, 520, 32_775, 32_776, 99_999])
def test_bitpos_finds_a_bit_after_whole_blocks(shard: OneShard, offset: int) -> None:
    shard(f"SETBIT k {offset} 1")
    shard("BITOP NOT inverted k")
    assert shard("BITPOS k 1") == shard("BITPOS inverted 0") == offset


ROWS: list[Any] = [b"a", b"", 7, 0.1, [b"member", b"1.5", 3, [13.000001, -52.5]], [b"1-0", [b"field", b"value"]]]
ROWS += [], [b"x" * 4096], None  # these cannot be encoded by columns


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("short", [False, True])
def test_encoding_by_columns_equals_encoding_each_item(protocol: int, short: bool) -> None:
    for items in ([*[row] * count, last] for row in ROWS for last in ROWS for count in (15, 40, 501)):
        each = [encode(item, protocol, short) for item in items]
        assert encode(items, protocol, short) == b"*%d\r\n" % len(items) + b"".join(each)
        names = [b"%d" % at for at in range(len(items))]
        pairs = [encode(name, protocol) + item for name, item in zip(names, each, strict=True)]
        assert encode(dict(zip(names, items, strict=True)), protocol, short).partition(b"\n")[2] == b"".join(pairs)
        expected = b"".join(b"*2\r\n" * (protocol == 3) + pair for pair in pairs)
        assert encode(Pairs.of_columns(names, items), protocol, short).partition(b"\n")[2] == expected


def test_rows_of_one_shape_are_not_encoded_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(encoder, "_write_items")
    assert encode([ROWS[4]] * 100, 3).count(b"member") == 100
