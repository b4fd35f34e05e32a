"""Approximate vector search, compared with brute force."""

from __future__ import annotations

import numpy as np
import pytest
from pyroaring import BitMap

from respkv.search.index.vectors.hnsw import HnswVectors
from tests.support.hnsw import ALL, Observed, build, points, recall
from tests.support.vectors import blob, distances, finish_upkeep, no_check, put, vector_field


@pytest.fixture(scope="module")
def large() -> tuple[Observed, np.ndarray]:
    matrix = points(6000)
    return build(matrix), matrix


@pytest.mark.parametrize("metric", ["L2", "IP", "COSINE"])
@pytest.mark.parametrize("component", ["FLOAT16", "BFLOAT16", "FLOAT32", "FLOAT64", "INT8", "UINT8"])
def test_a_graph_finds_the_nearest_vectors(component: str, metric: str) -> None:
    matrix = (points(620) * 25).astype(int) + (128 if component == "UINT8" else 0)
    vectors = build(matrix[20:], component=component, metric=metric)
    assert recall(vectors, matrix[20:], matrix[:20], ef_runtime=30) >= 0.95
    assert vectors.scanned == 30


def test_a_small_index_builds_no_graph() -> None:
    vectors = HnswVectors(vector_field(algorithm="HNSW"))
    for number in range(999):
        put(vectors, number, [number, 1])
    assert not vectors.has_upkeep
    put(vectors, 999, [999, 1])
    assert vectors.has_upkeep


def test_a_write_is_found_before_it_is_in_a_graph() -> None:
    matrix = points(600)
    vectors = build(matrix)
    put(vectors, 5, matrix[5] + 100)
    assert list(vectors.nearest(blob(vectors, matrix[5] + 100), 1, ALL, no_check, 10)) == [5]
    assert 5 not in vectors.nearest(blob(vectors, matrix[5]), 3, ALL, no_check, 10)


def test_an_unchanged_vector_causes_no_upkeep() -> None:
    matrix = points(300)
    vectors = build(matrix)
    put(vectors, 5, matrix[5])
    assert not vectors.has_upkeep


def test_a_document_with_many_vectors_is_added_in_several_steps() -> None:
    vectors, steps = build(points(600)), 0
    put(vectors, 600, *points(700, seed=1))
    while vectors.has_upkeep:
        assert vectors.nearest(blob(vectors, points(700, seed=1)[-1]), 1, ALL, no_check, 10) == {600: 0}
        vectors.keep_up()
        steps += 1
    assert steps > 5


def test_results_are_merged_from_several_graphs() -> None:
    matrix = points(1500)
    vectors = build(matrix, graph_rows_max=500)
    assert recall(vectors, matrix, points(20, seed=1)) >= 0.95
    assert vectors.scanned == 3 * 20


@pytest.mark.slow
def test_a_filter_yields_the_full_count_wherever_its_documents_are(large: tuple[Observed, np.ndarray]) -> None:
    vectors, matrix = large
    query = points(1, seed=1)[0]
    ranked = np.argsort(distances("L2", matrix, query)).tolist()
    for allowed, uses_graph in [
        (ranked[::2], True),
        (ranked[100:], True),
        (ranked[3000:], False),
        (ranked[-4:], False),
    ]:
        assert list(vectors.nearest(blob(vectors, query), 10, BitMap(allowed), no_check, 60)) == allowed[:10]
        assert (vectors.scanned < len(allowed)) == uses_graph


@pytest.mark.parametrize(("count", "ef_runtime"), [(2000, None), (10, 4096)])
def test_a_wide_search_is_replaced_by_a_scan(
    large: tuple[Observed, np.ndarray], count: int, ef_runtime: int | None
) -> None:
    vectors, matrix = large
    assert len(vectors.nearest(blob(vectors, matrix[0]), count, ALL, no_check, ef_runtime)) == count
    assert vectors.scanned == len(matrix)


@pytest.mark.parametrize("count", [1, 50, 200, 5000])
def test_a_range_query_finds_a_result_of_any_size(large: tuple[Observed, np.ndarray], count: int) -> None:
    vectors, matrix = large
    query = points(1, seed=2)[0]
    radius = np.sort(distances("L2", matrix, query))[count - 1 : count + 1].mean()
    assert len(vectors.within(blob(vectors, query), radius, ALL, no_check)) == count
    assert (vectors.scanned < len(matrix)) == (count <= 50)


@pytest.mark.slow
def test_copies_of_a_vector_do_not_hide_nearer_ones() -> None:
    matrix = points(3000)
    matrix[::2] = np.tile(matrix[1:11:2] / 4, (300, 1))
    vectors = build(matrix)
    assert recall(vectors, matrix, points(50, seed=1)) >= 0.97
    vectors.remove(0)
    assert vectors.within(blob(vectors, matrix[0]), 0, ALL, no_check).keys() == set(range(10, 3000, 10))
    assert vectors.scanned < 1500 + 128  # at most all copies, and one list of nodes


def test_vectors_of_extreme_length_are_found() -> None:
    matrix = points(600)
    matrix[7] *= 1e30
    matrix[8] *= 1e-30
    matrix[9] = 0
    vectors = build(matrix, metric="COSINE")
    for number in (7, 8):
        for query in (matrix[number], points(600)[number]):
            assert list(vectors.nearest(blob(vectors, query), 1, ALL, no_check, 10)) == [number]


@pytest.mark.slow
def test_replacing_all_vectors_many_times_keeps_the_recall_and_bounds_the_memory() -> None:
    matrix, rng = points(1000), np.random.default_rng(1)
    vectors = build(matrix)
    for number, components in zip(rng.integers(1000, size=6000).tolist(), points(6000, seed=2), strict=True):
        matrix[number] = components
        put(vectors, number, components)
        vectors.keep_up()
        assert len(vectors._rows) < 1700
    finish_upkeep(vectors)
    assert recall(vectors, matrix, points(50, seed=3)) >= 0.97
    scans = 0
    for query in points(20, seed=3):
        vectors.nearest(blob(vectors, query), 10, ALL, no_check, 20)
        scans += vectors.scanned >= 100
    assert scans <= 2  # a search that finds mostly dead rows is replaced by a scan


def test_removing_all_documents_frees_the_graphs_and_blocks() -> None:
    vectors = build(points(600), graph_rows_max=250)
    for number in range(600):
        vectors.remove(number)
    finish_upkeep(vectors)
    assert not vectors._all_graphs()
    assert not vectors._rows._blocks


def test_a_dropped_index_is_freed_in_steps() -> None:
    assert len(list(build(points(600), graph_rows_max=250).release())) == 3 + 1
