"""The HNSW algorithm: graphs select the documents that a query scans.

Adding a row to a graph takes about a millisecond, so a write only stores the row, and `keep_up` passes it to a thread
later. A query scans every document that no graph has yet. It also scans when that is cheaper than searching a graph, as
it is for a selective filter.

The *width* of a graph search is the length of its candidate list, which Redis calls EF.

A row that no longer belongs to a document is *dead*. It stays in its graph and guides searches, because usearch's
removal loses recall when nodes are reused. A graph with too many dead rows is *retired*: it answers queries until
`keep_up` has added its documents to the newest graph, and is then dropped. A sealed graph is also retired once the
newest graph has half its size, if both fit into one, so that restarts do not accumulate small graphs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, np, to_array, to_bitmap
from respkv.search.index.vectors import saved
from respkv.search.index.vectors.base import Vector
from respkv.search.index.vectors.flat import FlatVectors, Mask
from respkv.search.index.vectors.graph import Graph, search_cost
from respkv.search.index.vectors.rows import take
from respkv.search.jobs import Compute, Job, compute_inline
from respkv.search.schema import VectorField

ROWS_MIN: Final = 1000
"""An index with fewer rows builds no graph."""
GRAPH_ROWS_MAX: Final = 250_000
"""Further rows go into a new graph, because usearch visits all nodes in one step when a graph grows or is restored."""

_WIDTH_MIN: Final = 10
_DEFAULT_WIDTH: Final = 128
_SCANNED_ROWS_PER_WIDTH: Final = 20  # a search costs as much as a scan of this many rows for each unit of its width
_INSERTION_OVERHEAD_WIDTH: Final = 50
_INSERTION_COST: Final = 100_000_000  # about 50 ms: the thread idles between two insertions, and shutdown waits for one
_INSERTION_ROWS_MAX: Final = 128
_FREED_TOGETHER: Final = 1000
_LINK_BYTES: Final = 4
_NODE_OVERHEAD_BYTES: Final = 80
# Outside this range of norms, usearch's single-precision distances overflow or vanish.
_NORM_MIN: Final = 1e-15
_NORM_MAX: Final = 1e15

_Suffices = Callable[[BitMap, Array], bool]
"""Whether a search was wide enough, given the wanted documents that it found and the distances in its list."""


class _Insertion(NamedTuple):
    """A job that adds rows to `graph`. It completes the documents `numbers`, which then leave `source`."""

    job: Job[None]
    graph: Graph
    numbers: BitMap
    source: BitMap


class HnswVectors(FlatVectors):
    """Approximate search. The distances that it reports are exact."""

    def __init__(
        self,
        field: VectorField,
        rows_min: int = ROWS_MIN,
        graph_rows_max: int = GRAPH_ROWS_MAX,
        compute: Compute = compute_inline,
    ) -> None:
        super().__init__(field)
        self._rows_min = rows_min
        self._graph_rows_max = graph_rows_max
        self._compute = compute
        cost_per_row = search_cost(field, field.ef_construction + _INSERTION_OVERHEAD_WIDTH)
        self._rows_per_insertion = max(1, min(_INSERTION_ROWS_MAX, _INSERTION_COST // cost_per_row))
        self._insertion: _Insertion | None = None
        self._graphs: list[Graph] = []  # the oldest first; a document is in the `numbers` of at most one
        self._retired: list[Graph] = []
        self._waiting = BitMap()  # the documents that are in no graph yet
        self._unused = BitMap()  # the dead rows of dropped graphs, until they are freed

    @property
    def memory_bytes(self) -> int:
        return super().memory_bytes + len(self) * (2 * self.field.m * _LINK_BYTES + _NODE_OVERHEAD_BYTES)

    def release(self) -> Iterator[None]:
        if self._insertion is not None:
            job, self._insertion = self._insertion.job, None
            job.cancel()
            while not job.poll():  # the thread reads the rows
                yield
        for graphs in (self._retired, self._graphs):
            while graphs:
                graphs.pop()
                yield
        yield from super().release()

    def _all_graphs(self) -> list[Graph]:
        return self._retired + self._graphs

    # --- writes

    def _assign(self, number: int, rows: list[int]) -> None:
        super()._assign(number, rows)
        for graph in self._all_graphs():
            graph.numbers.discard(number)
        if self._insertion is not None:
            self._insertion.numbers.discard(number)
        if rows and all(_NORM_MIN < self._rows.norms[row] < _NORM_MAX for row in rows):
            self._waiting.add(number)
        else:
            self._waiting.discard(number)

    def _discard(self, row: int) -> None:
        holders = [graph for graph in self._all_graphs() if row in graph.rows]
        if not holders:
            super()._discard(row)
            return
        self._live.remove(row)
        for graph in holders:
            graph.dead += 1
            self._retire_if_sparse(graph)

    def _retire_if_sparse(self, graph: Graph) -> None:
        if 3 * graph.dead > len(graph.rows) and graph in self._graphs:
            self._retire(graph)

    def _retire(self, graph: Graph) -> None:
        self._graphs.remove(graph)
        self._retired.append(graph)

    def erase_removed(self) -> None:
        for graph in self._all_graphs():
            if graph.dead:
                graph.is_erased = True
                if graph in self._graphs:
                    self._retire(graph)

    # --- upkeep

    @property
    def has_upkeep(self) -> bool:
        return bool(self._insertion or self._retired or self._unused or (self._waiting and len(self) >= self._rows_min))

    @property
    def unlinked(self) -> int:
        return len(self._waiting) if len(self) >= self._rows_min else 0

    def keep_up(self) -> int:
        completed = 0
        if self._insertion is not None:
            job, graph, numbers, source = self._insertion
            if not job.is_done:
                return 0
            self._insertion, completed = None, len(numbers)
            job.result()
            source -= numbers
            graph.numbers |= numbers
        self._begin_step()
        return completed

    def _begin_step(self) -> None:
        if self._unused:
            self._free_unused()
        elif self._retired and not (self._retired[0].numbers and len(self) >= self._rows_min):
            self._drop(self._retired.pop(0))
        elif self._retired:
            # This precedes the waiting documents, or steady writes would keep the dead rows in memory for ever.
            self._link(self._retired[0].numbers)
        elif self.has_upkeep:
            self._link(self._waiting)
            self._retire_outgrown()

    def _retire_outgrown(self) -> None:
        size = len(self._graphs[-1].rows)
        for graph in reversed(self._graphs[:-1]):
            if graph.is_sealed and len(graph.rows) <= min(2 * size, self._graph_rows_max - size):
                self._retire(graph)
                size += len(graph.rows)

    def _link(self, source: BitMap) -> None:
        """Starts adding the rows of the first documents of `source` to the newest graph."""
        if not self._graphs or self._is_full(self._graphs[-1], source.min()):
            self._graphs.append(Graph(self.field, self._rows, self._compute))
        graph, rows, numbers = self._graphs[-1], BitMap(), BitMap()
        for number in source[: self._rows_per_insertion]:
            missing, room = BitMap(self._rows_of(number)) - graph.rows, self._rows_per_insertion - len(rows)
            rows.update(islice(missing, room))
            if len(missing) <= room:
                numbers.add(number)
            if len(missing) >= room or len(graph.rows) + len(rows) >= self._graph_rows_max:
                break
        self._insertion = _Insertion(graph.add(rows), graph, numbers, source)

    def _is_full(self, graph: Graph, number: int) -> bool:
        """Whether a document needs a new graph. One that is partly in `graph` is completed there."""
        return graph.is_sealed or (
            len(graph.rows) >= self._graph_rows_max and not graph.rows.intersect(BitMap(self._rows_of(number)))
        )

    def _drop(self, graph: Graph) -> None:
        self._waiting |= graph.numbers
        dead = graph.rows - self._live
        for other in self._all_graphs():
            dead -= other.rows
        self._unused |= dead

    def _free_unused(self) -> None:
        rows = self._unused[:_FREED_TOGETHER]
        self._unused -= rows
        for row in rows:
            self._rows.free(row)

    # --- saving and loading

    def _export_graphs(self, remaining: BitMap, check: Check) -> Iterator[saved.Part]:
        graphs = self._all_graphs()
        while graphs:
            graph = graphs.pop(0)
            numbers, count = remaining & graph.numbers, graph.node_count
            if not numbers or graph.is_erased:
                continue
            yield from graph.export(check)
            if graph not in self._all_graphs():  # its dead rows may have been reused while the image was written
                continue
            remaining -= numbers
            wanted = Mask(numbers)
            for nodes, rows in graph.rows_by_node(count, check):
                labels = self._label(rows, wanted)
                labels["position"] = nodes[labels["position"]]
                yield saved.Labels(labels.tobytes())

    def _restore_graphs(self, reader: saved.Reader, wanted: Mask, check: Check) -> None:
        while reader.has(saved.GraphStart):
            graph = Graph(self.field, self._rows, self._compute)
            graph.restore(reader, check)
            while reader.has(saved.Labels):
                labels = np.frombuffer(reader.take(saved.Labels).labels, saved.LABEL)
                labels = labels[wanted.has(labels["number"])]
                self._adopt(graph.claim(labels["position"], self._live, check), labels)
                graph.numbers |= to_bitmap(labels["number"])
                check()
            graph.dead = len(graph.rows - self._live)
            self._graphs.append(graph)
            self._retire_if_sparse(graph)

    def restore(self, parts: Iterable[bytes], numbers: BitMap, check: Check) -> None:
        super().restore(parts, numbers, check)
        norms = np.array(self._rows.norms)
        extreme = to_bitmap(np.flatnonzero((norms <= _NORM_MIN) | (norms >= _NORM_MAX))) & self._live
        self._waiting = self._numbers - to_bitmap(take(self._rows.owners, to_array(extreme)))
        for graph in self._all_graphs():
            graph.numbers &= self._waiting
            self._waiting -= graph.numbers

    # --- queries

    def _nearest_candidates(
        self, query: Vector, count: int, numbers: BitMap, check: Check, ef_runtime: int | None
    ) -> BitMap:
        width = ef_runtime or self.field.ef_runtime or max(_DEFAULT_WIDTH, 2 * count)
        return self._narrow(query, numbers, check, width, count, lambda found, _: len(found) >= count)

    def _range_candidates(
        self, query: Vector, radius: float, numbers: BitMap, check: Check, epsilon: float | None
    ) -> BitMap:
        boundary = radius + abs(radius) * (self.field.epsilon if epsilon is None else epsilon)

        def suffices(_: BitMap, distances: Array) -> bool:
            # A search is least accurate at the end of its list, so half of the list must lie beyond the boundary.
            return bool(distances[len(distances) // 2] > boundary)

        return self._narrow(query, numbers, check, _DEFAULT_WIDTH, 0, suffices)

    def _narrow(
        self, query: Vector, numbers: BitMap, check: Check, width: int, count: int, suffices: _Suffices
    ) -> BitMap:
        """Removes from `numbers` the documents that a graph has, but does not find near `query`."""
        if not _NORM_MIN < query.norm < _NORM_MAX:
            return numbers
        # The sets are taken first, because `keep_up` may move documents while the query is suspended.
        for graph, wanted in [(graph, numbers & graph.numbers) for graph in self._all_graphs()]:
            if len(wanted) * len(self) >= self._rows_min * len(self._numbers) > 0:
                # A filter, dead rows and further rows of the same documents all take places in the list.
                needed = count * len(graph.rows) // len(wanted)
                numbers -= wanted - self._search(graph, query, wanted, check, max(width, needed, _WIDTH_MIN), suffices)
        return numbers

    def _search(
        self, graph: Graph, query: Vector, wanted: BitMap, check: Check, width: int, suffices: _Suffices
    ) -> BitMap:
        """Widens a search until it suffices, and returns what it found of `wanted`; or all, if a scan is better."""
        wanted_rows = len(wanted) * len(self) // len(self._numbers)
        while width <= wanted_rows // _SCANNED_ROWS_PER_WIDTH:
            rows, distances = graph.search(self._rows.components(query), width, check)
            check()
            if len(distances) < width:  # the search may have been trapped in a part of the graph
                break
            found = wanted & to_bitmap(take(self._rows.owners, to_array(rows & self._live)))
            if suffices(found, distances):
                return found
            width *= 3
        return wanted
