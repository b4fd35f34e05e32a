"""Lengths and strings in Redis's RDB format.

| first byte | length                        |
| ---------- | ----------------------------- |
| `00......` | 6 bits                        |
| `01......` | 14 bits, big endian           |
| `0x80`     | the next 32 bits, big endian  |
| `0x81`     | the next 64 bits, big endian  |

Instead of a string's length, `0xC0` to `0xC2` introduce an integer of 8, 16 or 32 bits (little endian), and `0xC3` a
compressed string: compressed length, original length, LZF data. We choose the encoding as Redis does, except that
strings above `_COMPRESS_BYTES_MAX` are not compressed, so that DUMP does not block the node for long.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from itertools import chain
from mmap import mmap
from typing import Final

from respkv.keyspace.rdb.compression import compress, decompress
from respkv.keyspace.suspension import CHUNK_ITEMS, Check, in_chunks

_INTEGERS: Final = {0xC0: struct.Struct("<b"), 0xC1: struct.Struct("<h"), 0xC2: struct.Struct("<i")}
_LZF: Final = 0xC3
_INTEGER_BYTES_MAX: Final = 11
_COMPRESS_BYTES_MIN: Final = 21
_COMPRESS_BYTES_MAX: Final = 64 << 20
_GAIN_BYTES_MIN: Final = 4
_LZF_RATIO_MAX: Final = 264 // 3 + 1  # three bytes of LZF expand to at most 264
_SHORT_LENGTHS: Final = [bytes((length,)) for length in range(1 << 6)]
_ABOVE_INTEGERS: Final = b":"  # the byte after "9"
_CHECKED_BYTES: Final = 2 * CHUNK_ITEMS  # an element of a compact encoding has at least two bytes
UNLIMITED: Final = 1 << 62


def never_suspend(_size_bytes: int = 0) -> None:
    """A no-op `check` or `before_parsing` callback, for a caller that cannot yield to the event loop."""


class BadFormat(Exception):
    """The data is not valid RDB."""


class TooLarge(BadFormat):
    """The value expands to more bytes or elements than the reader allows."""


def encode_length(length: int) -> bytes:
    if length < 1 << 6:
        return _SHORT_LENGTHS[length]
    if length < 1 << 14:
        return (length | 0x4000).to_bytes(2, "big")
    if length < 1 << 32:
        return b"\x80" + length.to_bytes(4, "big")
    return b"\x81" + length.to_bytes(8, "big")


def encode_string(value: bytes) -> bytes:
    length = len(value)
    if length < _COMPRESS_BYTES_MIN:
        if length <= _INTEGER_BYTES_MAX and value < _ABOVE_INTEGERS and (integer := _encode_integer(value)):
            return integer
        return _SHORT_LENGTHS[length] + value
    if length <= _COMPRESS_BYTES_MAX and (packed := compress(value, length - _GAIN_BYTES_MIN)):
        return b"%c%b%b%b" % (_LZF, encode_length(len(packed)), encode_length(length), packed)
    return encode_length(length) + value


def encode_strings(values: Iterable[bytes]) -> list[bytes]:
    """Works like `encode_string` on each value, but spares the call for a short word."""
    return [
        _SHORT_LENGTHS[len(value)] + value
        if len(value) < _COMPRESS_BYTES_MIN and (value >= _ABOVE_INTEGERS or len(value) > _INTEGER_BYTES_MAX)
        else encode_string(value)
        for value in values
    ]


def _encode_integer(value: bytes) -> bytes | None:
    """Encodes `value` as an integer; None if it is not the canonical spelling of a 32-bit integer."""
    if not (value.isdigit() or value.removeprefix(b"-").isdigit()):  # faster than letting `int` fail
        return None
    number = int(value)
    if b"%d" % number != value:
        return None
    for code, shape in _INTEGERS.items():
        half = 1 << (shape.size * 8 - 1)
        if -half <= number < half:
            return bytes((code,)) + shape.pack(number)
    return None


class Reader:
    """Reads `data` sequentially from offset `at` up to `end`. All methods raise `BadFormat`.

    Attributes:
        version: the RDB version of the data.
        available_bytes: the remaining budget for decoded strings, so that a small compressed input cannot exhaust
            memory.
        available_items: the remaining budget for the elements of listpacks and the other compact encodings.
        check: called periodically, so that a slow command can yield to the event loop.
        before_parsing: called before each step of parsing a large document, with the size of its text.
        longest_bytes: the decoded length of the longest string that was skipped, if that is at least 64.
    """

    def __init__(
        self,
        data: bytes | mmap,
        at: int,
        end: int,
        *,
        version: int,
        available_bytes: int,
        available_items: int = UNLIMITED,
        check: Check = never_suspend,
        before_parsing: Callable[[int], None] = never_suspend,
    ) -> None:
        self.at = at
        self.version = version
        self.available_bytes = available_bytes
        self.available_items = available_items
        self.check = check
        self.before_parsing = before_parsing
        self.longest_bytes = 0
        self._unchecked_bytes = 0
        self._data = data
        self.end = end

    def take(self, count: int) -> bytes:
        start, self.at = self.at, self.at + count
        if self.at > self.end:
            raise BadFormat
        return self._data[start : self.at]

    def byte(self) -> int:
        at = self.at
        if at >= self.end:
            raise BadFormat
        self.at = at + 1
        return self._data[at]

    def since(self, start: int) -> bytes:
        """The data that has been read or skipped from offset `start` on."""
        return self._data[start : self.at]

    def items(self, per_item: int = 1) -> Iterable[int]:
        """Reads a count of items, and iterates `per_item` times for each. Calls `check` periodically."""
        times = range(per_item * self.length())
        return times if times.stop < CHUNK_ITEMS else chain.from_iterable(in_chunks(times, self.check))

    def pace(self, size_bytes: int) -> None:
        """Call it before parsing a compact encoding of this size. It calls `check` periodically.

        Small values add up to one check, because a suspended command counts as slow, and similar ones then take turns.
        """
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes >= _CHECKED_BYTES:
            self._unchecked_bytes = 0
            self.check()

    def length(self) -> int:
        length = self._length_or_code()
        if length < 0:
            raise BadFormat
        return length

    def _length_or_code(self) -> int:
        """Reads a length. For a special string encoding, returns the negated first byte instead."""
        at = self.at
        if at >= self.end:
            raise BadFormat
        first = self._data[at]
        if first < 0x40:
            self.at = at + 1
            return first
        if first < 0x80 and at + 1 < self.end:
            self.at = at + 2
            return (first & 0x3F) << 8 | self._data[at + 1]
        self.at = at + 1
        if first >= 0xC0:
            return -first
        if first not in (0x80, 0x81):
            raise BadFormat
        return int.from_bytes(self.take(8 if first & 1 else 4), "big")

    def string(self) -> bytes:
        length = self._length_or_code()
        if length >= 0:
            start = self.at  # this is `take` and `spend`, whose calls would double the cost of a short string
            self.at = end = start + length
            self.available_bytes -= length
            if end > self.end:
                raise BadFormat
            if self.available_bytes < 0:
                raise TooLarge
            return self._data[start:end]
        if -length in _INTEGERS:
            shape = _INTEGERS[-length]
            return b"%d" % int(shape.unpack(self.take(shape.size))[0])
        if -length != _LZF:
            raise BadFormat
        packed_bytes, value_bytes = self.length(), self.length()
        packed = self.take(packed_bytes)
        if not 0 < value_bytes <= packed_bytes * _LZF_RATIO_MAX:
            raise BadFormat
        self.spend(value_bytes)
        if (unpacked := decompress(packed, value_bytes, self.check)) is None:
            raise BadFormat
        return unpacked

    def bounded_string(self, bytes_max: int) -> bytes | None:
        """Reads a string, or skips it and returns None if it is longer than `bytes_max`. It ignores the budget."""
        available_bytes, self.available_bytes = self.available_bytes, bytes_max
        try:
            return self.string()
        except TooLarge:  # raised after the string, and before it is decoded
            return None
        finally:
            self.available_bytes = available_bytes

    def strings(self, per_item: int = 1, suffix_bytes: int = 0) -> list[bytes]:
        """Reads a count of items, and `per_item` strings for each. It spares the calls of `string` for short ones.

        Each string is returned together with the `suffix_bytes` that follow it.
        """
        times, found, short_bytes = self.items(per_item), [], 0
        data, at, end = self._data, self.at, self.end
        for _ in times:
            if at < end and (length := data[at]) < 0x40:
                start = at + 1
                at = start + length + suffix_bytes
                short_bytes += length
                found.append(data[start:at])
            else:
                self.at = at
                found.append(self.string() + self.take(suffix_bytes) if suffix_bytes else self.string())
                at = self.at
        self.skip(at - self.at)
        self.spend(short_bytes)
        return found

    def skip(self, count: int) -> None:
        """Skips `count` bytes."""
        self.at += count
        if self.at > self.end:
            raise BadFormat

    def skip_string(self) -> None:
        length = value_bytes = self._length_or_code()
        if length < 0:
            if -length in _INTEGERS:
                length = _INTEGERS[-length].size
            elif -length == _LZF:
                length, value_bytes = self.length(), self.length()
            else:
                raise BadFormat
        self.at += length
        if self.at > self.end:
            raise BadFormat
        if value_bytes > self.longest_bytes:
            self.longest_bytes = value_bytes

    def skip_strings(self, count: int, suffix_bytes: int = 0) -> None:
        """Skips `count` strings, and `suffix_bytes` after each. It spares the calls of `skip_string` for short ones."""
        data, at, end, overhead = self._data, self.at, self.end, 1 + suffix_bytes
        for _ in range(count):
            if at < end and (length := data[at]) < 0x40:
                at += length + overhead
            else:
                self.at = at
                self.skip_string()
                at = self.at + suffix_bytes
        self.skip(at - self.at)

    def spend(self, count: int) -> None:
        """Deducts `count` decoded bytes from `available_bytes`. Raises `TooLarge` if that budget is exceeded."""
        self.available_bytes -= count
        if self.available_bytes < 0:
            raise TooLarge
