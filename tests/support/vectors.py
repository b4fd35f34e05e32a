"""Vector fields, random vectors and brute-force distances for the tests of vector search."""

from __future__ import annotations

from typing import Any

import numpy as np

from respkv.search.index.vectors import Vectors
from respkv.search.schema import VectorField


def vector_field(**attributes: Any) -> VectorField:
    defaults = {"algorithm": "FLAT", "component": "FLOAT32", "dimensions": 2, "metric": "L2"}
    return VectorField(identifier=b"v", name=b"v", **defaults | attributes)


def no_check() -> None:
    pass


def put(vectors: Vectors, number: int, *components: Any) -> None:
    """Stores a document with one vector for each list or array."""
    vectors.put(number, [vectors.parse(np.asarray(each).tolist()) for each in components])


def blob(vectors: Vectors, components: Any) -> bytes:
    return vectors.parse(np.asarray(components).tolist()).blob


def finish_upkeep(vectors: Vectors) -> None:
    while vectors.has_upkeep:
        vectors.keep_up()


def distances(metric: str, matrix: Any, query: Any) -> np.ndarray:
    """The distance of each row of `matrix` from `query`, in double precision."""
    matrix, query = np.asarray(matrix, np.float64), np.asarray(query, np.float64)
    if metric == "L2":
        return ((matrix - query) ** 2).sum(axis=1)
    products = (matrix * query).sum(axis=1)
    if metric == "IP":
        return 1 - products
    norms = np.sqrt((matrix**2).sum(axis=1) * (query**2).sum())
    return 1 - products / np.where(norms, norms, 1)


def embeddings(count: int, dimensions: int, seed: int = 0) -> np.ndarray:
    """Unit vectors that resemble text embeddings: 200 overlapping clusters in 48 dimensions, with noise in all."""
    rng, latent = np.random.default_rng(seed), 48
    projection = rng.normal(size=(latent, dimensions)) / np.arange(1, latent + 1)[:, None] ** 0.25
    points = rng.normal(size=(200, latent))[rng.integers(200, size=count)] + rng.normal(size=(count, latent))
    signal = _unit((points @ projection).astype(np.float32))
    return _unit(signal + 0.3 * _unit(rng.standard_normal((count, dimensions), np.float32)))


def _unit(matrix: np.ndarray) -> np.ndarray:
    return matrix / np.linalg.norm(matrix, axis=1, keepdims=True)
