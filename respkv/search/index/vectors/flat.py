"""The FLAT algorithm: a query measures the distance to every document that passes its filter."""

from __future__ import annotations

import math
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
import usearch
from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks, sorted_in_chunks
from respkv.search.arrays import CHUNK_ITEMS, Array, mask, np, to_array, to_bitmap
from respkv.search.index.vectors import saved
from respkv.search.index.vectors.base import Vector, Vectors
from respkv.search.index.vectors.rows import Rows, take
from respkv.search.schema import VectorField

_ROW_OVERHEAD_BYTES: Final = 16  # the owner, the norm, and the document's reference to the row


class Mask:
    """A set of document numbers that looks up a whole array at once."""

    def __init__(self, numbers: BitMap) -> None:
        self._flags = mask(to_array(numbers), numbers.max() + 2 if numbers else 1)  # higher ones clip to the last

    def has(self, numbers: Array) -> Array:
        return self._flags.take(numbers, mode="clip")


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
        previous = self._rows_of(number)
        old = {self._rows[row].tobytes(): row for row in previous}
        new = {vector.blob: vector for vector in vectors}
        # A document that changed during an export may have been restored with the same vector twice.
        if old.keys() == new.keys() and len(old) == len(previous):
            return
        rows = [old[blob] if blob in old else self._rows.allocate(number, new[blob]) for blob in new]
        self._assign(number, rows)
        for row in set(previous).difference(rows):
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
        self._reserve(number)
        self._numbers.add(number)
        self._first_row[number] = rows[0]
        if len(rows) > 1:
            self._other_rows[number] = rows[1:]
            self._with_other_rows.add(number)
        for row in rows:
            self._live.add(row)

    def _reserve(self, number: int) -> None:
        if number >= len(self._first_row):
            self._first_row.frombytes(bytes(self._first_row.itemsize * (number + 1 - len(self._first_row))))

    def _discard(self, row: int) -> None:
        """Handles a row that no longer belongs to a document."""
        self._live.remove(row)
        self._rows.free(row)

    # --- saving and loading

    def export(self, check: Check) -> Iterator[bytes]:
        remaining = self._numbers.copy()
        for section in ([self._header()], self._export_graphs(remaining, check), self._export_rows(remaining, check)):
            yield from map(msgspec.msgpack.encode, section)
        yield msgspec.msgpack.encode(saved.End())

    def _header(self) -> saved.Header:
        return saved.Header(self.field, usearch.__version__, sys.byteorder)

    def _export_graphs(self, remaining: BitMap, check: Check) -> Iterator[saved.Part]:
        """Exports the graphs, and removes the documents that they cover from `remaining`."""
        return iter(())

    def _export_rows(self, numbers: BitMap, check: Check) -> Iterator[saved.Part]:
        wanted = Mask(numbers)
        step = max(1, saved.PART_BYTES // self._layout.size)
        for start in range(0, len(self._rows.owners) if numbers else 0, saved.PART_ROWS_MAX):
            candidates = np.arange(start, min(start + saved.PART_ROWS_MAX, len(self._rows.owners)))
            candidates = candidates[self._label(candidates, wanted)["position"]]
            # Even an empty part lets the caller pause. Rows may be freed meanwhile, so each part labels them again.
            for rows in np.array_split(candidates, len(candidates) // step + 1):
                labels = self._label(rows, wanted)
                data = self._rows.gather(rows[labels["position"]]).tobytes() if len(labels) else b""
                labels["position"] = np.arange(len(labels))
                yield saved.Matrix(data, labels.tobytes())
                check()

    def _label(self, rows: Array, wanted: Mask) -> Array:
        """The labels of those of `rows` that now belong to a wanted document, with their positions in `rows`."""
        owners = take(self._rows.owners, rows)
        is_live = np.isin(rows, to_array(self._live & to_bitmap(rows)))
        positions = np.flatnonzero(is_live & wanted.has(owners))
        labels = np.empty(len(positions), saved.LABEL)
        labels["position"], labels["number"] = positions, owners[positions]
        labels["norm"] = take(self._rows.norms, rows[positions])
        return labels

    def restore(self, parts: Iterable[bytes], numbers: BitMap, check: Check) -> None:
        try:
            reader = saved.Reader(parts)
            if reader.take(saved.Header) != self._header():
                raise ValueError("the vectors were saved for another field, or by another version of respkv or usearch")
            wanted = Mask(numbers)
            self._restore_graphs(reader, wanted, check)
            while reader.has(saved.Matrix):
                self._restore_rows(reader.take(saved.Matrix), wanted, check)
            reader.finish()
        except (msgspec.DecodeError, IndexError) as error:
            raise ValueError(f"the saved vectors are malformed: {error}") from None

    def _restore_graphs(self, reader: saved.Reader, wanted: Mask, check: Check) -> None:
        pass

    def _restore_rows(self, part: saved.Matrix, wanted: Mask, check: Check) -> None:
        labels = np.frombuffer(part.labels, saved.LABEL)
        labels = labels[wanted.has(labels["number"])]
        matrix = np.frombuffer(part.data, self._type).reshape(-1, self.field.dimensions)[labels["position"]]
        matrix.flags.writeable = False  # a block must not keep a whole part alive
        first = self._rows.extend(len(matrix), lambda start, end: matrix[start:end], check)
        self._adopt(first + np.arange(len(labels)), labels)

    def _adopt(self, rows: Array, labels: Array) -> None:
        """Gives restored rows to the documents of their labels."""
        if not len(rows):
            return
        owners = labels["number"]
        np.asarray(self._rows.owners)[rows], np.asarray(self._rows.norms)[rows] = owners, labels["norm"]
        self._live |= to_bitmap(rows)
        numbers, firsts = np.unique(owners, return_index=True)
        firsts = firsts[~np.isin(numbers, to_array(self._numbers & to_bitmap(numbers)))]
        self._reserve(int(numbers[-1]))
        np.asarray(self._first_row)[owners[firsts]] = rows[firsts]
        self._numbers |= to_bitmap(numbers)
        others = np.delete(owners, firsts)
        self._with_other_rows |= to_bitmap(others)
        for number, row in zip(others.tolist(), np.delete(rows, firsts).tolist(), strict=True):
            self._other_rows.setdefault(number, []).append(row)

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
            if bound == math.inf:
                bound = _bound_of_nearest(numbers, distances, count)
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
        for start in range(0, len(numbers), CHUNK_ITEMS):
            yield take(self._first_row, to_array(numbers[start : start + CHUNK_ITEMS]))
        others = (row for number in numbers & self._with_other_rows for row in self._other_rows[number])
        yield from map(np.array, in_chunks(others, check))


def _bound_of_nearest(numbers: Array, distances: Array, count: int) -> float:
    """A distance within which there are `count` of these documents, so that the others need not be sorted."""
    if len(distances) <= count:
        return math.inf
    nearest = distances.argpartition(count - 1)[:count]
    return float(distances[nearest[-1]]) if len(set(numbers[nearest].tolist())) == count else math.inf


def _collect(found: dict[int, float], numbers: Array, distances: Array, bound: float) -> None:
    """Adds the distances up to `bound` to `found`, and keeps the smallest one of each document."""
    near = distances <= bound
    for number, distance in zip(numbers[near].tolist(), distances[near].tolist(), strict=True):
        if distance <= found.get(number, math.inf):
            found[number] = distance


def _smallest(found: dict[int, float], count: int, key_of: Callable[[int], Any], check: Check) -> dict[int, float]:
    ranked = sorted_in_chunks(list(found), check, lambda number: (found[number], key_of(number)))
    return {number: found[number] for number in ranked[:count]}
