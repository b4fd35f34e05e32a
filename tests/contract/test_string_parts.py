"""Commands on part of a large string are correct, and read and write in proportion to that part, on every engine."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.suspension import ReadTooSlow
from respkv.storage import delta
from respkv.storage.errors import Damaged
from respkv.storage.opening import ENGINES
from respkv.storage.overlay import StoredString
from respkv.storage.record import STRING, Record
from tests.support.engines import compact
from tests.support.one_shard import OneShard

MIB = 1 << 20
VALUE = random.Random(1).randbytes(MIB) * 4
on_bitcask = pytest.mark.parametrize("shard", ["bitcask"], indirect=True)


@pytest.fixture(params=ENGINES)
def shard(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Has the string `k`, which is 40 times as large as the read cache."""
    shard = OneShard(tmp_path, request.param, Tunables(string_deltas_max=8, delta_pieces_max=64))
    with shard.engine:
        shard([b"SET", b"k", VALUE])
        yield shard


@contextmanager
def reading_at_most(shard: Any, size_bytes: int) -> Iterator[None]:
    engine, sizes = shard.engine, []
    owner, name = (engine, "_read_cached") if engine.has_keys_in_memory else (engine._values, "_row")
    read = getattr(owner, name)

    def counted(*args: Any) -> bytes:
        sizes.append(len(data := read(*args)))
        return data

    with patch.object(owner, name, counted):
        yield
    assert sum(sizes) <= size_bytes


