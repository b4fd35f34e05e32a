"""HyperLogLog in Redis's format: estimates the number of distinct elements in a string of about 12 KiB.

An element's hash selects one of 16,384 registers. Each register holds the longest run of zeros, plus one, seen in the
remaining bits of its elements' hashes. The estimator is from Otmar Ertl, "New cardinality estimation algorithms for
HyperLogLog sketches", section 4 (arXiv:1702.01284).

| bytes | contents                                                                       |
| ----- | ------------------------------------------------------------------------------ |
| 0-3   | `HYLL`                                                                         |
| 4     | 0 for dense, 1 for sparse                                                      |
| 5-7   | unused                                                                         |
| 8-15  | the cached estimate, little endian; the highest bit is set if it is stale      |
| 16-   | dense: 6-bit registers, starting at the lowest bit of each byte; sparse: runs  |

| sparse run          | meaning                          |
| ------------------- | -------------------------------- |
| `00xxxxxx`          | x + 1 registers that are 0       |
| `01xxxxxx yyyyyyyy` | xy + 1 registers that are 0      |
| `1vvvvvxx`          | x + 1 registers that are v + 1   |

In this module, `registers` is a `bytes` object with one byte per register. *Packed registers* are one integer with
`width` bits for each, so that they can be compared and counted without a Python loop. The width is 6, as in the dense
encoding, or 8 where all values are sparse, because those decode to bytes.
"""

from __future__ import annotations

import re
from binascii import a2b_base64, b2a_base64
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from itertools import accumulate, chain, islice, repeat
from math import floor, inf, sqrt
from operator import add, and_, or_, sub
from struct import unpack
from typing import Final

from respkv.fileio.checksum import adler32
from respkv.keyspace.murmur import murmur64_each
from respkv.keyspace.suspension import Check

REGISTERS: Final = 1 << 14
HEADER_BYTES: Final = 16
DENSE_BYTES: Final = HEADER_BYTES + REGISTERS * 6 // 8
BYTES_MAX: Final = HEADER_BYTES + 2 * REGISTERS
"""The maximum length of a valid value: each sparse run has at most two bytes and at least one register."""
EMPTY: Final = b"HYLL\1\0\0\0" + bytes(7) + b"\x80" + b"\x7f\xff"

_SEED: Final = 0xADC83B19
_HASH_BITS: Final = 50  # the other 14 bits select the register
_ALPHA: Final = 0.721347520444481703680  # 0.5 / ln(2)
_STALE: Final = 0x80  # a flag in the last byte of the cached estimate

_LAST: Final = HEADER_BYTES - 1

_LONG_ZEROS: Final = re.compile(rb"([\x40-\x7f].)", re.DOTALL)
_RUNS: Final = [
    *(bytes(count) for count in range(1, 65)),
    *(b"" for _ in range(64)),
    *(bytes((value,)) * count for value in range(1, 33) for count in range(1, 5)),
]
"""For each one-byte sparse run, the registers that it stands for."""
_SPANS: Final = bytes(map(len, _RUNS))
_NO_SPAN_TWICE: Final = b"\x40\x40"
_SPARSE_REGISTER_MAX: Final = 32
_SHORT_ZEROS_MAX: Final = 64
_EQUAL_MAX: Final = 4
_MERGE_SCAN_RUNS: Final = 5
_LONG_MASKS: Final = bytes(0 if span else 0xFF for span in _SPANS)
_LOW_SPANS: Final = bytes(span or 1 for span in _SPANS)
_SEARCH_STEPS_BYTES: Final = (256, 64, 16)  # the sum of 256 bytes is below 65,521, the modulus of Adler-32
_MARGIN_BYTES: Final = 2 * _MERGE_SCAN_RUNS
_SEARCHED_BYTES_MIN: Final = 100  # a shorter value is decoded faster than it is searched


class Corrupted(Exception):
    """The value does not encode valid HyperLogLog registers."""


