"""One HNSW graph (Malkov and Yashunin, 2018), built by usearch over rows that are stored elsewhere.

usearch keeps a pointer to each row, so a row must not change while a graph has it. Nodes are never removed.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from pyroaring import BitMap
from usearch.index import Index, MetricKind, ScalarKind

from respkv.search.index.vectors.rows import Array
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
_NODE_OVERHEAD_BYTES: Final = 80


class Graph:
    """A graph whose nodes are rows.

    Attributes:
        rows: the rows that were added, including those that no longer belong to a document.
        numbers: the documents all of whose rows are in the graph. The caller maintains it, like `dead`.
        dead: how many of the rows no longer belong to a document.
    """

    def __init__(self, field: VectorField, ef_construction: int) -> None:
        self.rows = BitMap()
        self.numbers = BitMap()
        self.dead = 0
        self._scalar = _SCALARS[field.component]
        self._node_bytes = 2 * field.m * 4 + _NODE_OVERHEAD_BYTES
        self._blocks: dict[int, object] = {}  # keeps the memory behind usearch's pointers alive
        self._index = Index(
            ndim=field.dimensions,
            metric=_METRICS[field.metric],
            dtype=self._scalar,
            connectivity=field.m,
            expansion_add=ef_construction,
        )

    @property
    def memory_bytes(self) -> int:
        """An estimate. usearch's own figure includes address space that it has not touched."""
        return len(self.rows) * self._node_bytes

    def add(self, row: int, components: Array) -> None:
        """Adds a row. `components` is a view of its block."""
        self._blocks[id(components.base)] = components.base
        self._index.add(row, components, copy=False, threads=1, dtype=self._scalar)
        self.rows.add(row)

    def search(self, query: Array, width: int) -> tuple[list[int], Array]:
        """Up to `width` rows near `query` and their distances, in ascending order."""
        self._index.expansion_search = width
        matches = self._index.search(query, width, threads=1, dtype=self._scalar)
        return matches.keys.tolist(), np.asarray(matches.distances)
