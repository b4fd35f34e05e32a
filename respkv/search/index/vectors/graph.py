"""One HNSW graph (Malkov and Yashunin, 2018), built by usearch over rows that are stored elsewhere.

usearch keeps a pointer to each row, so a row must not change while a graph has it. Nodes are never removed.

Rows with equal vectors share one node. As separate nodes they would link only to each other, and trap searches.
"""

from __future__ import annotations

from typing import Final

from pyroaring import BitMap
from usearch.index import Index, MetricKind, ScalarKind  # type: ignore[attr-defined]  # documented, but re-exported

from respkv.search.arrays import Array, np
from respkv.search.index.vectors.rows import Rows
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
        self._table = table
        self._copies: dict[int, BitMap] = {}  # the further rows of a node
        self._scalar = _SCALARS[field.component]
        self._blocks: dict[int, object] = {}  # keeps the memory behind usearch's pointers alive
        self._index = Index(
            ndim=field.dimensions,
            metric=_METRICS[field.metric],
            dtype=self._scalar,
            connectivity=field.m,
            expansion_add=ef_construction,
        )

    def add(self, row: int) -> None:
        components = self._table[row]
        nodes, _ = self._search_nodes(components, _COPY_SEARCH_WIDTH)
        if nodes and self._table[nodes[0]].tobytes() == components.tobytes():
            self._copies.setdefault(nodes[0], BitMap()).add(row)
        else:
            self._blocks[id(components.base)] = components.base
            self._index.add(row, components, copy=False, threads=1, dtype=self._scalar)
        self.rows.add(row)

    def search(self, query: Array, width: int) -> tuple[BitMap, Array]:
        """The rows of up to `width` nodes near `query`, and the distances of these nodes in ascending order."""
        nodes, distances = self._search_nodes(query, width)
        return BitMap.union(BitMap(nodes), *(self._copies[node] for node in nodes if node in self._copies)), distances

    def _search_nodes(self, query: Array, width: int) -> tuple[list[int], Array]:
        self._index.expansion_search = width  # type: ignore[misc]  # mypy misses the setter
        matches = self._index.search(query, width, threads=1, dtype=self._scalar)
        return matches.keys.tolist(), np.asarray(matches.distances)
