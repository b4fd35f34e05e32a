"""Chains: a key's *base*, a whole value, and the *deltas* that have changed a part of it since.

A delta is a record whose field `expire_ms` is negative. The complement of that is the expiry that the key has with it,
61 bits, and two flags above them:

| bit | flag   | meaning                                                                                               |
| --- | ------ | ----------------------------------------------------------------------------------------------------- |
| 61  | joined | it stands for all deltas before it, and builds on the base alone                                      |
| 62  | empty  | it has no value: it changes the expiry alone, and the next delta, which has its own, takes its place  |

A delta without flags builds on the record before it. So all of a chain's records are in use until the next base.

In the keydir a chain is one int: the locations of its records, 64 bits each, the newest lowest; then a bit that tells
whether the newest is empty, and twelve that are set. So it is larger than any location, and who looks at its size is
sent to ask for more.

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
from struct import Struct, unpack

from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK

CHAIN_MIN = 1 << 64
"""Ints in the keydir from here on are chains, below it locations."""

EXPIRY_MAX = (1 << 61) - 1
"""The latest expiry that a delta can have."""

_JOINED = 1 << 61
_EMPTY = 1 << 62

_ENDS_EMPTY = 1 << OFFSET_SHIFT
_LINKS_SHIFT = OFFSET_SHIFT + 1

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
    return ~(expire_ms | joined * _JOINED | empty * _EMPTY)


def expiry_of(field: int) -> int:
    """The expiry that a record gives its key, be it a base or a delta."""
    return field if field >= 0 else ~field & EXPIRY_MAX


# --- chains in the keydir ---


def extended(before: int, location: int, field: int) -> int:
    """The chain of `before`, a location or a chain, and the delta at `location`."""
    if before >= CHAIN_MIN:
        ends_empty, before = before & _ENDS_EMPTY, before >> _LINKS_SHIFT
        if ~field & _JOINED:
            before >>= (before.bit_length() - 1) // 64 * 64
        elif ends_empty:
            before >>= 64
    return (before << 64 | location) << _LINKS_SHIFT | (_ENDS_EMPTY if ~field & _EMPTY else 0) | SIZE_MASK


def links(place: int) -> list[int]:
    """The locations of a key's records, the newest first. `place`: what the keydir has of the key."""
    if place < CHAIN_MIN:
        return [place]
    count = (place.bit_length() - _LINKS_SHIFT + 63) // 64
    return list(unpack(f"<{count}Q", (place >> _LINKS_SHIFT).to_bytes(8 * count, "little")))


def newest(place: int) -> int:
    """The first of `links`."""
    return place >> _LINKS_SHIFT & CHAIN_MIN - 1 if place >= CHAIN_MIN else place


def base_of(chain: int) -> int:
    """The location of the base if nothing but the expiry was changed since, else `chain`."""
    base = chain >> _LINKS_SHIFT + 64
    return base if chain & _ENDS_EMPTY and base < CHAIN_MIN else chain


def relinked(chain: int, old: int, new: int) -> int:
    """The chain with another location in the place of `old`, if that is there."""
    found = links(chain)
    return chain + (new - old << 64 * found.index(old) + _LINKS_SHIFT) if old in found else chain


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
