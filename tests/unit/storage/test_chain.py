"""Values with deltas survive merges, restarts and truncation, and their corruption is detected."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from random import Random
from struct import pack

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.storage import batch, record
from respkv.storage import delta as delta_format
from respkv.storage.batch import Patch
from respkv.storage.bitcask import chain, live
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.check import check
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, locate, offset_of
from respkv.storage.columns import LARGE_BYTES, SIZE_MASK
from respkv.storage.delta import EXPIRY_MAX
from respkv.storage.errors import Damaged
from respkv.storage.record import Record
from tests.support.casks import CLEAR_RECORD, abandon, contents, each_merge_strategy
from tests.support.fault_disk import FaultDisk

KEY = b"key"
LARGE = bytes(range(256)) * 40  # large enough for deltas
GROUPS = [range(2), range(2, 4)]
OPEN = {"buckets": 4, "groups": GROUPS, "disk": FaultDisk(), "segment_bytes": 1 << 17}


def with_tunables(**tunables: int) -> pytest.MarkDecorator:
    """Opens the `cask` fixture with these tunables."""
    return pytest.mark.parametrize("cask", [Tunables(**tunables)], indirect=True, ids=["tuned"])


@pytest.fixture
def cask(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Bitcask]:
    with Bitcask(tmp_path, **OPEN, tunables=getattr(request, "param", DEFAULT_TUNABLES)) as cask:
        yield cask


def change(cask: Bitcask, key: bytes, *pieces: delta_format.Piece, expire_ms: int | None = None) -> None:
    """Commits one patch, which keeps the expiry if none is given."""
    changes = cask.batch()
    patch = changes.patch(key)
    for offset, data in pieces:
        patch.write(offset, data)
    if expire_ms is not None:
        patch.expire_ms = expire_ms
    cask.commit(changes, cask.applied + 1, 1, 1)


def entry_of(cask: Bitcask, key: bytes = KEY) -> int:
    return cask.buckets[cask.bucket_of(key)].get(key, 0)


def roll_over(cask: Bitcask) -> None:
    """Starts a new active file."""
    cask._roll_over(0)


def tally(cask: Bitcask) -> None:
    """Seals the finished files and counts their live bytes."""
    for file in cask.files[:-1]:
        if not file.sealed:
            for task in cask._maintenance._seal(file):
                task()
    for task in cask._maintenance._tally():
        assert task is None


def merge_only(cask: Bitcask, *positions: int) -> None:
    """Merges these files and no others."""
    tally(cask)
    for task in cask._maintenance._merge([cask.files[position] for position in positions]):
        if task is not None:
            task()


# ---------------------------------------------------------------------- bytes


def live_records(cask: Bitcask, key: bytes = KEY) -> list[bytes]:
    """Returns the encoded live records of `key`, the base first."""
    found = []
    for link in reversed(links(entry_of(cask, key))):
        file = cask._file_of(link)
        size = record.size_at(file.contents(), offset_of(link))
        found.append(file.contents()[offset_of(link) : offset_of(link) + size])
    return found


def test_the_encoding_of_a_delta(cask: Bitcask) -> None:
    cask.put(KEY, LARGE, expire_ms=5)
    change(cask, KEY, (7, b"one"), (len(LARGE) + 2, b"three"), expire_ms=9)
    change(cask, KEY, expire_ms=0)
    pieces = pack("<III", len(LARGE) + 7, 7, 3) + b"one" + pack("<II", len(LARGE) + 2, 5) + b"three"
    assert live_records(cask) == [
        record.encode(1, 5, KEY, LARGE), record.encode(1, ~9, KEY, pieces), record.encode(1, ~(1 << 62), KEY, b"")
    ]  # fmt: skip
    assert cask.get(KEY) == Record(1, 0, LARGE[:7] + b"one" + LARGE[10:] + b"\0\0three")


@with_tunables(string_deltas_max=3)
def test_the_deltas_of_a_long_chain_are_joined(cask: Bitcask) -> None:
    cask.put(KEY, LARGE)
    for number in range(4):
        change(cask, KEY, (number * 2, b"%02d" % number), expire_ms=77)
    pieces = pack("<III", len(LARGE), 0, 8) + b"00010203"
    assert live_records(cask) == [record.encode(1, 0, KEY, LARGE), record.encode(1, ~(77 | 1 << 61), KEY, pieces)]
    assert cask.get(KEY) == Record(1, 77, b"00010203" + LARGE[8:])


@pytest.mark.parametrize("expire_ms", [0, 1, EXPIRY_MAX, EXPIRY_MAX + 1, (1 << 63) - 1])
def test_every_expiry_is_kept(tmp_path: Path, expire_ms: int) -> None:
    with Bitcask(tmp_path, **OPEN) as cask:
        cask.put(KEY, LARGE, expire_ms=3)
        change(cask, KEY, expire_ms=expire_ms)
        assert (entry_of(cask) >= CHAIN_MIN) == (expire_ms <= EXPIRY_MAX)
    with Bitcask(tmp_path, **OPEN) as cask:
        assert cask.get(KEY) == Record(1, expire_ms, LARGE)
        assert cask.expires == ({KEY: expire_ms} if expire_ms else {})
        assert cask.measure(KEY, cask.bucket_of(KEY)) == (1, expire_ms, len(LARGE))
        change(cask, KEY, (0, b"x"))  # keeps the expiry
        assert cask.get(KEY) == Record(1, expire_ms, b"x" + LARGE[1:])


# ---------------------------------------------------------------------- the int in the keydir


def test_extending_a_chain_handles_plain_empty_and_joined_deltas() -> None:
    base, first, expiry, second, joined = (locate(number, 64, 100 * number) for number in range(9, 14))
    entry = chain.extended(base, first, delta_format.flagged(1))
    assert links(entry) == [first, base]
    assert chain.base_of(entry) == entry
    entry = chain.extended(entry, expiry, delta_format.flagged(2, empty=True))
    assert links(entry) == [expiry, first, base]
    assert chain.newest(entry) == expiry
    assert chain.base_of(entry) == entry
    entry = chain.extended(entry, second, delta_format.flagged(EXPIRY_MAX))
    assert links(entry) == [second, first, base]
    assert entry & SIZE_MASK == SIZE_MASK
    entry = chain.extended(entry, joined, delta_format.flagged(EXPIRY_MAX, joined=True))
    assert links(entry) == [joined, base]
    assert links(chain.relinked(entry, base, first)) == [joined, first]
    assert links(chain.relinked(entry, joined, first)) == [first, base]
    assert chain.relinked(entry, second, first) == entry
    entry = chain.extended(base, expiry, delta_format.flagged(EXPIRY_MAX, empty=True))
    assert links(entry) == [expiry, base]
    assert chain.base_of(entry) == base


@pytest.mark.parametrize("key_bytes", [4073, 4074, 4075, 9000])
def test_the_changes_of_a_value_with_a_long_key_are_kept(tmp_path: Path, key_bytes: int) -> None:
    key = b"k" * key_bytes
    with Bitcask(tmp_path, **OPEN) as cask:
        cask.put(key, LARGE)
        for number in range(5):
            change(cask, key, (number, b"%d" % number))
            change(cask, key, expire_ms=number)
        expected = Record(1, 4, b"01234" + LARGE[5:])
        assert cask.get(key) == expected
        sizes = [link & SIZE_MASK for link in links(entry_of(cask, key))]
        assert len(sizes) == 7
    with Bitcask(tmp_path, **OPEN) as cask:
        assert cask.get(key) == expected
        assert [link & SIZE_MASK for link in links(entry_of(cask, key))] == sizes


# ---------------------------------------------------------------------- pieces

pieces = st.lists(st.tuples(st.integers(0, 60), st.binary(max_size=20)), max_size=6)


@given(st.binary(max_size=40), st.lists(pieces, max_size=6), st.integers(0, 40))
def test_joined_pieces_equal_the_pieces_applied_in_order(
    base: bytes, deltas: list[list[delta_format.Piece]], cut: int
) -> None:
    string, values = bytearray(base), []
    for delta in deltas:
        length = max([len(string), *(offset + len(data) for offset, data in delta)])
        delta_format.write_into(string, length, delta)
        values.append(delta_format.encode(length, delta) if delta else b"")
    length, joined = delta_format.combine(len(base), values)
    assert b"".join(delta_format.changed([base[:cut], base[cut:]], length, joined)) == string
    assert all(offset + len(data) < after for (offset, data), (after, _) in pairwise(joined))


@pytest.mark.parametrize(
    "value",
    [
        b"\x09\0\0", pack("<I", 8), pack("<III", 9, 5, 5) + b"12345", pack("<III", 9, 5, 2) + b"1",
        pack("<III", 9, 5, 2) + b"123", pack("<III", 9, 1 << 31, 1) + b"1", pack("<IB", 9, 0),
    ],
)  # fmt: skip
def test_a_malformed_delta_is_rejected(value: bytes) -> None:
    assert delta_format.combine(9, [b"", pack("<I", 9)]) == (9, [])
    with pytest.raises(delta_format.BadDelta) as caught:
        delta_format.combine(9, [b"", value, b""])
    assert caught.value.position == 1


# ---------------------------------------------------------------------- what is written


@with_tunables(delta_pieces_max=3)
def test_a_string_is_rewritten_when_its_deltas_cost_too_much(cask: Bitcask) -> None:
    cask.put(KEY, LARGE)
    change(cask, KEY, (0, b"x" * (len(LARGE) // 2)))
    assert entry_of(cask) < CHAIN_MIN
    sizes = []
    for number in range(100):
        change(cask, KEY, (number * 9, b"%d" % number))
        sizes.append(len(links(entry_of(cask))))
    assert max(sizes) * cask.tunables.delta_cost_bytes <= len(LARGE) // 2 + cask.tunables.delta_cost_bytes
    assert sizes.count(1) > 3
    cask.put(KEY, LARGE)
    change(cask, KEY, *((number * 9, b"x") for number in range(3)))
    assert entry_of(cask) >= CHAIN_MIN
    change(cask, KEY, *((number * 9, b"x") for number in range(len(LARGE) // 512)))
    assert entry_of(cask) < CHAIN_MIN


@with_tunables(batch_rewritten_bytes_max=5 * len(LARGE) // 2)
def test_a_batch_limits_the_bytes_that_it_rewrites(cask: Bitcask) -> None:
    keys = [b"%d" % number for number in range(4)]
    for key in keys:
        cask.put(key, LARGE)
    changes = cask.batch()
    for key in keys:
        changes.patch(key).write(0, b"y" * (len(LARGE) - 1))
    cask.commit(changes, cask.applied + 1, 1, 1)
    assert [entry_of(cask, key) >= CHAIN_MIN for key in keys] == [False, False, True, True]
    assert set(contents(cask).values()) == {Record(1, 0, b"y" * (len(LARGE) - 1) + LARGE[-1:])}


def test_a_greatly_extended_string_is_read_in_chunks(cask: Bitcask) -> None:
    cask.put(KEY, LARGE)
    change(cask, KEY, (5 << 20, b"end"), (1 << 20, b"between"), expire_ms=8)
    expected = (LARGE.ljust(1 << 20, b"\0") + b"between").ljust(5 << 20, b"\0") + b"end"
    assert cask.measure(KEY, cask.bucket_of(KEY)) == (1, 8, len(expected))
    assert cask.read_long(KEY, cask.bucket_of(KEY), len(expected) + 1) is None
    reading = cask.read_long(KEY, cask.bucket_of(KEY), len(expected))
    assert reading is not None
    assert (reading.type, reading.expire_ms, reading.value_bytes) == (1, 8, len(expected))
    parts = list(reading)
    assert max(map(len, parts)) <= 1 << 20
    assert b"".join(parts) == expected
    assert cask.get(KEY) == Record(1, 8, expected)


def test_a_fingerprint_is_independent_of_deltas(cask: Bitcask) -> None:
    cask.put(KEY, LARGE)
    change(cask, KEY, (3, b"one"), expire_ms=7)
    assert entry_of(cask) >= CHAIN_MIN
    found = cask.fingerprint(KEY)
    cask.put(KEY, LARGE[:3] + b"one" + LARGE[6:], expire_ms=7)
    assert entry_of(cask) < CHAIN_MIN
    assert cask.fingerprint(KEY) == found


# ---------------------------------------------------------------------- several files


@each_merge_strategy
@pytest.mark.parametrize("positions", [(0,), (1,), (2,), (3,), (0, 1), (1, 2), (1, 2, 3), (0, 1, 2, 3)], ids=str)
def test_a_chain_over_several_files_survives_the_merge_of_any_of_them(
    tmp_path: Path, tunables: Tunables, positions: tuple[int]
) -> None:
    with Bitcask(tmp_path, **OPEN, tunables=tunables) as cask:
        cask.put(KEY, LARGE[::-1])  # dead
        cask.put(KEY, LARGE, expire_ms=3)
        roll_over(cask)
        change(cask, KEY, expire_ms=4)  # dead
        change(cask, KEY, (0, b"one"))
        change(cask, KEY, (1, b"two"))
        roll_over(cask)
        cask.put(b"other", LARGE)
        change(cask, KEY, (len(LARGE), b"three"), expire_ms=5)
        change(cask, KEY, expire_ms=6)  # dead
        roll_over(cask)
        change(cask, KEY, expire_ms=7)
        roll_over(cask)
        expected, in_use = contents(cask), len(links(entry_of(cask)))
        assert (expected[KEY], in_use) == (Record(1, 7, b"otwo" + LARGE[4:] + b"three"), 5)
        merge_only(cask, *positions)
        assert contents(cask) == expected
        assert len(cask.files) == 6 - len(positions)
        merged = cask.files[positions[0]]
        assert merged.put_bytes == merged.live_bytes == bytes_in_use(cask, merged.number)
        cask.cache.clear()
        change(cask, KEY, (0, b"O"))
        expected = contents(cask)
        assert expected[KEY] == Record(1, 7, b"Otwo" + LARGE[4:] + b"three")
        assert len(links(entry_of(cask))) == in_use
    assert check(tmp_path) == []
    with Bitcask(tmp_path, **OPEN, tunables=tunables) as cask:
        assert contents(cask) == expected
        cask.merge()
        assert contents(cask) == expected


@pytest.mark.slow
@each_merge_strategy
def test_a_merge_keeps_large_and_small_deltas_in_order(tmp_path: Path, tunables: Tunables) -> None:
    with Bitcask(tmp_path, **OPEN | {"segment_bytes": 1 << 26}, tunables=tunables) as cask:
        cask.put(KEY, LARGE)  # dead; without one, the merge never scans the keydir
        cask.put(KEY, bytes(16 * LARGE_BYTES))
        change(cask, KEY, (0, b"earlier"))
        change(cask, KEY, (0, b"L" * LARGE_BYTES))
        change(cask, KEY, (1, b"later"))
        roll_over(cask)
        assert len(links(entry_of(cask))) == 4
        expected = cask.get(KEY).value[:8]
        assert expected == b"LlaterLL"
        merge_only(cask, 0)
        cask.cache.clear()
        assert cask.get(KEY).value[:8] == expected
    assert check(tmp_path) == []
    with Bitcask(tmp_path, **OPEN, tunables=tunables) as cask:
        assert cask.get(KEY).value[:8] == expected


def bytes_in_use(cask: Bitcask, number: int) -> int:
    """Returns the size of the live records in file `number`."""
    found = [link for keys in cask.buckets for entry in keys.values() for link in links(entry) if link >> 44 == number]
    contents = cask._file_of(found[0]).contents() if found else b""
    return sum(record.size_at(contents, offset_of(link)) for link in found)


@pytest.mark.sample(16)
@pytest.mark.slow
@each_merge_strategy
@pytest.mark.parametrize("end", ["replaced", "deleted", "cleared", "group cleared", "deleted, and there again"])
@pytest.mark.parametrize("first", [0, 1, 2, 3])
@pytest.mark.parametrize("second", [0, 1, 2, 3])
def test_a_dead_chain_never_comes_back(tmp_path: Path, tunables: Tunables, end: str, first: int, second: int) -> None:
    """Any merge order is safe, although it may leave dead deltas after a different base or after none."""
    with Bitcask(tmp_path, **OPEN, tunables=tunables) as cask:
        cask.put(b"stays", b"1")
        cask.put(KEY, LARGE[::-1])
        roll_over(cask)
        cask.put(b"stays too", b"1")
        cask.put(KEY, LARGE, expire_ms=3)
        roll_over(cask)
        cask.put(b"and this", b"1")
        change(cask, KEY, (0, b"one"), expire_ms=4)
        roll_over(cask)
        changes = cask.batch()
        if end == "cleared":
            changes.clear()
        elif end == "group cleared":
            changes.clear(KEY)
        elif end == "replaced":
            changes.put(KEY, b"short")
        else:
            changes.delete(KEY)
        cask.commit(changes, cask.applied + 1, 1, 1)
        roll_over(cask)
        cask.put(b"last", b"1")
        if end == "deleted, and there again":
            cask.put(KEY, LARGE * 2)
            change(cask, KEY, (3, b"new"))
        roll_over(cask)
        expected, expires = contents(cask), dict(cask.expires)
        merge_only(cask, first)
        merge_only(cask, second)
    assert check(tmp_path, buckets=4, groups=GROUPS) == check(tmp_path) == []
    for _ in range(2):
        with Bitcask(tmp_path, **OPEN, tunables=tunables) as cask:
            assert (contents(cask), cask.expires) == (expected, expires)
            cask.merge()


@pytest.mark.slow
@each_merge_strategy
@pytest.mark.parametrize("after", ["change", "expire", "join", "replace", "delete"])
def test_a_chain_may_change_at_any_moment_of_a_merge(tmp_path: Path, tunables: Tunables, after: str) -> None:
    tunables = replace(tunables, string_deltas_max=3 if after == "join" else 64)
    finished, step = False, 0
    while not finished:
        step += 1
        path = tmp_path / str(step)
        with Bitcask(path, **OPEN, tunables=tunables) as cask:
            cask.put(KEY, LARGE)
            change(cask, KEY, (0, b"one"))
            roll_over(cask)
            change(cask, KEY, (3, b"two"))
            change(cask, KEY, expire_ms=5)
            roll_over(cask)
            cask._maintenance.expect_dead()
            work = cask.maintain()
            for _ in range(step):
                task = next(work, "finished")
                if callable(task):
                    task()
            finished = task == "finished"
            if after == "replace":
                cask.put(KEY, LARGE[::-1])
            elif after == "delete":
                cask.delete(KEY)
            else:
                change(cask, KEY, *([] if after == "expire" else [(6, b"six")]), expire_ms=9)
            expected = contents(cask)
            cask.merge()
            assert contents(cask) == expected
        assert check(path) == []
        with Bitcask(path, **OPEN, tunables=tunables) as cask:
            assert contents(cask) == expected
    assert step > 10


@pytest.mark.slow
def test_a_tally_counts_every_record_of_a_chain_in_slices(cask: Bitcask) -> None:
    cask.segment_bytes = 4 << 20
    roll_over(cask)
    keys = [b"%d" % number for number in range(150)]
    for key in keys:
        cask.put(key, LARGE)
    for number in range(60):
        value = delta_format.encode(len(LARGE), [(number, b"x")])
        deltas(cask, *((key, delta_format.flagged(0), value) for key in keys))
    roll_over(cask)
    parts = list(live.locations(cask.buckets))
    assert max(map(len, parts)) < live.SLICE_KEYS + 100 < sum(map(len, parts)) / 2
    assert sorted(link for part in parts for link in part) == sorted(
        link for key in keys for link in links(entry_of(cask, key))
    )
    cask.put(keys[0], b"")
    tally(cask)
    file = cask.files[1]
    assert file.live_bytes == bytes_in_use(cask, file.number)
    assert file.put_bytes - file.live_bytes == len(record.encode(1, 0, keys[0], LARGE)) + 60 * (22 + 13)
    assert not file.clean


def test_a_snapshot_preserves_chains(tmp_path: Path) -> None:
    with Bitcask(tmp_path / "from", **OPEN) as cask:
        cask.put(KEY, LARGE)
        roll_over(cask)
        change(cask, KEY, (0, b"one"), expire_ms=6)
        expected = contents(cask)
        with cask.snapshot() as snapshot:
            change(cask, KEY, (0, b"two"))
            cask.put(KEY, b"")
            cask.merge()
            (tmp_path / "incoming").mkdir()
            for file in snapshot.files:
                (tmp_path / "incoming" / file.name).write_bytes(os.pread(file.fd, file.length, 0))
    Bitcask.install(tmp_path / "to", tmp_path / "incoming")
    assert check(tmp_path / "to") == []
    with Bitcask(tmp_path / "to", **OPEN) as cask:
        assert contents(cask) == expected


def test_file_numbers_are_reused(tmp_path: Path) -> None:
    """A location must fit in 64 bits, or it would be mistaken for a chain."""
    random = Random(1)
    assert DEFAULT_TUNABLES.data_file_numbers_max << NUMBER_SHIFT == CHAIN_MIN
    sizes = {"segment_bytes": 30_000, "cache_bytes": 3 * 4096, "tunables": Tunables(data_file_numbers_max=8)}
    with Bitcask(tmp_path, buckets=4, disk=FaultDisk(), **sizes) as cask:
        model: dict[bytes, Record | None] = {}
        for number in range(300):
            key = b"%d" % random.randrange(3)
            if number % 3 and cask.measure(key, cask.bucket_of(key)):
                change(cask, key, (number, b"%d" % number))
            else:
                cask.put(key, random.randbytes(6000))
            model[key] = cask.get(key)
            if len(cask.files) > 3:
                cask.merge()
            assert contents(cask) == model
            assert {key: cask.measure(key, cask.bucket_of(key)) for key in model} == {
                key: (1, 0, len(one.value)) for key, one in model.items() if one
            }
        assert cask.files[-1].name.last_id > 20
        assert len(cask.numbered) == 8


# ---------------------------------------------------------------------- truncation and corruption


def log_with_chains(path: Path) -> tuple[dict[int, dict[bytes, Record | None]], dict[int, int]]:
    """Writes a log with chains. Returns the state at each index, and the file offset at which each index ends."""
    cask = Bitcask(path, **OPEN, tunables=Tunables(delta_cost_bytes=0, string_deltas_max=2))
    states, ends = {0: contents(cask)}, {0: FILE_HEAD_BYTES}
    value = bytes(range(256)) * 5
    steps = [
        lambda: cask.put(KEY, value),
        lambda: change(cask, KEY, (3, b"one")),
        lambda: change(cask, KEY, expire_ms=1000),
        lambda: change(cask, KEY, expire_ms=2000),
        lambda: change(cask, KEY, (len(value), b"two")),
        lambda: cask.put(b"other", b"1"),
        lambda: change(cask, KEY, (5, b"four"), expire_ms=0),
        lambda: cask.delete(KEY),
    ]
    for step in steps:
        step()
        states[cask.applied], ends[cask.applied] = contents(cask), cask.files[-1].length
    abandon(cask)
    return states, ends


@pytest.mark.slow
def test_a_log_with_chains_truncated_at_any_byte_recovers_its_last_complete_batch(tmp_path: Path) -> None:
    states, ends = log_with_chains(tmp_path)
    file = tmp_path / "000001.0.data"
    data = file.read_bytes()[: ends[max(ends)]]
    assert {len(state) for state in states.values()} == {0, 1, 2}
    for cut in range(len(data) + 1):
        file.write_bytes(data[:cut])
        cask = Bitcask(tmp_path, **OPEN)
        expected = max(index for index, end in ends.items() if end <= cut or index == 0)
        assert (cask.applied, contents(cask)) == (expected, states[expected])
        assert cask.expires == {key: one.expire_ms for key, one in states[expected].items() if one and one.expire_ms}
        abandon(cask)


def test_a_flipped_bit_in_any_record_of_a_chain_is_detected(tmp_path: Path) -> None:
    """Corruption of the base is also detected by `measure`."""
    cask = Bitcask(tmp_path, **OPEN)
    cask.put(KEY, LARGE)
    change(cask, KEY, (3, b"one"))
    change(cask, KEY, expire_ms=1000)
    expected = cask.get(KEY)
    in_use = zip(reversed(links(entry_of(cask))), live_records(cask), strict=True)
    places = [(offset_of(link), len(one)) for link, one in in_use]
    path, bucket = cask.files[0].path, cask.bucket_of(KEY)
    reported: list[Damaged] = []
    cask.on_damage = reported.append
    data = path.read_bytes()
    base_bytes = places[0][1]
    for offset, size in places:
        for at in [*range(30), *range(size - 10, size)]:
            if at >= size:
                continue
            with path.open("r+b") as file:
                file.seek(offset + at)
                file.write(bytes([data[offset + at] ^ 1 << at % 8]))
            cask._measured.clear()
            with pytest.raises(Damaged) as caught:
                cask.get(KEY)
            assert caught.value.offset == offset
            assert reported.pop() is caught.value
            if size == base_bytes:
                with pytest.raises(Damaged):
                    cask.measure(KEY, bucket)
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(data[offset : offset + size])
    cask._measured.clear()
    assert cask.get(KEY) == expected
    cask.close()


def deltas(cask: Bitcask, *rows: tuple[bytes, int, bytes]) -> None:
    """Appends raw deltas, given as (key, field, value)."""
    records = [record.encode(1, field, key, value) for key, field, value in rows]
    keys = [key for key, _, _ in rows]
    fields = [field for _, field, _ in rows]
    columns = batch.Columns(list(map(cask.bucket_of, keys)), keys, list(map(len, records)), b"".join(records), fields)
    cask.append(cask.applied + 1, 1, 1, columns)


def test_an_inconsistent_delta_is_corruption_and_check_reports_it(tmp_path: Path) -> None:
    with Bitcask(tmp_path, **OPEN) as cask:
        cask.put(KEY, LARGE)
        cask.put(b"good", LARGE)
        change(cask, b"good", (0, b"x"))
        deltas(cask, (b"gone", ~8, b""), (KEY, ~7, pack("<I", 5)))
        with pytest.raises(Damaged, match="inconsistent with its base") as caught:
            cask.get(KEY)
        assert (b"gone" in cask, cask.expires) == (False, {KEY: 7})
    offset = caught.value.offset
    assert check(tmp_path) == [
        (tmp_path / "000001.0.data", offset - 25, "damage", "a delta has no base record"),
        (tmp_path / "000001.0.data", offset, "damage", caught.value.reason),
    ]


def test_a_dead_delta_without_a_base_is_not_corruption(tmp_path: Path) -> None:
    with Bitcask(tmp_path, **OPEN) as cask:
        keys = [b"put", b"plain", b"deleted"]
        deltas(cask, *((key, ~5, b"") for key in keys))
        cask.put(b"put", b"1", expire_ms=3)
        cask.put(b"plain", b"1")
        deltas(cask, (b"plain", ~5, b""))
        roll_over(cask)
        cask.put(b"deleted", b"1")
        cask.delete(b"deleted")
        expected = contents(cask)
    assert check(tmp_path) == []
    with Bitcask(tmp_path, **OPEN) as cask:
        assert contents(cask) == expected == {b"put": Record(1, 3, b"1"), b"plain": Record(1, 5, b"1")}


# ---------------------------------------------------------------------- the released Batch API


def test_the_encoding_of_a_batch_is_stable(cask: Bitcask) -> None:
    cask.put(b"gone", b"1")
    changes = cask.batch()
    changes.put(b"a", b"1")
    changes.put(b"b", b"2", type=254, expire_ms=7)
    changes.delete(b"gone")
    changes.delete(b"absent")
    changes.put_long(2, b"long", [memoryview(b"12"), memoryview(b"3")])
    one_by_one = [
        record.encode(1, 0, b"a", b"1"), record.encode(254, 7, b"b", b"2"), record.encode(0, 0, b"gone", b""),
        record.encode(1, 0, b"long", b"123"),
    ]  # fmt: skip
    rows = [
        (b"a", cask.bucket_of(b"a"), 0, 23), (b"b", cask.bucket_of(b"b"), 7, 23),
        (b"gone", cask.bucket_of(b"gone"), 0, 0), (b"long", cask.bucket_of(b"long"), 0, 28),
    ]  # fmt: skip
    parts, found = changes.encode_parts()
    assert (list(map(bytes, parts)), found) == (one_by_one, rows)
    assert changes.encode() == (b"".join(one_by_one), rows)
    assert changes.columns().records == b"".join(one_by_one)
    changes.clear()
    changes.delete(b"gone")
    assert changes.encode() == (CLEAR_RECORD, [])
    changes.put(b"a", b"1")
    assert changes.encode() == (CLEAR_RECORD + one_by_one[0], rows[:1])
    assert cask.batch().encode() == (b"", [])


def test_a_patch_is_readable_before_the_commit(cask: Bitcask) -> None:
    cask.put(KEY, LARGE, expire_ms=5)
    changes = cask.batch()
    patch = changes.patch(KEY)
    assert isinstance(changes.changes[KEY], Patch)
    patch.write(1, b"one")
    assert changes.get(KEY) == Record(1, 5, LARGE[:1] + b"one" + LARGE[4:])
    patch.write(len(LARGE) + 1, b"end")
    patch.expire_ms = 6
    assert changes.get(KEY) == Record(1, 6, LARGE[:1] + b"one" + LARGE[4:] + b"\0end")
    assert (changes.expire_of(KEY), changes.has(KEY), changes.key_count()) == (6, True, 1)
    assert changes.encode()[1] == [(KEY, cask.bucket_of(KEY), 6, 21 + 3 + 26)]
    assert cask.get(KEY) == Record(1, 5, LARGE)