def hash_elements(elements: Sequence[bytes], check: Check = lambda: None) -> Iterator[tuple[int, int]]:
    """Hashes each element to `(register, least)`: adding the element raises that register to at least `least`."""
    for found in murmur64_each(elements, _SEED, check):
        rest = found >> 14 | 1 << _HASH_BITS
        yield found & REGISTERS - 1, (rest & -rest).bit_length()


# --- dense and sparse encodings ---


class Dense:
    """A mutable dense HyperLogLog. `changed` holds the offsets at which one or two bytes of `data` were modified."""

    def __init__(self, value: bytes) -> None:
        self.data = bytearray(value)
        self.changed: set[int] = set()

    def invalidate_estimate(self) -> None:
        if not self.data[_LAST] & _STALE:
            self.data[_LAST] |= _STALE
            self.changed.add(_LAST)

    def set_at_least(self, register: int, least: int) -> None:
        """Increases a register to `least` if it is lower."""
        data, bit = self.data, 8 * HEADER_BYTES + 6 * register
        at, shift = bit >> 3, bit & 7
        pair = data[at] | data[at + 1] << 8 if at + 1 < DENSE_BYTES else data[at]
        missing = least - (pair >> shift & 63)
        if missing > 0:
            data[at : at + 2] = (pair + (missing << shift)).to_bytes(min(2, DENSE_BYTES - at), "little")
            self.changed.add(at)
            self.invalidate_estimate()


class Sparse:
    """A mutable sparse HyperLogLog.

    `ends` holds, for each byte of `data`, the number of registers encoded up to and including it; the first byte of a
    two-byte run adds none. `changed` holds the numbers of the modified registers.

    If only one register will be updated, pass it as `only`. `ends` is then valid just for the runs around it.
    """

    def __init__(self, value: bytes, bytes_max: int, only: int | None = None) -> None:
        runs = value[HEADER_BYTES:]
        start, stop, skipped = 0, len(runs), 0
        if only is not None and stop >= _SEARCHED_BYTES_MIN:
            start, stop, skipped = _runs_around(runs, only)
        parts, long_zeros = _split_runs(runs[start:stop])
        spans = list(_NO_SPAN_TWICE.join(parts[::2]).translate(_SPANS))
        for end, count in zip(islice(accumulate(map(len, parts)), 1, None, 2), long_zeros, strict=True):
            spans[end - 1] = count
        self.ends = [-1] * (HEADER_BYTES + start - 1)
        self.ends += accumulate(spans, initial=skipped)
        self.data = bytearray(value)
        self.bytes_max = bytes_max
        self.changed: set[int] = set()

    def invalidate_estimate(self) -> None:
        self.data[_LAST] |= _STALE

    def set_at_least(self, register: int, least: int) -> bool:
        """Increases a register to `least` if it is lower. Returns False if that needs the dense encoding.

        Raises Corrupted if the encoding is invalid.
        """
        ends = self.ends
        last = bisect_right(ends, register)
        if last == len(ends):
            raise Corrupted
        first = last - 1 if ends[last - 1] == ends[last - 2] else last
        head = self.data[first]
        value = (head >> 2 & 31) + 1 if head & 0x80 else 0
        if value >= least:
            return True
        if least > _SPARSE_REGISTER_MAX:
            return False
        start, end = ends[first - 1], ends[last]
        data, new_ends = _encoded(start, ((value, register - start), (least, 1), (value, end - register - 1)))
        growth = len(data) - (last + 1 - first)
        if growth > 0 and len(self.data) + growth > self.bytes_max:
            return False
        self.data[first : last + 1] = data
        ends[first : last + 1] = new_ends
        self.changed.add(register)
        self.invalidate_estimate()
        self._join(first)
        return True

    def _join(self, at: int) -> None:
        """Merges adjacent equal runs. Like Redis, it examines only a few runs, starting with the one before offset
        `at`."""
        data, ends = self.data, self.ends
        if at > HEADER_BYTES:
            at -= 2 if ends[at - 2] == ends[at - 3] else 1
        for _ in range(_MERGE_SCAN_RUNS):
            if at + 1 >= len(data):
                return
            one = data[at]
            if one < 0x80:  # a run of zeros, in one or two bytes
                at += 1 + (one >> 6)
            elif one >> 2 == data[at + 1] >> 2 and (count := (one & 3) + (data[at + 1] & 3) + 2) <= _EQUAL_MAX:
                data[at : at + 2] = bytes((one & 0xFC | count - 1,))
                del ends[at]
            else:
                at += 1


