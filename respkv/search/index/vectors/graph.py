"""One HNSW graph (Malkov and Yashunin, 2018), built by usearch over rows that are stored elsewhere.

usearch keeps a pointer to each row, so a row must not change while a graph has it. Nodes are never removed.

Rows with equal vectors share one node. As separate nodes they would link only to each other, and trap searches.

A restored graph is a *sealed graph*: usearch searches its image in place, and cannot add to it.

Threads add the rows and run the costly searches. A lock gives the usearch index to one caller at a time, for one row or
one search. The event loop waits for it only between checks, and never holds it during one.
"""

from __future__ import annotations

import mmap
import threading
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from pyroaring import BitMap
from usearch.index import Index, MetricKind, ScalarKind  # type: ignore[attr-defined]  # documented, but re-exported
from xxhash import xxh3_64_intdigest

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, np, to_array, to_bitmap
from respkv.search.index.vectors import image, saved
from respkv.search.index.vectors.base import FORMATS, Vector
from respkv.search.index.vectors.rows import Rows, take
from respkv.search.jobs import POLL_S, Compute, Job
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
_DIGEST_MASK: Final = (1 << 24) - 1  # two bytes per node in a bitmap; in a full graph, 1.5 % of new vectors collide
_VISIT_COST: Final = 128
_INLINE_COST_MAX: Final = 8_000_000  # about one time slice


def search_cost(field: VectorField, width: int) -> int:
    """An estimate of the work of one search, in vector components."""
    return width * field.m * (field.dimensions + _VISIT_COST)


class Graph:
    """A graph over some of the rows of `table`.

    Attributes:
        rows: the rows that were passed to `add`, including those that no longer belong to a document.
        numbers: the documents all of whose rows are in the graph. The caller maintains it, like `dead`.
        dead: how many of the rows no longer belong to a document.
        is_erased: its dead rows must not be saved, so neither is the graph.
    """

    def __init__(self, field: VectorField, table: Rows, compute: Compute) -> None:
        self.rows = BitMap()
        self.numbers = BitMap()
        self.dead = 0
        self.is_erased = False
        self._field = field
        self._table = table
        self._compute = compute
        self._lock = threading.Lock()
        self._turnstile = threading.Lock()
        self._digests = BitMap()  # of the nodes' vectors, so that few rows need a search for an equal one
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
            expansion_add=max(field.ef_construction, field.m),
            enable_key_lookups=False,  # they cost about 60 bytes per node
        )

    @property
    def is_sealed(self) -> bool:
        return self._image is not None

    @contextmanager
    def _locked(self, check: Check = lambda: None) -> Iterator[None]:
        while not self._try_lock():
            check()
        try:
            yield
        finally:
            self._lock.release()

    def _try_lock(self) -> bool:
        """Python's locks are unfair. The turnstile keeps a thread that adds many rows from overtaking a query."""
        if not self._turnstile.acquire(timeout=POLL_S):
            return False
        try:
            return self._lock.acquire(timeout=POLL_S)
        finally:
            self._turnstile.release()

    def add(self, rows: BitMap) -> Job[None]:
        """Starts adding `rows`. A search may miss them until the job is done."""
        self.rows |= rows
        return Job(self._compute, "graph-build", partial(self._insert_each, rows))

    def _insert_each(self, rows: BitMap) -> None:
        for row in rows:
            with self._locked():
                self._insert(row)

    def _insert(self, row: int) -> None:
        components = self._table[row]
        blob = components.tobytes()
        if (digest := xxh3_64_intdigest(blob) & _DIGEST_MASK) in self._digests:
            nodes, _ = self._search_nodes(components, _COPY_SEARCH_WIDTH)
            if nodes and self._table[self._nodes[nodes[0]]].tobytes() == blob:
                self._add_copy(nodes[0], row)
                return
        self._digests.add(digest)
        self._blocks[id(components.base)] = components.base
        self._index.add(len(self._nodes), components, copy=False, threads=1, dtype=self._scalar)
        self._nodes.append(row)

    def _add_copy(self, node: int, row: int) -> None:
        self._copies.setdefault(node, BitMap()).add(row)

    def search(self, query: Array, width: int, check: Check) -> tuple[BitMap, Array]:
        """The rows of up to `width` nodes near `query`, and the distances of these nodes in ascending order."""
        if search_cost(self._field, width) <= _INLINE_COST_MAX:
            return self._search_rows(query, width, check)
        return Job(self._compute, "graph-search", partial(self._search_rows, query, width)).result(check)

    def _search_rows(self, query: Array, width: int, check: Check = lambda: None) -> tuple[BitMap, Array]:
        with self._locked(check):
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
        """Exports the graph with at least the nodes that it has when the first part is requested."""
        pieces = image.write(self._index, check) if self._image is None else image.pieces(self._image)
        with self._locked(check):
            start, first = saved.GraphStart(self.node_count, self._index.serialized_length), next(pieces)
        yield start
        if first:
            yield saved.Image(first)
        yield from map(saved.Image, pieces)

    def rows_by_node(self, count: int, check: Check) -> Iterator[tuple[Array, Array]]:
        """Yields each row of the first `count` nodes, in chunks of nodes and rows."""
        for start in range(0, count, saved.PART_ROWS_MAX):
            end = min(count, start + saved.PART_ROWS_MAX)
            yield np.arange(start, end), np.asarray(self._nodes[start:end])  # a view would fail the thread's append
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
            self.rows.add(row)
            rows[position] = row
            check()
        return rows
