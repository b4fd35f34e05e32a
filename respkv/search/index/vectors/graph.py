"""One HNSW graph (Malkov and Yashunin, 2018), built by usearch over rows that are stored elsewhere.

usearch keeps a pointer to each row, so a row must not change while a graph has it. Nodes are never removed.

Rows with equal vectors share one node. As separate nodes they would link only to each other, and trap searches.

A restored graph is a *sealed graph*: usearch searches its image in place, and cannot add to it.
"""

from __future__ import annotations

import mmap
from array import array
from collections.abc import Iterator
from typing import Any, Final

import usearch
from pyroaring import BitMap
from usearch.index import Index, MetricKind, ScalarKind  # type: ignore[attr-defined]  # documented, but re-exported

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, np, to_array, to_bitmap
from respkv.search.index.vectors import image, saved
from respkv.search.index.vectors.base import FORMATS, Vector
from respkv.search.index.vectors.rows import Rows, take
from respkv.search.schema import VectorField

_METRICS: Final = {"COSINE": MetricKind.Cos, "L2": MetricKind.L2sq, "IP": MetricKind.IP}
_SCALARS: Final = {
    "FLOAT16": ScalarKind.F16,
    "BFLOAT16": ScalarKind.BF16,
    "FLOAT32": ScalarKind.F32,
    "FLOAT64": ScalarKind.F64,
    "INT8": ScalarKind.I8,
    "UINT8": ScalarKind.U8,
}
_COPY_SEARCH_WIDTH: Final = 8
# Without key lookups, a search in usearch 2.26.0 shrinks the array of row pointers and copies past its new end. Nothing
# else needs them, and they cost about 60 bytes per node. An upgrade of respkv keeps the installed usearch.
_NEEDS_KEY_LOOKUPS: Final = usearch.__version__ == "2.26.0"


class Graph:
    """A graph over some of the rows of `table`.

    Attributes:
        rows: the rows that were added, including those that no longer belong to a document.
        numbers: the documents all of whose rows are in the graph. The caller maintains it, like `dead`.
        dead: how many of the rows no longer belong to a document.
    """

    def __init__(self, field: VectorField, table: Rows, ef_construction: int) -> None:
        self.rows = BitMap()
        self.numbers = BitMap()
        self.dead = 0
        self._field = field
        self._table = table
        self._nodes = array("I")  # the row of each node; usearch's key of a node is its position here
        self._copies: dict[int, BitMap] = {}  # the further rows of a node
        self._image: mmap.mmap | None = None
        self._scalar = _SCALARS[field.component]
        self._blocks: dict[int, object] = {}  # keeps the memory behind usearch's pointers alive
        self._index = Index(
            ndim=field.dimensions,
            metric=_METRICS[field.metric],
            dtype=self._scalar,
            connectivity=field.m,
            expansion_add=ef_construction,
            enable_key_lookups=_NEEDS_KEY_LOOKUPS,
        )

    @property
    def is_sealed(self) -> bool:
        return self._image is not None

    def add(self, row: int) -> None:
        components = self._table[row]
        nodes, _ = self._search_nodes(components, _COPY_SEARCH_WIDTH)
        if nodes and self._table[self._nodes[nodes[0]]].tobytes() == components.tobytes():
            self._add_copy(nodes[0], row)
            return
        self._blocks[id(components.base)] = components.base
        self._index.add(len(self._nodes), components, copy=False, threads=1, dtype=self._scalar)
        self._nodes.append(row)
        self.rows.add(row)

    def _add_copy(self, node: int, row: int) -> None:
        self._copies.setdefault(node, BitMap()).add(row)
        self.rows.add(row)

    def search(self, query: Array, width: int) -> tuple[BitMap, Array]:
        """The rows of up to `width` nodes near `query`, and the distances of these nodes in ascending order."""
        nodes, distances = self._search_nodes(query, width)
        copies = (self._copies[node] for node in nodes if node in self._copies)
        return BitMap.union(BitMap(map(self._nodes.__getitem__, nodes)), *copies), distances

    def _search_nodes(self, query: Array, width: int) -> tuple[list[int], Array]:
        self._index.expansion_search = width  # type: ignore[misc]  # mypy misses the setter
        matches = self._index.search(query, width, threads=1, dtype=self._scalar)
        return matches.keys.tolist(), np.asarray(matches.distances)

    # --- saving and loading

    @property
    def node_count(self) -> int:
        return len(self._nodes)

    def export(self, check: Check) -> Iterator[saved.Part]:
        """Exports the graph as it is when the first part is requested."""
        pieces = image.write(self._index, check) if self._image is None else image.pieces(self._image)
        start, first = saved.GraphStart(self.node_count, self._index.serialized_length), next(pieces)
        yield start
        yield saved.Image(first)
        yield from map(saved.Image, pieces)

    def rows_by_node(self, count: int, check: Check) -> Iterator[tuple[Array, Array]]:
        """Yields each row of the first `count` nodes, in chunks of nodes and rows."""
        for start in range(0, count, saved.PART_ROWS_MAX):
            nodes = np.arange(start, min(count, start + saved.PART_ROWS_MAX))
            yield nodes, take(self._nodes, nodes)
            check()
        copies = ((node, row) for node in list(self._copies) if node < count for row in self._copies[node].to_array())
        for pairs in map(np.array, in_chunks(copies, check)):
            yield pairs[:, 0], pairs[:, 1]

    def restore(self, reader: saved.Reader, check: Check) -> None:
        """Reads the image of an empty graph, and appends a row without an owner to the table for each node."""
        start, dtype = reader.take(saved.GraphStart), np.dtype("<" + FORMATS[self._field.component])
        dimensions = self._field.dimensions
        row_bytes = dimensions * dtype.itemsize
        links_offset = image.MATRIX_OFFSET + start.nodes * row_bytes
        if not (0 < start.nodes < 1 << 32 and links_offset < start.image_bytes):
            raise ValueError("a saved graph has an impossible size")
        memory = self._image = image.read(reader, start.image_bytes, check)
        try:
            self._index.view(memoryview(memory))
        except RuntimeError as error:
            raise ValueError(f"usearch refuses a saved graph: {error}") from None
        if (len(self._index), self._index.ndim, self._index.dtype) != (start.nodes, dimensions, self._scalar):
            raise ValueError("a saved graph does not match its description")

        def keep(offset: int, shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array:
            section = image.section(memory, offset, shape, dtype)
            self._blocks[id(section)] = section
            return section

        def read(begin: int, end: int) -> Array:
            return keep(image.MATRIX_OFFSET + begin * row_bytes, (end - begin, dimensions), dtype)

        keep(links_offset, (len(memory) - links_offset,), np.dtype("B"))
        first = self._table.extend(start.nodes, read, check)
        self._nodes.frombytes(np.arange(first, first + start.nodes, dtype=np.uint32).tobytes())
        self.rows.add_range(first, first + start.nodes)

    def claim(self, nodes: Array, live: BitMap, check: Check) -> Array:
        """A row for each of `nodes` of a restored graph: its own if that is not `live` yet, and otherwise a copy."""
        rows = take(self._nodes, nodes)
        is_copy = np.ones(len(rows), bool)
        is_copy[np.unique(nodes, return_index=True)[1]] = False
        is_copy |= np.isin(rows, to_array(live & to_bitmap(rows)))
        for position in np.flatnonzero(is_copy).tolist():
            row = self._table.allocate(0, Vector(self._table[int(rows[position])].tobytes(), 0))
            self._add_copy(int(nodes[position]), row)
            rows[position] = row
            check()
        return rows
