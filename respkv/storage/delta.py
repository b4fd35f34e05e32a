"""The format of deltas: records that change a part of a key's *base*, its last complete value.

A delta is a record whose field `expire_ms` is negative. The complement of that is the expiry that the key has with it,
61 bits, and two flags above them:

| bit | flag   | meaning                                                                                               |
| --- | ------ | ----------------------------------------------------------------------------------------------------- |
| 61  | joined | it stands for all deltas before it, and builds on the base alone                                      |
| 62  | empty  | it has no value: it changes the expiry alone, and the next delta, which has its own, takes its place  |

A delta without flags builds on the record before it. So all of a chain's records are in use until the next base.

The value of a delta of a string:

| bytes | field  | meaning                                                         |
| ----- | ------ | --------------------------------------------------------------- |
| 4     | length | u32, of the whole string with this delta; it never gets shorter |
| 4     | offset | u32, of a piece; what lies between pieces and was not there is zeros |
| 4     | size   | u32, of the piece                                               |
| size  | piece  | and so on, in order: later pieces win                           |

All integers are little endian.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter
from struct import Struct

EXPIRY_MAX = (1 << 61) - 1
"""The latest expiry that a delta can have."""

JOINED = 1 << 61
EMPTY = 1 << 62

Piece = tuple[int, bytes]
"""Offset and bytes."""

_LENGTH = Struct("<I")
_PIECE = Struct("<II")
_GROWTH_BYTES = 1 << 20
_OFFSET = itemgetter(0)


class BadDelta(Exception):
    """A delta does not fit what it changes. `position`: the first such, of those that were given."""

    def __init__(self, position: int) -> None:
        super().__init__("it does not fit what it changes")
        self.position = position


# --- the field `expire_ms` of a delta ---


def flagged(expire_ms: int, *, joined: bool = False, empty: bool = False) -> int:
    """What the record of a delta has in that field."""
    return ~(expire_ms | joined * JOINED | empty * EMPTY)


def expiry_of(field: int) -> int:
    """The expiry that a record gives its key, be it a base or a delta."""
    return field if field >= 0 else ~field & EXPIRY_MAX


# --- what a delta says of a string ---


def encode(length: int, pieces: Iterable[Piece]) -> bytes:
    """The value of a delta."""
    parts = [_LENGTH.pack(length)]
    for offset, data in pieces:
        parts += (_PIECE.pack(offset, len(data)), data)
    return b"".join(parts)


def length_of(value: bytes) -> int:
    """How long the string is with this delta, which is not empty."""
    return int.from_bytes(value[: _LENGTH.size], "little")


def _pieces_of(value: bytes, length: int) -> Iterator[Piece]:
    """The pieces of a delta, in order. Raises `ValueError` unless they fit into `length` bytes and fill the value."""
    at, end = _LENGTH.size, len(value)
    while at + _PIECE.size <= end:
        offset, size = _PIECE.unpack_from(value, at)
        at += _PIECE.size
        if offset + size > length:
            break
        yield offset, value[at : at + size]
        at += size
    if at != end:
        raise ValueError(at)


def combine(length: int, deltas: Iterable[bytes]) -> tuple[int, list[Piece]]:
    """What deltas do to a string of `length` bytes, one after the other: its length then, and the pieces as `join` has
    them. Raises `BadDelta`."""
    pieces: list[Piece] = []
    for position, value in enumerate(deltas):
        if value:
            before, length = length, length_of(value)
            try:
                pieces += _pieces_of(value, length)
            except ValueError:
                raise BadDelta(position) from None
            if length < before:
                raise BadDelta(position)
    return length, join(pieces)


def join(pieces: Iterable[Piece]) -> list[Piece]:
    """The same by offset, none over another: later ones have won. Those that touch are one."""
    starts: list[int] = []
    runs: list[bytearray] = []
    for offset, data in pieces:
        end = offset + len(data)
        at = bisect_right(starts, offset) - 1
        if at >= 0 and offset <= starts[at] + len(runs[at]):
            runs[at][offset - starts[at] : end - starts[at]] = data
        elif data:
            at += 1
            starts.insert(at, offset)
            runs.insert(at, bytearray(data))
        behind = bisect_right(starts, end, at + 1)
        if behind > at + 1:  # it reaches others: of the last one something may be left
            runs[at] += runs[behind - 1][end - starts[behind - 1] :]
            del starts[at + 1 : behind], runs[at + 1 : behind]
    return list(zip(starts, map(bytes, runs), strict=True))


def changed(parts: Iterable[bytes], length: int, pieces: list[Piece]) -> Iterator[bytes]:
    """A string that comes in parts, with what `combine` has returned: again in parts."""
    at = 0
    for part in parts:
        yield _with_pieces(part, at, pieces)
        at += len(part)
    while at < length:
        part = bytes(min(length - at, _GROWTH_BYTES))
        yield _with_pieces(part, at, pieces)
        at += len(part)


def _with_pieces(part: bytes, at: int, pieces: list[Piece]) -> bytes:
    """`part` lies at `at` of the string."""
    view, end, done = memoryview(part), at + len(part), at
    found: list[memoryview] = []
    first = max(0, bisect_right(pieces, at, key=_OFFSET) - 1)
    for offset, data in pieces[first : bisect_left(pieces, end, key=_OFFSET)]:
        start, stop = max(at, offset), min(end, offset + len(data))
        if start < stop:
            found += (view[done - at : start - at], memoryview(data)[start - offset : stop - offset])
            done = stop
    return b"".join((*found, view[done - at :])) if found else part


def write_into(string: bytearray, length: int, pieces: Iterable[Piece]) -> None:
    """Makes `string` what it is with these pieces, `length` long."""
    if length > len(string):
        string.extend(bytes(length - len(string)))
    for offset, data in pieces:
        string[offset : offset + len(data)] = data
