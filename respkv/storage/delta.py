"""The format of deltas.

In a base record, the field `expire_ms` is the expiry in Unix milliseconds, or 0 for none. In a delta it is negative.
The bitwise complement of the field holds the key's new expiry in its low 61 bits, and two flags:

| bit | flag   | meaning                                                                                  |
| --- | ------ | ---------------------------------------------------------------------------------------- |
| 61  | joined | the delta replaces all earlier deltas and applies directly to the base                   |
| 62  | empty  | the delta has no value and changes only the expiry; the next delta supersedes it         |

A delta without flags applies to the preceding record, so the base and all such deltas must be kept until the next base.

The value of a string's delta:

| bytes | field  | meaning                                                                      |
| ----- | ------ | ---------------------------------------------------------------------------- |
| 4     | length | u32, the string's length after this delta; it never decreases                |
| 4     | offset | u32, the offset of a piece; new bytes that no piece covers are zero          |
| 4     | size   | u32, the size of the piece                                                   |
| size  | piece  | the new bytes; offset, size and piece repeat, and later pieces overwrite     |

All integers are little endian.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from io import BytesIO
from operator import itemgetter
from struct import Struct
from typing import TypeVar

EXPIRY_MAX = (1 << 61) - 1
"""The latest expiry that fits in a delta."""

JOINED = 1 << 61
EMPTY = 1 << 62

Piece = tuple[int, bytes]
"""A changed range of a string: its offset and its new bytes."""

_Buffer = TypeVar("_Buffer", bytes, memoryview)
_LENGTH = Struct("<I")
LENGTH_BYTES = _LENGTH.size
_PIECE = Struct("<II")
_GROWTH_BYTES = 1 << 20
_OFFSET = itemgetter(0)


class BadDelta(Exception):
    """A delta is malformed or inconsistent with its base. `position` is the index of the first such delta."""

    def __init__(self, position: int) -> None:
        super().__init__("the delta is inconsistent with its base")
        self.position = position


# --- the field `expire_ms` of a delta ---


def flagged(expire_ms: int, *, joined: bool = False, empty: bool = False) -> int:
    """Returns the `expire_ms` field of a delta with this expiry and these flags."""
    return ~(expire_ms | (JOINED if joined else 0) | (EMPTY if empty else 0))


def expiry_of(field: int) -> int:
    """Returns the expiry encoded in the `expire_ms` field of a base or a delta."""
    return field if field >= 0 else ~field & EXPIRY_MAX


# --- the value of a string's delta ---


def encode(length: int, pieces: Iterable[Piece]) -> bytes:
    """Encodes the value of a delta that writes `pieces` and makes the string `length` bytes long."""
    parts = [_LENGTH.pack(length)]
    for offset, data in pieces:
        parts += (_PIECE.pack(offset, len(data)), data)
    return b"".join(parts)


def length_of(value: bytes) -> int:
    """Returns the string's length after the non-empty delta `value`."""
    return int.from_bytes(value[: _LENGTH.size], "little")


def pieces_of(value: _Buffer, length: int) -> Iterator[tuple[int, _Buffer]]:
    """Yields the pieces of a delta in order. Raises `ValueError` unless they fit in `length` and fill `value`."""
    for offset, start, stop in places_of(value, length):
        yield offset, value[start:stop]


def places_of(value: bytes | memoryview, length: int) -> Iterator[tuple[int, int, int]]:
    """Works like `pieces_of`, but yields each piece's offset in the string, and its start and stop in `value`."""
    at, end = _LENGTH.size, len(value)
    while at + _PIECE.size <= end:
        offset, size = _PIECE.unpack_from(value, at)
        at += _PIECE.size
        if offset + size > length:
            break
        yield offset, at, at + size
        at += size
    if at != end:
        raise ValueError(at)


def combine(length: int, deltas: Iterable[bytes]) -> tuple[int, list[Piece]]:
    """Combines successive deltas of a string of `length` bytes.

    Returns the final length and the pieces, normalized by `join`. Raises `BadDelta`.
    """
    pieces: list[Piece] = []
    for position, value in enumerate(deltas):
        if value:
            before, length = length, length_of(value)
            try:
                pieces += pieces_of(value, length)
            except ValueError:
                raise BadDelta(position) from None
            if length < before:
                raise BadDelta(position)
    return length, join(pieces)


def join(pieces: Iterable[Piece]) -> list[Piece]:
    """Returns equivalent pieces that are sorted and disjoint. Later pieces overwrite, and adjacent ones merge."""
    written = [piece for piece in pieces if piece[1]]
    if len(written) < 2:
        return written
    joined: list[Piece] = []
    touching: list[int] = []  # indexes of `written`
    end = 0
    for index in sorted(range(len(written)), key=list(map(_OFFSET, written)).__getitem__):
        offset, data = written[index]
        if offset > end and touching:
            joined.append(_merged(written, touching, end))
            touching = []
        touching.append(index)
        if offset + len(data) > end:
            end = offset + len(data)
    return [*joined, _merged(written, touching, end)]


def _merged(pieces: list[Piece], indexes: list[int], end: int) -> Piece:
    """Merges the `pieces` at `indexes`, which are ordered by offset and leave no gap before `end`."""
    if len(indexes) == 1:
        return pieces[indexes[0]]
    start = pieces[indexes[0]][0]
    span = bytearray(end - start)
    for offset, data in map(pieces.__getitem__, sorted(indexes)):
        span[offset - start : offset - start + len(data)] = data
    return start, bytes(span)


def changed(parts: Iterable[bytes], length: int, pieces: list[Piece]) -> Iterator[bytes]:
    """Applies `length` and `pieces`, the result of `combine`, to the string whose chunks are `parts`. Yields the new
    string in chunks."""
    at = 0
    for part in parts:
        yield with_pieces(part, at, pieces)
        at += len(part)
    while at < length:
        part = bytes(min(length - at, _GROWTH_BYTES))
        yield with_pieces(part, at, pieces)
        at += len(part)


def with_pieces(part: bytes, at: int, pieces: list[Piece]) -> bytes:
    """Applies sorted, disjoint `pieces` to the chunk `part`, which starts at offset `at` of the string."""
    if not pieces:
        return part
    end, first = at + len(part), max(0, bisect_right(pieces, at, key=_OFFSET) - 1)
    patched = BytesIO(part)  # unlike a bytearray, it copies the chunk at most once
    for offset, data in pieces[first : bisect_left(pieces, end, key=_OFFSET)]:
        start = max(at, offset)
        patched.seek(start - at)
        patched.write(data[start - offset : end - offset])
    return patched.getvalue()


def write_into(string: bytearray, length: int, pieces: Iterable[Piece]) -> None:
    """Extends `string` with zeros to `length` and writes `pieces` into it."""
    if length > len(string):
        string.extend(bytes(length - len(string)))
    for offset, data in pieces:
        string[offset : offset + len(data)] = data