def scatter(shard: Any, offsets: list[int]) -> None:
    with shard.batch():
        for offset in offsets:
            shard.db.write_part(b"k", offset, b"x")


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(1, 8))])
def test_ranges_agree_with_a_model(shard: Any, seed: int) -> None:
    rng, db, model = random.Random(seed), shard.db.database(3), bytearray()

    def offset() -> int:
        return max(0, rng.choice((0, 1 << 14, 1 << 18, 1 << 19, MIB, len(model))) + rng.randint(-300, 300))

    def compare() -> None:
        start = offset()
        end = start + rng.choice((0, 1, 200, 5000, MIB))
        assert (db.string_length(b"k"), db.string_part(b"k", start, end)) == (len(model), model[start:end])

    for step in range(240):
        with shard.batch():
            if not step % 80:
                model[:] = VALUE[: (2000, 30_000, MIB)[step // 80]]
                db.set_string(b"k", bytes(model))
            for _ in range(rng.choice((0, 0, 1, 5))):
                at, data = offset(), rng.randbytes(rng.choices((1, 9, 200, 5000, 280_000), (20, 20, 20, 4, 1))[0])
                delta.write_into(model, at + len(data), [(at, data)])
                db.write_part(b"k", at, data)
                compare()
            if rng.random() < 0.2:
                db.set_expiry(b"k", db.now_ms + 1000 + step)
        if step % 80 == 40:  # moves the records below a cached overlay
            compact(shard.engine)
        compare()
        if not step % 25:
            shard.engine.cache.clear()
            assert db.string(b"k") == model


def test_commands_read_little_of_strings_that_exceed_the_cache(shard: Any) -> None:
    shard([b"SET", b"other", VALUE])
    for key in ("k", "other"):
        shard([b"APPEND", key.encode(), VALUE[:MIB]])
        shard(f"GETBIT {key} 0")
    for line in (
        "STRLEN {}", "GETBIT {} 9000000", "SETBIT {} 77 1", "SETBIT {} 77 0", "BITFIELD {} INCRBY u8 #3000000 1",
        "EXPIRE {} 100", "GETRANGE {} -20 -1", "SETRANGE {} 5 x", "APPEND {} x", "BITCOUNT {} 10 99", "BITPOS {} 1 500",
    ):  # fmt: skip
        for key in ("k", "other"):
            with reading_at_most(shard, 600_000):
                assert isinstance(shard(line.format(key)), int | bytes | list)


def test_a_repeated_read_is_cached_until_the_string_is_replaced(shard: Any) -> None:
    shard.engine.limit_caches(MIB)
    for value in (VALUE[1:MIB], VALUE[2:MIB]):
        shard([b"SET", b"k", value])
        shard("APPEND k x")
        assert shard("GETRANGE k 0 3") == value[:4]
        with reading_at_most(shard, 0):
            assert shard("GETRANGE k 4 7") == value[4:8]


@pytest.mark.slow
def test_bitcount_does_not_hold_the_whole_string(shard: Any) -> None:
    shard(f"SETBIT sparse {32 * MIB * 8} 1")
    tracemalloc.start()
    try:
        assert shard("BITCOUNT sparse") == 1
        assert tracemalloc.get_traced_memory()[1] < 24 * MIB
    finally:
        tracemalloc.stop()


def test_bitcount_of_a_range_that_takes_several_reads(shard: Any) -> None:
    shard([b"SET", b"k", b"\xff" * (4 * MIB + 9)])
    assert (shard("BITCOUNT k 3 -6 BIT"), shard("BITCOUNT k 1 -1")) == (32 * MIB + 64, 32 * MIB + 64)


def test_the_fingerprint_for_watch_reads_no_large_value(shard: Any) -> None:
    shard([b"SET", b"sparse", bytes(2000)])
    shard("SETBIT sparse 80000000 1")
    seen = set()
    with patch.object(shard.engine, "get", None):
        for line in ("EXISTS k", "EXPIRE k 100", "EXPIRE k 200", "SETRANGE k 0 x", "SETRANGE k 0 y"):
            shard(line)
            with reading_at_most(shard, 10_000):
                seen |= {shard.db.fingerprint(b"k"), shard.db.fingerprint(b"sparse")}
        with shard.batch():
            shard.db.write_part(b"k", 0, b"z")
            assert shard.db.fingerprint(b"k")
    assert len(seen) == 6


def test_scattered_writes_rewrite_a_string_in_proportion_to_its_length(shard: Any) -> None:
    rng, before = random.Random(1), shard.engine.written_bytes
    for _ in range(200):
        scatter(shard, rng.sample(range(len(VALUE)), 50))
    assert len(VALUE) < shard.engine.written_bytes - before < 1.2 * len(VALUE)


def test_a_string_is_rewritten_sooner_if_its_overlay_does_not_stay_cached(shard: Any) -> None:
    for line in ("SETBIT other 800000 1", "SETBIT other 0 1"):
        shard(line)
    for number in range(12):
        scatter(shard, list(range(number, 6000, 100)))
    assert len(shard.engine.deltas_of(b"k")) == 12
    shard.engine.cache.limit_bytes = 0
    shard("GETBIT other 0")
    scatter(shard, [1])
    assert not shard.engine.has_deltas(b"k")


def test_appended_data_is_rarely_written_again(shard: Any) -> None:
    before = shard.engine.written_bytes
    for _ in range(300):
        shard([b"APPEND", b"k", VALUE[:1000]])
    assert shard.engine.written_bytes - before < 600_000
    assert len(shard.engine.deltas_of(b"k")) < 256
    assert shard("GETRANGE k -300000 -1") == VALUE[:1000] * 300


def test_the_write_that_joins_the_deltas_overwrites_them(shard: Any) -> None:
    model = bytearray(VALUE[:300])
    for step in range(1, 31):  # each write overlaps the one before
        model[8 * step : 8 * step + 16] = piece = bytes([step]) * 16
        shard([b"SETRANGE", b"k", b"%d" % (8 * step), piece])
    assert 0 < len(shard.engine.deltas_of(b"k")) < 30
    assert shard("GET k")[:300] == model


def test_a_string_is_not_copied_for_each_write_of_the_batch_that_creates_it(shard: Any) -> None:
    with shard.batch():
        for offset in (MIB, *range(20)):
            shard.db.write_part(b"new", offset, b"x")
        assert shard.db.batch.put_bytes < 2 * MIB
    assert shard("GET new") == (b"x" * 20).ljust(MIB, b"\0") + b"x"


def test_reads_continue_an_overlay_whose_build_was_aborted_or_is_suspended(shard: Any) -> None:
    scatter(shard, list(range(0, 9000, 2)))
    for _ in range(2):
        with pytest.raises(ReadTooSlow):
            StoredString(shard.engine, b"k", Mock(side_effect=ReadTooSlow))
    shard.engine.cache.limit_bytes = 0

    def read_meanwhile() -> None:
        with suppress(ReadTooSlow):
            StoredString(shard.engine, b"k", Mock(side_effect=ReadTooSlow))

    stored = StoredString(shard.engine, b"k", check := Mock(side_effect=read_meanwhile))
    assert (check.call_count, stored.overlay.piece_count, stored.read(0, 9000)[::2]) == (1, 4500, b"x" * 4500)


def test_a_malformed_delta_is_corruption(shard: Any) -> None:
    with shard.batch():
        shard.db.batch.put_record(b"k", Record(STRING, delta.flagged(0), delta.encode(len(VALUE), [(0, b"xy")])[:-1]))
    for _ in range(2):
        with pytest.raises(Damaged):
            shard("GETBIT k 0")


@on_bitcask
@pytest.mark.parametrize("is_verified", [False, True])
@pytest.mark.parametrize(
    ("needle", "offset"), [(VALUE[70_000:70_020], 70_000), (b"appended", len(VALUE))], ids=["base", "delta"]
)
def test_a_flipped_bit_is_never_returned(shard: Any, needle: bytes, offset: int, is_verified: bool) -> None:
    shard([b"APPEND", b"k", b"appended" * 10_000])
    assert shard(f"GETRANGE k {offset} {offset}") == needle[:1]
    shard.engine.cache.clear()
    if not is_verified:
        shard.engine._running_crcs.clear()
    with shard.engine.files[0].path.open("r+b") as file:
        file.seek(file.read().index(needle))
        file.write(bytes([needle[0] ^ 1]))
    shard.engine.on_damage = Mock()
    with pytest.raises(Damaged) as caught:
        shard(f"GETRANGE k {offset} {offset}")
    assert caught.value.key == b"k"
    shard.engine.on_damage.assert_called_once()


@on_bitcask
def test_a_merged_string_is_not_verified_again(shard: Any) -> None:
    for line in ("SETRANGE k 1 x", "SETBIT dead 20000000 1", "STRLEN dead", "DEL dead"):
        shard(line)
    version, shard.engine.merge_dead_ratio = shard.engine.base_version(b"k"), 0.1
    shard.engine.end_file()
    shard.engine.merge()
    assert shard.engine.base_version(b"k") != version
    with reading_at_most(shard, 20_000):
        assert shard("GETRANGE k 0 1") == VALUE[:1] + b"x"
    assert sum(map(len, shard.engine._running_crcs.values())) == 1


@on_bitcask
def test_setbit_measures_the_string_once(shard: Any) -> None:
    bit = shard("GETBIT k 7")
    with patch.object(shard.engine, "measure", wraps=shard.engine.measure) as measure:
        assert shard(f"SETBIT k 7 {1 - bit}") == bit
    assert measure.call_count == 1


@on_bitcask
def test_updating_a_cached_string_reads_no_record(shard: Any) -> None:
    length = 12_000
    shard([b"SET", b"bits", bytes(length)])
    shard.check([("SETBIT bits 0 1", 0), ("SETBIT bits 1 1", 0), ("EXPIRE bits 9", 1), ("GETBIT bits 1", 1)])
    with reading_at_most(shard, 0):
        shard.check([("SETBIT bits 2 1", 0), (f"SETBIT bits {8 * length} 0", 0), ("STRLEN bits", length + 1)])
    shard.db.now_ms += 9000
    shard.check([("SETBIT bits 2 1", 0), ("STRLEN bits", 1)])
