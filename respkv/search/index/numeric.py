"""The index of a NUMERIC field, which a query scans."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import msgspec
from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, chunks, np, to_array, to_bitmap
from respkv.search.index import extraction
from respkv.search.index.column import Column
from respkv.search.index.extraction import NotIndexable
from respkv.search.index.fields import NOTHING, Analyzed, FieldIndex
from respkv.search.query.tree import Range
from respkv.search.schema import AnyField

_NUMBER: Final = np.dtype("<f8")
_SCANNED_TOGETHER: Final = 1 << 18
_SCANNED_PER_LOOKUP: Final = 16
_ROW_BYTES: Final = 18
_ROWS_OVERHEAD_BYTES: Final = 110


class NumericIndex(FieldIndex):
    """`sort_values` has the first number of each document. Each further one is in a *number row*, with its owner."""

    def __init__(self, field: AnyField) -> None:
        super().__init__(field)
        self.sort_values = Column(_NUMBER, math.nan)
        self.records = 0
        self._further = Column(_NUMBER, math.nan)
        self._owners = Column(np.uint32, 0)
        self._rows = Column()  # by document number, packed
        self._free_rows = BitMap()
        self._rows_end = 0
        self.columns = [self.sort_values, self._rows]

    @property
    def memory_bytes(self) -> int:
        return self._object_bytes

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        values = extraction.numbers(found, check)
        return None, values if len(values) < 2 else list(dict.fromkeys(values))

    def put(self, number: int, analyzed: Analyzed) -> None:
        first, *further = analyzed[1] or (math.nan,)
        self.records += math.isnan(self.sort_values.replace(number, first)) - math.isnan(first)
        self._put_further(number, further)

    def _put_further(self, number: int, values: list[float]) -> None:
        if previous := self._rows.replace(number, None):
            rows = array("I", previous)
            self._further.items[rows] = math.nan
            self._free_rows.update(rows)
            self._count_rows(-len(rows), -1)
        if values:
            if (lacking := len(values) - len(self._free_rows)) > 0:
                self._free_rows.add_range(self._rows_end, self._rows_end + lacking)
                self._rows_end += lacking
            taken = self._free_rows[: len(values)]
            self._free_rows -= taken
            rows = taken.to_array()
            self._further.reserve(self._rows_end)[rows] = values
            self._owners.reserve(self._rows_end)[rows] = number
            self._rows.items[number] = rows.tobytes()
            self._count_rows(len(rows), 1)

    def _count_rows(self, rows: int, documents: int) -> None:
        self.records += rows
        self._object_bytes += rows * _ROW_BYTES + documents * _ROWS_OVERHEAD_BYTES

    def export_bytes(self, numbers: Array) -> Array:
        return np.array([_NUMBER.itemsize + 2 * len(rows or b"") for rows in self._rows.items[numbers].tolist()])

    def export(self, numbers: Array) -> tuple[bytes, dict[int, list[float]]]:
        rows_of = zip(numbers.tolist(), self._rows.items[numbers].tolist(), strict=True)
        further = {number: self._further.items[array("I", rows)].tolist() for number, rows in rows_of if rows}
        return self.sort_values.items[numbers].tobytes(), further

    def restore(self, numbers: Array, data: msgspec.Raw, check: Check) -> None:
        packed, further = msgspec.msgpack.decode(data, type=tuple[bytes, dict[int, list[float]]])
        first = np.frombuffer(packed, _NUMBER)
        self.sort_values.set_each(numbers, first)
        self.records += int(np.count_nonzero(~np.isnan(first)))
        self._rows.reserve(numbers[-1] + 1)
        for number, values in further.items():
            self._put_further(number, values)
            check()

    def matching(self, bounds: Range, among: BitMap, check: Check) -> BitMap:
        return self.having(partial(_is_within, bounds=bounds), check, among) & among

    def having(self, accepts: Callable[[Array], Array], check: Check, among: BitMap | None = None) -> BitMap:
        """The documents with a number that passes a test, which NaN must fail. It may skip those outside `among`."""
        first, found = self.sort_values.items, BitMap()
        if among is not None and len(among) * _SCANNED_PER_LOOKUP < len(first):
            for numbers in chunks(to_array(among), check):
                found |= to_bitmap(numbers[accepts(first[numbers])])
        else:
            found.update(*map(to_bitmap, _scan(first, accepts, check)))
        for rows in _scan(self._further.items, accepts, check):
            found |= to_bitmap(self._owners.items[rows])
        return found


class ScoreIndex(NumericIndex):
    """The numbers of SCORE_FIELD. As in Redis, they have single precision, and any other value is ignored."""

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        try:
            scores = [] if type(found[0]) is list else array("f", extraction.numbers(found[:1], check))
        except NotIndexable:
            return NOTHING
        return None, list(filter(math.isfinite, scores))


def _scan(values: Array, accepts: Callable[[Array], Array], check: Check) -> Iterator[Array]:
    """Yields the positions of the values that pass a test."""
    for at, chunk in enumerate(chunks(values, check, _SCANNED_TOGETHER)):
        yield np.flatnonzero(accepts(chunk)) + at * _SCANNED_TOGETHER


def _is_within(values: Array, bounds: Range) -> Array:
    is_above = values > bounds.low if bounds.excludes_low else values >= bounds.low
    return is_above & (values < bounds.high if bounds.excludes_high else values <= bounds.high)
