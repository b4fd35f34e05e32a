"""The FLAT algorithm: a query measures the distance to every document that passes its filter."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks, sorted_in_chunks
from respkv.search.arrays import Array, np
from respkv.search.index.vectors.base import Vector, Vectors
from respkv.search.index.vectors.rows import Rows, take
from respkv.search.schema import VectorField

_NUMBERS_TOGETHER: Final = 1 << 16
_ROW_OVERHEAD_BYTES: Final = 16  # the owner, the norm, and the document's reference to the row


class FlatVectors(Vectors):
    """Exact search over the rows of each document."""

    def __init__(self, field: VectorField) -> None:
        super().__init__(field)
        self._rows = Rows(field)
        self._live = BitMap()  # the rows that belong to a document
        self._numbers = BitMap()  # the documents that have a row
        self._first_row = array("I")  # by document number
        self._other_rows: dict[int, list[int]] = {}
        self._with_other_rows = BitMap()

    def __len__(self) -> int:
        return len(self._live)

    @property
    def memory_bytes(self) -> int:
        return len(self) * (self._layout.size + _ROW_OVERHEAD_BYTES)

    def release(self) -> Iterator[None]:
        return self._rows.release()

    # --- writes

    def put(self, number: int, vectors: Sequence[Vector]) -> None:
        old = {self._rows[row].tobytes(): row for row in self._rows_of(number)}
        new = {vector.blob: vector for vector in vectors}
        if old.keys() == new.keys():
            return
        rows = [old.pop(blob) if blob in old else self._rows.allocate(number, new[blob]) for blob in new]
        self._assign(number, rows)
        for row in old.values():
            self._discard(row)

    def _rows_of(self, number: int) -> list[int]:
        return [self._first_row[number], *self._other_rows.get(number, ())] if number in self._numbers else []

    def _assign(self, number: int, rows: list[int]) -> None:
        """Records the rows of a document whose vectors have changed."""
        self._other_rows.pop(number, None)
        self._with_other_rows.discard(number)
        if not rows:
            self._numbers.remove(number)
            return
        if number >= len(self._first_row):
            self._first_row.frombytes(bytes(self._first_row.itemsize * (number + 1 - len(self._first_row))))
        self._numbers.add(number)
        self._first_row[number] = rows[0]
        if len(rows) > 1:
            self._other_rows[number] = rows[1:]
            self._with_other_rows.add(number)
        for row in rows:
            self._live.add(row)

    def _discard(self, row: int) -> None:
        """Handles a row that no longer belongs to a document."""
        self._live.remove(row)
        self._rows.free(row)

    # --- queries

    def nearest(
        self,
        query: bytes,
        count: int,
        among: BitMap,
        check: Check,
        ef_runtime: int | None = None,
        key_of: Callable[[int], Any] = int,
    ) -> dict[int, float]:
        vector = self._parse_query(query)
        if not count:
            return {}
        candidates = self._nearest_candidates(vector, count, self._numbers & among, check, ef_runtime)
        found: dict[int, float] = {}
        bound = math.inf
        for numbers, distances in self._scan(vector, candidates, check):
            _collect(found, numbers, distances, bound)
            if len(found) >= 2 * count:
                found = _smallest(found, count, key_of, check)
                bound = next(reversed(found.values()))
        return _smallest(found, count, key_of, check)

    def within(
        self, query: bytes, radius: float, among: BitMap, check: Check, epsilon: float | None = None
    ) -> dict[int, float]:
        vector = self._parse_query(query)
        candidates = self._range_candidates(vector, radius, self._numbers & among, check, epsilon)
        found: dict[int, float] = {}
        for numbers, distances in self._scan(vector, candidates, check):
            _collect(found, numbers, distances, radius)
        return found

    def _nearest_candidates(
        self, query: Vector, count: int, numbers: BitMap, check: Check, ef_runtime: int | None
    ) -> BitMap:
        """The documents of `numbers` that `nearest` has to scan."""
        return numbers

    def _range_candidates(
        self, query: Vector, radius: float, numbers: BitMap, check: Check, epsilon: float | None
    ) -> BitMap:
        """The documents of `numbers` that `within` has to scan."""
        return numbers

    def _scan(self, query: Vector, numbers: BitMap, check: Check) -> Iterator[tuple[Array, Array]]:
        """Yields document numbers and distances in chunks, with one pair for each row of the given documents."""
        for rows in self._rows_in_chunks(numbers, check):
            for chunk in self._rows.measure(query, rows):
                yield chunk
                check()

    def _rows_in_chunks(self, numbers: BitMap, check: Check) -> Iterator[Array]:
        for start in range(0, len(numbers), _NUMBERS_TOGETHER):
            yield take(self._first_row, np.asarray(numbers[start : start + _NUMBERS_TOGETHER].to_array()))
        others = (row for number in numbers & self._with_other_rows for row in self._other_rows[number])
        yield from map(np.array, in_chunks(others, check))


def _collect(found: dict[int, float], numbers: Array, distances: Array, bound: float) -> None:
    """Adds the distances up to `bound` to `found`, and keeps the smallest one of each document."""
    near = distances <= bound
    for number, distance in zip(numbers[near].tolist(), distances[near].tolist(), strict=True):
        if distance <= found.get(number, math.inf):
            found[number] = distance


def _smallest(found: dict[int, float], count: int, key_of: Callable[[int], Any], check: Check) -> dict[int, float]:
    ranked = sorted_in_chunks(list(found), check, lambda number: (found[number], key_of(number)))
    return {number: found[number] for number in ranked[:count]}
