"""The index of one VECTOR field.

`base` validates vectors, `rows` stores them, and `flat` searches them exactly. `hnsw` adds graphs (`graph`), which only
narrow down the documents that are scanned, so both algorithms report the same distances. All but `base` need the extra
`search`.

A *vector row* is the place of one stored vector. A document may have several, and its distance is their smallest.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import find_spec

from respkv.search.index.vectors.base import Vector, Vectors
from respkv.search.schema import VectorField

__all__ = ["Vector", "Vectors", "is_available", "open_vectors"]

_BLAS_THREADS = "OPENBLAS_NUM_THREADS"


def is_available() -> bool:
    """Whether the extra `search` is installed. This does not import it."""
    return all(find_spec(name) for name in ("numpy", "usearch"))


def open_vectors(field: VectorField) -> Vectors:
    """An empty index. Without the extra `search`, it validates vectors but stores none, and refuses queries."""
    if not is_available():
        return Vectors(field)
    _import_numpy_without_threads()
    if field.algorithm == "FLAT":
        from respkv.search.index.vectors.flat import FlatVectors

        return FlatVectors(field)
    from respkv.search.index.vectors.hnsw import HnswVectors

    return HnswVectors(field)


def _import_numpy_without_threads() -> None:
    """OpenBLAS starts a thread for each core when numpy loads it, although this package never calls it."""
    if "numpy" in sys.modules or _BLAS_THREADS in os.environ:
        return
    os.environ[_BLAS_THREADS] = "1"
    try:
        import_module("numpy")
    finally:
        del os.environ[_BLAS_THREADS]
