"""Reads ranges of a large string without loading the rest.

The *overlay* of a string is an index of the pieces in its deltas. It holds the bytes of a short piece, and the place of
a longer one. A read takes a range of the base from the engine, and writes the overlay's pieces over it. Overlays are
kept in the read cache, and each use first adds the deltas that were written since the last.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from respkv.storage import delta
from respkv.storage.engine import BASE, Reader, StringLayout

WHOLE_BYTES_MAX: Final = 64 << 10
"""A string up to this length is read and cached whole. A longer one is read through its overlay."""

_REGION_BYTES: Final = 256 << 10
_EXCERPT_BYTES: Final = 16 << 10
_INLINE_BYTES_MAX: Final = 128
_STEP_PIECES: Final = 1000
_NEW_CHAIN_END_MAX: Final = 8  # a cache miss for so short a chain is expected, and is no sign of thrashing
_POSITION_UNIT: Final = 1 << 32  # a place is a range that starts at the delta's position times this, plus an offset
# The memory of Python's objects. It shares those of single bytes, which is what SETBIT writes.
_BYTE_COST, _PIECE_COST, _REGION_COST, _OVERLAY_COST = 16, 192, 384, 1024

Check = Callable[[], None]
_Data = TypeVar("_Data", bytes, bytes | range)


class PieceMap(Generic[_Data]):
    """Disjoint pieces, sorted within fixed regions of the string so that an insertion moves few of them."""

    def __init__(self) -> None:
        self._regions: dict[int, tuple[array[int], list[_Data]]] = {}
        self.memory_bytes = 0
        """An upper bound, if no piece holds more than `_INLINE_BYTES_MAX`."""

    def write(self, offset: int, data: _Data) -> None:
        """Adds a piece, which replaces what it overlaps."""
        done = 0
        while done < len(data):
            size = _REGION_BYTES - (offset + done) % _REGION_BYTES
            self._write_in_region(offset + done, data[done : done + size])
            done += size

    def _write_in_region(self, offset: int, data: _Data) -> None:
        number, end = offset // _REGION_BYTES, offset + len(data)
        if number not in self._regions:
            self._regions[number] = array("I"), []
            self.memory_bytes += _REGION_COST
        starts, spans = self._regions[number]
        self.memory_bytes += _BYTE_COST if len(data) == 1 else _PIECE_COST
        at = after = bisect_left(starts, end)
        if after and (last_end := starts[after - 1] + len(spans[after - 1])) > offset:
            if last_end > end:
                spans.insert(after, spans[after - 1][end - starts[after - 1] :])
                starts.insert(after, end)
                self.memory_bytes += _PIECE_COST
            at = bisect_left(starts, offset)
            del starts[at:after], spans[at:after]
            if at:
                spans[at - 1] = spans[at - 1][: offset - starts[at - 1]]
        starts.insert(at, offset)
        spans.insert(at, data)

    def within(self, start: int, stop: int) -> list[tuple[int, _Data]]:
        """The pieces from `start` to `stop`, in order and cut to that range."""
        found: list[tuple[int, _Data]] = []
        for number in range(start // _REGION_BYTES, -(-stop // _REGION_BYTES)):
            if number in self._regions:
                starts, spans = self._regions[number]
                first, after = bisect_right(starts, start), bisect_left(starts, stop)
                if first and (cut := spans[first - 1][start - starts[first - 1] : stop - starts[first - 1]]):
                    found.append((start, cut))
                if first < after:
                    found += zip(starts[first : after - 1], spans[first : after - 1], strict=True)
                    found.append((starts[after - 1], spans[after - 1][: stop - starts[after - 1]]))
        return found


class Overlay:
    """The overlay of one string. It is built in steps, so that a read can continue the work of an aborted one.

    Attributes:
        sizes: the length of the value of each delta, oldest first.
        piece_count: the pieces in those deltas, including overwritten ones.
        position: the position (see `StringLayout`) of the first delta that has not been read.
        steps: indexes the deltas that have been read. It reads nothing itself.
        is_crowded: whether it was rebuilt and caching it evicted others, a sign that the read cache is thrashing.
    """

    def __init__(self, base_bytes: int) -> None:
        self.pieces: PieceMap[bytes | range] = PieceMap()
        self.sizes = array("I")
        self.piece_count = self.position = self._pending_bytes = 0
        self.steps: Iterator[None] = iter(())
        self.is_malformed = self.is_crowded = False
        self._length = base_bytes

    @property
    def memory_bytes(self) -> int:
        return _OVERLAY_COST + self.pieces.memory_bytes + 4 * len(self.sizes) + self._pending_bytes

    def is_complete(self, end: int) -> bool:
        return self.position == end and not (self._pending_bytes or self.is_malformed)

    def add(self, deltas: dict[int, bytes], position: int) -> None:
        """Accepts a result of `Reader.read_deltas`. Run `steps` before and after."""
        self._pending_bytes = sum(map(len, deltas.values()))
        self.steps, self.position = self._index(deltas), position

    def _index(self, deltas: dict[int, bytes]) -> Iterator[None]:
        for position, value in deltas.items():
            self.sizes.append(len(value))
            if not value:
                continue
            before, self._length = self._length, delta.length_of(value)
            self.is_malformed |= self._length < before
            origin = position * _POSITION_UNIT
            try:
                for offset, start, stop in delta.places_of(value, self._length):
                    is_inline = stop - start <= _INLINE_BYTES_MAX
                    self.pieces.write(offset, value[start:stop] if is_inline else range(origin + start, origin + stop))
                    self.piece_count += 1
                    if not self.piece_count % _STEP_PIECES:
                        yield
            except ValueError:
                self.is_malformed = True
        self._pending_bytes = 0


class StoredString:
    """A stored string, until the next write to the engine. `check` is called between steps, and may suspend or raise.

    The constructor and the methods raise `Damaged` if a record is corrupt.
    """

    def __init__(self, engine: Reader, key: bytes, check: Check) -> None:
        self._engine = engine
        self._key = key
        layout = engine.string_layout(key)
        self._base_bytes = layout.base_bytes
        self.overlay = self._load_overlay(layout, check) if layout.end else _NO_DELTAS

    def _load_overlay(self, layout: StringLayout, check: Check) -> Overlay:
        engine, key = self._engine, self._key
        cached = engine.cache.get_large(key, layout.version)
        overlay = cached if isinstance(cached, Overlay) else Overlay(layout.base_bytes)
        if overlay.is_complete(layout.end):
            return overlay
        try:
            while True:
                position = overlay.position
                for _ in overlay.steps:
                    check()
                if position == overlay.position == layout.end:
                    break
                found = engine.read_deltas(key, position)
                if position == overlay.position:  # otherwise a read has added them while this command was suspended
                    overlay.add(*found)
                    if overlay.position < layout.end:
                        check()
        finally:
            evictions = engine.cache.evictions
            engine.cache.add_large(key, layout.version, overlay, overlay.memory_bytes)
            if cached is None and engine.cache.evictions > evictions and layout.end > _NEW_CHAIN_END_MAX:
                overlay.is_crowded = True
        if overlay.is_malformed:
            engine.get(key)  # reports the corruption and its place
            raise delta.BadDelta(0)
        return overlay

    def pieces(self, start: int, stop: int) -> list[delta.Piece]:
        """What the deltas have written from `start` to `stop`, in order."""
        found = self.overlay.pieces.within(start, stop)
        if not found:
            return []
        bounds: dict[int, tuple[int, int]] = {}  # one read per delta, whose pieces are sorted
        for place in [data for _, data in found if isinstance(data, range)]:
            position, at = divmod(place.start, _POSITION_UNIT)
            low, high = bounds.get(position, (at, at))
            bounds[position] = min(low, at), max(high, at + len(place))
        parts = self._engine.read_parts(self._key, bounds) if bounds else {}

        def load(place: range) -> bytes:
            position, at = divmod(place.start, _POSITION_UNIT)
            at -= bounds[position][0]
            return parts[position][at : at + len(place)]

        return [(offset, load(data) if isinstance(data, range) else data) for offset, data in found]

    def read(self, start: int, stop: int) -> bytes:
        """The bytes from `start` to `stop`, with zeros beyond the end of the string."""
        base, base_stop = b"", min(stop, self._base_bytes)
        if start < base_stop:
            base = self._read_base(start, base_stop)
        return delta.with_pieces(base.ljust(stop - start, b"\0"), start, self.pieces(start, stop))

    def _read_base(self, start: int, stop: int) -> bytes:
        engine, key, first = self._engine, self._key, start - start % _EXCERPT_BYTES
        if stop > first + _EXCERPT_BYTES:
            return engine.read_parts(key, {BASE: (start, stop)})[BASE]
        name = key, engine.base_version(key), first
        if (excerpt := engine.cache.get_excerpt(name)) is None:
            excerpt = engine.read_parts(key, {BASE: (first, min(first + _EXCERPT_BYTES, self._base_bytes))})[BASE]
            engine.cache.add_excerpt(name, excerpt)
        return excerpt[start - first : stop - first]


_NO_DELTAS: Final = Overlay(0)
