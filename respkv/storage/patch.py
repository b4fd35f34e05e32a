"""Partial updates of large strings, and the choice between a delta, a joined delta and a new base.

Reading a whole string reads all its deltas, and only a joined delta or a new base shortens its chain. Both repeat
earlier writes, so they are spaced out in proportion to their size, up to limits that bound the cost of that read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from respkv.constants.tunables import Tunables
from respkv.storage import delta
from respkv.storage.engine import Reader
from respkv.storage.overlay import WHOLE_BYTES_MAX, Check, PieceMap, StoredString
from respkv.storage.record import STRING, Record

# A long string may exceed the tunables' limits: by its length and the size of its deltas, up to these two maximums.
_DELTAS_MAX: Final = 1024
_PIECES_MAX: Final = 1 << 17
_LENGTH_PER_DELTA: Final = 16 << 10
_LENGTH_PER_PIECE: Final = 512
_JOINED_BYTES_PER_DELTA: Final = 256
_JOIN_STEP_BYTES: Final = 4 << 20


class Patch:
    """A batch's partial update of a large string: its expiry, its new `length`, and the (offset, data) `pieces` in
    order.

    `value` caches the complete string once it has been read. If it is given at the start, the string `is_new`: the
    batch has written it, so there is no base for a delta.
    """

    __slots__ = ("_index", "_indexed", "expire_ms", "is_new", "length", "pieces", "value")
    type: Final = STRING

    def __init__(self, expire_ms: int, length: int, value: bytearray | None = None) -> None:
        self.expire_ms = expire_ms
        self.length = length
        self.pieces: list[delta.Piece] = []
        self.value = value
        self.is_new = value is not None
        self._index: PieceMap[bytes] | None = None
        self._indexed = 0

    def write(self, offset: int, data: bytes) -> None:
        if not self.is_new:
            self.pieces.append((offset, data))
        if (end := offset + len(data)) > self.length:
            if self.length <= WHOLE_BYTES_MAX < end and not self.is_new:
                self.value = None  # the gap may be hundreds of megabytes
            self.length = end
        if self.value is not None:
            delta.write_into(self.value, self.length, ((offset, data),))

    def within(self, start: int, stop: int) -> list[delta.Piece]:
        """What the patch has written from `start` to `stop`, in order."""
        if self._index is None:
            self._index = PieceMap()
        for offset, data in self.pieces[self._indexed :]:
            self._index.write(offset, data)
        self._indexed = len(self.pieces)
        return self._index.within(start, stop)


def delta_for(engine: Reader, key: bytes, patch: Patch, check: Check, *, may_rewrite: bool) -> Record | None:
    """Returns the delta to write for `patch`, which may be a joined one, or None if the string must be rewritten."""
    if patch.is_new or patch.expire_ms > delta.EXPIRY_MAX:
        return None
    tunables, length, pieces = engine.tunables, patch.length, delta.join(patch.pieces)
    value = delta.encode(length, pieces) if patch.pieces else b""
    plain = Record(STRING, delta.flagged(patch.expire_ms, empty=not value), value)
    if not (value and may_rewrite):
        return plain
    stored = StoredString(engine, key, check) if length > WHOLE_BYTES_MAX else None
    sizes: Sequence[int] = engine.sizes_of_deltas(key) if stored is None else stored.overlay.sizes
    delta_bytes = sum(sizes) + len(value)
    if 2 * (delta_bytes + tunables.delta_cost_bytes * (len(sizes) + 1)) > length:
        return None
    if len(sizes) < tunables.string_deltas_max and len(pieces) <= tunables.delta_pieces_max:
        return plain
    stored = stored or StoredString(engine, key, check)
    if stored.overlay.is_crowded and stored.overlay.piece_count > tunables.delta_pieces_max:
        return None  # cheaper than building the overlay for each command
    deltas_max = min(delta_bytes // _JOINED_BYTES_PER_DELTA, length // _LENGTH_PER_DELTA, _DELTAS_MAX)
    if len(sizes) < deltas_max and stored.overlay.piece_count + len(pieces) <= _pieces_max(length):
        return plain
    return _joined(stored, patch, len(value), tunables, check)


def _pieces_max(length: int) -> int:
    return min(length // _LENGTH_PER_PIECE, _PIECES_MAX)


def _joined(stored: StoredString, patch: Patch, patch_bytes: int, tunables: Tunables, check: Check) -> Record | None:
    """Returns one delta for those of `stored` and for `patch`, or None if a new base is cheaper."""
    room = max(tunables.delta_pieces_max, _pieces_max(patch.length) * 3 // 4)  # so that the next join is not due soon
    parts = [delta.encode(patch.length, ())]
    for start in range(0, patch.length, _JOIN_STEP_BYTES):
        stop = start + _JOIN_STEP_BYTES
        pieces = delta.join(stored.pieces(start, stop) + patch.within(start, stop))
        if (room := room - len(pieces)) < 0:
            return None
        parts.append(delta.encode(0, pieces)[delta.LENGTH_BYTES :])
        check()
    # If each join has added `added_bytes`, as with APPEND, together they have written joined_bytes² / 2 / added_bytes.
    joined_bytes, added_bytes = sum(map(len, parts)), sum(stored.overlay.sizes[1:]) + patch_bytes
    if joined_bytes**2 > 2 * added_bytes * max(patch.length, WHOLE_BYTES_MAX):
        return None
    return Record(STRING, delta.flagged(patch.expire_ms, joined=True), b"".join(parts))
