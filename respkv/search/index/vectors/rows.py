"""Stores vectors in their declared component type, and computes exact distances.

Rows are allocated in *row blocks* of at most a megabyte, so growth copies no vector, and a row never moves. A block is
released when all of its rows are free.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any, Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, np
from respkv.search.index.vectors.base import FORMATS, Vector, widen_bfloat16
from respkv.search.schema import VectorField

_BLOCK_COMPONENTS: Final = 1 << 17
_BLOCK_ROWS_MAX: Final = 2048


class Rows:
    """A growing table of vectors. `owners[row]` is the document number that the row was allocated for."""

    def __init__(self, field: VectorField) -> None:
        self._field = field
        self._type = np.dtype("<" + FORMATS[field.component])
        self._block_rows = max(1, min(_BLOCK_ROWS_MAX, _BLOCK_COMPONENTS // field.dimensions))
        self._blocks: dict[int, Array] = {}
        self._free = BitMap()
        self.owners = array("I")
        self.norms = array("d")

    def __getitem__(self, row: int) -> Array:
        """A view of a row, which keeps its block alive."""
        block, offset = divmod(row, self._block_rows)
        view: Array = self._blocks[block][offset]
        return view

    def __len__(self) -> int:
        """The number of rows that are not free."""
        return len(self.owners) - len(self._free)

    def allocate(self, number: int, vector: Vector) -> int:
        """Stores a vector in the lowest free row, and returns that row."""
        if self._free:
            row = self._free.min()
            self._free.remove(row)
            self.owners[row], self.norms[row] = number, vector.norm
        else:
            row = len(self.owners)
            self.owners.append(number)
            self.norms.append(vector.norm)
        block, offset = divmod(row, self._block_rows)
        self._block(block)[offset] = self.components(vector)
        return row

    def extend(self, count: int, read: Callable[[int, int], Array], check: Check) -> int:
        """Appends `count` rows without owners, and returns the first. `read(start, end)` returns their vectors.

        A writable matrix that fills a block becomes that block, without a copy.
        """
        first, start = len(self.owners), 0
        while start < count:
            block, offset = divmod(first + start, self._block_rows)
            matrix = read(start, min(count, start + self._block_rows - offset))
            if len(matrix) == self._block_rows and matrix.flags.writeable:
                self._blocks[block] = matrix
            else:
                self._block(block)[offset : offset + len(matrix)] = matrix
            self.owners.frombytes(bytes(self.owners.itemsize * len(matrix)))
            self.norms.frombytes(bytes(self.norms.itemsize * len(matrix)))
            start += len(matrix)
            check()
        return first

    def _block(self, block: int) -> Array:
        if block not in self._blocks:
            self._blocks[block] = np.empty((self._block_rows, self._field.dimensions), self._type)
        return self._blocks[block]

    def free(self, row: int) -> None:
        self._free.add(row)
        block = row // self._block_rows
        start = block * self._block_rows
        if self._free.contains_range(start, min(start + self._block_rows, len(self.owners))):
            del self._blocks[block]

    def release(self) -> Iterator[None]:
        while self._blocks:
            self._blocks.popitem()
            yield

    def components(self, vector: Vector) -> Array:
        """A vector in the form of a row."""
        return np.frombuffer(vector.blob, self._type)

    def measure(self, query: Vector, rows: Array) -> Iterator[tuple[Array, Array]]:
        """Yields the owners of `rows` and their distances from `query`, for at most a block's worth at a time."""
        target = self._widen(self.components(query))
        if self._field.metric == "COSINE" and query.norm:
            target = (target.astype(np.float64) / query.norm).astype(target.dtype)
        rows = np.sort(rows)
        for start in range(0, len(rows), self._block_rows):
            chunk = rows[start : start + self._block_rows]
            yield take(self.owners, chunk), self._distances(target, chunk)

    def _distances(self, target: Array, rows: Array) -> Array:
        # Unlike BLAS, einsum starts no threads, and rounds a row in the same way wherever it is in the matrix.
        matrix = self._widen(self.gather(rows))
        with np.errstate(all="ignore"):
            if self._field.metric == "L2":
                differences = matrix - target
                distances: Array = np.einsum("ij,ij->i", differences, differences)
            elif self._field.metric == "IP":
                distances = 1 - np.einsum("ij,j->i", matrix, target)
            else:
                norms = take(self.norms, rows)
                cosines = np.einsum("ij,j->i", matrix, target) / np.where(norms, norms, 1)
                distances = 1 - cosines.clip(-1, 1).astype(target.dtype)
        # As doubles, because numpy would round a radius to the type of the array that it is compared with.
        return np.where(np.isnan(distances), np.inf, distances).astype(np.float64)

    def gather(self, rows: Array) -> Array:
        """The matrix of the given rows, which are ascending. It may be a view."""
        blocks, offsets = np.divmod(rows, self._block_rows)
        if blocks[0] == blocks[-1] and offsets[-1] - offsets[0] == len(rows) - 1:
            return self._blocks[blocks[0]][offsets[0] : offsets[-1] + 1]
        bounds = [0, *(np.flatnonzero(np.diff(blocks)) + 1).tolist(), len(rows)]
        return np.concatenate([self._blocks[blocks[start]][offsets[start:end]] for start, end in pairwise(bounds)])

    def _widen(self, stored: Array) -> Array:
        """Converts components to the type in which distances are computed: FLOAT64 or FLOAT32, as in Redis."""
        if self._field.component == "BFLOAT16":
            return widen_bfloat16(stored)
        return stored if self._field.component == "FLOAT64" else stored.astype(np.float32, copy=False)


def take(values: array[Any], indexes: Array) -> Array:
    """Copies the elements at `indexes`. No view of `values` is kept, because an array cannot grow while it has one."""
    return np.asarray(values)[indexes]
