"""Builds small HNSW indexes of random points, and measures their recall."""

from __future__ import annotations

import numpy as np
from pyroaring import BitMap

from respkv.search.index.vectors.hnsw import HnswVectors
from tests.support.vectors import blob, distances, finish_upkeep, no_check, put, vector_field

DIMENSIONS = 8
ALL = BitMap(range(10_000))


class Observed(HnswVectors):
    """Counts the documents of the last scan, which shows whether a graph was used."""

    scanned = 0

    def _scan(self, query, numbers, check):
        self.scanned = len(numbers)
        return super()._scan(query, numbers, check)


def points(count: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=(count, DIMENSIONS)).astype(np.float32)


def build(matrix: np.ndarray, graph_rows_max: int = 10_000, **attributes: object) -> Observed:
    field = vector_field(algorithm="HNSW", dimensions=DIMENSIONS, ef_construction=40, **attributes)
    vectors = Observed(field, rows_min=200, graph_rows_max=graph_rows_max)
    for number, components in enumerate(matrix):
        put(vectors, number, components)
    finish_upkeep(vectors)
    return vectors


def recall(vectors: Observed, matrix: np.ndarray, queries: np.ndarray, ef_runtime: int = 20) -> float:
    """The share of the results that are as near as the tenth nearest row of `matrix`."""
    hits = 0
    for query in queries:
        exact = distances(vectors.field.metric, matrix, query)
        found = vectors.nearest(blob(vectors, query), 10, ALL, no_check, ef_runtime)
        hits += (exact[list(found)] <= np.sort(exact)[9]).sum()
    return hits / (10 * len(queries))