def _runs_around(runs: bytes, register: int) -> tuple[int, int, int]:
    """Finds the sparse runs that an update of `register` may read or change, without decoding each run.

    Returns their start and stop offsets in `runs`, and the number of registers before them.
    """
    # Marks the first byte of each two-byte run. Its second byte may look like a first one.
    marks = runs.translate(_LONG_MASKS).replace(b"\xff\xff", b"\xff\0")
    size, number, firsts = len(runs), int.from_bytes(runs), int.from_bytes(marks)
    seconds = firsts >> 8
    # The byte at offset i accounts for low[i] + 256 * high[i] registers.
    low = (int.from_bytes(runs.translate(_LOW_SPANS)) & ~seconds | number & seconds).to_bytes(size)
    high = (number & firsts).to_bytes(size).translate(_LOWEST)

    def count(start: int, stop: int) -> int:  # the low half of an Adler-32 is the sum of the bytes
        return (adler32(low[start:stop], 0) & 0xFFFF) + 256 * (adler32(high[start:stop], 0) & 0xFFFF)

    at = skipped = 0
    for step in _SEARCH_STEPS_BYTES:
        while at + step < size and (end := skipped + count(at, at + step)) <= register:
            at, skipped = at + step, end
    start = max(0, at - 2)  # `at` may be inside the register's run, and a merge starts at the run before
    if start and marks[start - 1]:
        start -= 1
    return start, at + step + _MARGIN_BYTES, skipped - count(start, at)


def _split_runs(runs: bytes) -> tuple[list[bytes], list[int]]:
    """Splits the runs of a sparse value into parts, of which those at odd indexes are the two-byte runs of zeros.
    Returns the parts, and the number of registers in each of those runs."""
    parts = _LONG_ZEROS.split(runs)
    long_runs = unpack(f">{len(parts) // 2}H", b"".join(parts[1::2]))
    return parts, list(map(sub, long_runs, repeat(0x4000 - 1)))


def _encoded(start: int, runs: Iterable[tuple[int, int]]) -> tuple[bytearray, list[int]]:
    """Encodes `(value, count)` runs that begin at register `start`. Returns their bytes and their `Sparse.ends`."""
    data, ends = bytearray(), []
    for value, count in runs:
        if not count:
            continue
        if value:
            data.append(0x80 | value - 1 << 2 | count - 1)
        elif count <= _SHORT_ZEROS_MAX:
            data.append(count - 1)
        else:
            data += (0x4000 | count - 1).to_bytes(2, "big")
            ends.append(start)
        start += count
        ends.append(start)
    return data, ends


def _sparse_registers(value: bytes) -> bytes:
    """Decodes the registers of a sparse value. Raises Corrupted if the encoding is invalid."""
    parts, long_zeros = _split_runs(value[HEADER_BYTES:])
    parts[::2] = [b"".join(map(_RUNS.__getitem__, part)) for part in parts[::2]]
    if sum(map(len, parts[::2])) + sum(long_zeros) != REGISTERS:
        raise Corrupted
    parts[1::2] = map(bytes, long_zeros)
    return b"".join(parts)


