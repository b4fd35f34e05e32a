"""Queries, writes, saves and drops while a thread works on a graph."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import numpy as np
import pytest
from pyroaring import BitMap

from respkv.search.index.vectors import Vectors, graph
from respkv.search.index.vectors.hnsw import HnswVectors
from respkv.search.jobs import Compute, compute_inline
from respkv.system.threads import Worker
from tests.support import indexes
from tests.support.vectors import blob, finish_upkeep, no_check, put, vector_field

ALL = BitMap(range(10_000))
POINTS = np.random.default_rng(0).normal(size=(3000, 4)).astype(np.float32)


class HeldThreads:
    """Runs jobs only on request."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], None]] = []

    def __call__(self, _thread: str, job: Callable[[], None]) -> Callable[[float], None]:
        self.jobs.append(job)
        return lambda _timeout_s: None

    def run(self) -> None:
        while self.jobs:
            self.jobs.pop(0)()

    def finish(self, vectors: Vectors) -> None:
        while vectors.has_upkeep:
            self.run()
            vectors.keep_up()


@pytest.fixture
def worker() -> Iterator[Worker]:
    worker = Worker(Mock(), "test")
    yield worker
    worker.stop()


def filled(count: int, compute: Compute = compute_inline) -> HnswVectors:
    vectors = HnswVectors(vector_field(algorithm="HNSW", dimensions=4), rows_min=100, compute=compute)
    for number in range(count):
        put(vectors, number, POINTS[number])
    return vectors


def nearest(vectors: Vectors, point: np.ndarray, check: Callable[[], None] = no_check, width: int = 12) -> int:
    (number,) = vectors.nearest(blob(vectors, point), 1, ALL, check, width)
    return number


def test_a_document_that_changes_during_its_insertion_is_found_by_its_new_vector() -> None:
    vectors = filled(400, threads := HeldThreads())
    vectors.keep_up()
    put(vectors, 0, POINTS[1000])
    vectors.remove(1)
    put(vectors, 400, POINTS[400])
    assert (vectors.keep_up(), len(threads.jobs), vectors.unlinked, nearest(vectors, POINTS[2])) == (0, 1, 400, 2)
    threads.finish(vectors)
    assert [nearest(vectors, POINTS[at]) for at in (1000, 400)] == [0, 400]
    assert nearest(vectors, POINTS[1]) != 1


def test_a_drop_cancels_the_insertion_and_frees_the_graph() -> None:
    vectors = filled(200, threads := HeldThreads())
    vectors.keep_up()
    dropped, last_job, steps = weakref.ref(vectors._graphs[0]), threads.jobs[0], vectors.release()
    for _ in range(5):
        next(steps)
    last_job()
    assert dropped().node_count == 0
    list(steps)
    assert dropped() is None


def test_an_error_in_the_thread_is_raised_by_the_next_step(monkeypatch) -> None:
    monkeypatch.setattr(graph.Index, "add", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        finish_upkeep(filled(100))


def test_a_costly_search_runs_in_a_thread_while_the_query_checks(monkeypatch) -> None:
    vectors = filled(400, threads := HeldThreads())
    threads.finish(vectors)
    monkeypatch.setattr(graph, "_INLINE_COST_MAX", 0)
    index = vectors._graphs[0]._index
    index.search = Mock(wraps=index.search)
    with pytest.raises(TimeoutError):
        nearest(vectors, POINTS[7], Mock(side_effect=TimeoutError))
    assert len(threads.jobs) == 1
    assert nearest(vectors, POINTS[7], threads.run) == 7
    assert index.search.call_count == 1


def test_a_query_and_a_save_check_while_the_thread_has_the_graph() -> None:
    finish_upkeep(vectors := filled(400))
    with vectors._graphs[0]._locked():
        with pytest.raises(TimeoutError):
            nearest(vectors, POINTS[7], Mock(side_effect=TimeoutError))
        with pytest.raises(TimeoutError):
            list(vectors.export(Mock(side_effect=TimeoutError)))
    assert nearest(vectors, POINTS[7]) == 7


def test_the_declared_width_of_a_build_is_used() -> None:
    vectors = HnswVectors(vector_field(algorithm="HNSW", dimensions=1536, m=32, ef_construction=512), rows_min=1)
    put(vectors, 0, np.ones(1536))
    finish_upkeep(vectors)
    assert vectors._graphs[0]._index.expansion_add == 512


@pytest.mark.slow
def test_writes_queries_and_saves_are_correct_during_a_build(worker: Worker) -> None:
    vectors, current = filled(1000, worker.compute), dict(enumerate(POINTS[:1000]))
    for step in range(600):
        vectors.keep_up()
        current[step] = POINTS[1000 + step]
        put(vectors, step, current[step])
        assert nearest(vectors, current[step // 2], width=30) == step // 2
        if not step % 40:
            (other := filled(0)).restore(vectors.export(vectors.keep_up), ALL, no_check)
            assert (len(other), nearest(other, current[step // 2], width=30)) == (1000, step // 2)
    list(vectors.release())


def test_a_shutdown_skips_the_queued_jobs(worker: Worker) -> None:
    worker.compute("graph-build", lambda: worker.sleep(600))
    worker.compute("graph-build", queued := Mock())
    worker.stop()
    assert not queued.called


def test_an_export_without_usearch_is_not_taken_for_an_empty_index() -> None:
    vectors = filled(0)
    parts = list(Vectors(vectors.field).export(no_check))
    assert parts
    Vectors(vectors.field).restore(parts, ALL, no_check)
    with pytest.raises(ValueError, match="malformed"):
        vectors.restore(parts, ALL, no_check)


def test_steady_writes_keep_no_field_from_building_its_graph() -> None:
    kind = "VECTOR HNSW 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2"
    index = indexes.new_index(f"SCHEMA first {kind} second {kind}")
    for number, point in enumerate(POINTS[:1050]):
        indexes.put(index, f"doc:{number}", {"first": point.tobytes(), "second": point.tobytes()})
        index.keep_up()
    assert index.unlinked_vectors < 10