def text(value: bytes) -> str:
    """The runs of a sparse value in the format of PFDEBUG DECODE."""
    words = []
    parts, long_zeros = _split_runs(value[HEADER_BYTES:])
    for at, part in enumerate(parts):
        if at % 2:
            words.append(f"Z:{long_zeros[at // 2]}")
        else:
            words += [f"v:{run[0]},{len(run)}" if run[0] else f"z:{len(run)}" for run in map(_RUNS.__getitem__, part)]
    return " ".join(words)


def is_dense(value: bytes) -> bool:
    return value[4] == 0


def updated(value: bytes, updates: Iterable[tuple[int, int]], sparse_bytes_max: int) -> Dense | Sparse:
    """Returns the HyperLogLog `value` after each `(register, least)` update has raised that register to at least
    `least`. It is converted to dense if the sparse encoding cannot hold a register or would exceed `sparse_bytes_max`.

    Raises Corrupted if the encoding is invalid.
    """
    rest = iter(updates)
    first = list(islice(rest, 2))
    only = first[0][0] if len(first) == 1 else None
    found = Dense(value) if is_dense(value) else Sparse(value, sparse_bytes_max, only)
    for register, least in chain(first, rest):
        if found.set_at_least(register, least) is False:
            found = Dense(dense(bytes(found.data)))
            found.set_at_least(register, least)
    return found


# --- registers ---


_LOWEST: Final = bytes(byte & 63 for byte in range(256))
_IS_SET: Final = bytes(map(bool, range(256)))
# Base64 converts between 6-bit fields and bytes. It begins at the highest bit, and so with the last register.
_BASE64: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
_TO_BASE64: Final = bytes.maketrans(bytes(range(64)), _BASE64)
_FROM_BASE64: Final = bytes.maketrans(_BASE64, bytes(range(64)))


def _packed(registers: bytes) -> int:
    return int.from_bytes(a2b_base64(registers.translate(_TO_BASE64)[::-1]))


def _packed_of(value: bytes) -> int:
    return int.from_bytes(value[HEADER_BYTES:], "little") if is_dense(value) else _packed(_sparse_registers(value))


def _dense_value(header: bytes, packed: int) -> bytes:
    return b"%b\0%b%b" % (header[:4], header[5:HEADER_BYTES], packed.to_bytes(DENSE_BYTES - HEADER_BYTES, "little"))


def registers_of(value: bytes) -> bytes:
    """Decodes a dense or sparse value to one byte per register. Raises Corrupted if the encoding is invalid."""
    if not is_dense(value):
        return _sparse_registers(value)
    return b2a_base64(value[:_LAST:-1], newline=False).translate(_FROM_BASE64)[::-1]


def dense(value: bytes) -> bytes:
    """Converts a value to the dense encoding. Raises Corrupted if the encoding is invalid."""
    return value if is_dense(value) else _dense_value(value, _packed_of(value))


def pack(header: bytes, registers: bytes) -> bytes:
    """Encodes `registers` as a dense value, keeping the other fields of `header`."""
    return _dense_value(header, _packed(registers))


class _Packing:
    """The operations on packed registers of one width."""

    def __init__(self, width: int) -> None:
        low_bits = ((1 << width * REGISTERS) - 1) // ((1 << width) - 1)  # the lowest bit of each register
        self._high_bits = low_bits << 5
        self._other_bits = self._high_bits - low_bits
        # The registers form `width` parts, and each part is moved one bit further up than the one before.
        part_bits = width * -(-REGISTERS // width)
        self._part_shifts = [number * (part_bits - 1) for number in range(width)]
        self._all = (1 << part_bits) - 1
        self._part_masks = [(low_bits & self._all) << bit for bit in range(5 + width)]

    def maximum(self, one: int, other: int) -> int:
        """The maximum of each pair of registers."""
        different = one ^ other
        # A register's high bit survives the subtraction where the other bits of `one` are at least those of `other`.
        compared = (one | self._high_bits) - (other & self._other_bits)
        wins = (compared ^ different & (compared ^ one)) & self._high_bits  # the high bits decide where they differ
        return other ^ different & (wins | wins - (wins >> 5))

    def histogram(self, packed: int) -> list[int]:
        """Counts the registers of each value, by dividing them into groups by one of their bits after another."""
        groups = {0: self._all}  # by the value of the bits so far, a mask of the registers
        parts = [packed >> shift for shift in self._part_shifts]
        for bit in reversed(range(6)):
            # The order does not matter, so the parts are interleaved to one bit per register, which keeps masks short.
            if not (are_set := reduce(or_, map(and_, parts, self._part_masks[bit:])) >> bit):
                continue
            for value, group in list(groups.items()):
                if higher := group & are_set:
                    groups[value], groups[value | 1 << bit] = group ^ higher, higher
        counts = [groups[value].bit_count() if value in groups else 0 for value in range(1, 64)]
        return [REGISTERS - sum(counts), *counts]


_SIX_BITS: Final = _Packing(6)
_EIGHT_BITS: Final = _Packing(8)


def _packed_union(values: Sequence[bytes]) -> int:
    return reduce(_SIX_BITS.maximum, map(_packed_of, values))


def _sparse_union(values: Sequence[bytes]) -> bytes:
    """The registers of the union of sparse values."""
    if len(values) == 1:
        return _sparse_registers(values[0])
    numbers = (int.from_bytes(_sparse_registers(value)) for value in values)
    return reduce(_EIGHT_BITS.maximum, numbers).to_bytes(REGISTERS)


def merged(value: bytes, others: Sequence[bytes], sparse_bytes_max: int) -> Dense | Sparse:
    """The union of `value` and `others`, as PFMERGE stores it. Raises Corrupted if the encoding is invalid."""
    values = [value, *others]
    if any(map(is_dense, values)):
        found: Dense | Sparse = Dense(_dense_value(value, _packed_union(values)))
    else:
        registers = _sparse_union(values)
        gaps = registers.translate(_IS_SET).split(b"\1")[:-1]
        numbers = map(add, accumulate(map(len, gaps)), range(REGISTERS))
        found = updated(value, ((number, registers[number]) for number in numbers), sparse_bytes_max)
    found.invalidate_estimate()
    return found


# --- estimates ---


def _sigma(x: float) -> float:
    if x == 1.0:
        return inf
    y, z, before = 1.0, x, -1.0
    while z != before:
        x *= x
        before = z
        z += x * y
        y += y
    return z


def _tau(x: float) -> float:
    if x in (0.0, 1.0):
        return 0.0
    y, z, before = 1.0, 1 - x, -1.0
    while z != before:
        x = sqrt(x)
        before = z
        y *= 0.5
        z -= (1 - x) ** 2 * y
    return z / 3


def estimate(values: Sequence[bytes]) -> int:
    """Estimates the number of distinct elements in the union of `values`. Raises Corrupted if one is invalid."""
    if any(map(is_dense, values)):
        counts = _SIX_BITS.histogram(_packed_union(values))
    else:  # most registers are 0, and the histogram does not need those
        counts = _EIGHT_BITS.histogram(int.from_bytes(_sparse_union(values).translate(None, b"\0")))
    del counts[_HASH_BITS + 2 :]
    z = REGISTERS * _tau((REGISTERS - counts[-1]) / REGISTERS)
    for count in counts[-2:0:-1]:
        z = (z + count) * 0.5
    z += REGISTERS * _sigma(counts[0] / REGISTERS)
    if not z:
        raise Corrupted
    return floor(_ALPHA * REGISTERS * REGISTERS / z + 0.5)


def cached_estimate(value: bytes) -> int | None:
    """The estimate cached in the header; None if it is stale."""
    return None if value[_LAST] & _STALE else int.from_bytes(value[8:HEADER_BYTES], "little")
