"""The index of one VECTOR field.

`base` validates vectors, `rows` stores them, and `flat` searches them exactly. `hnsw` adds graphs (`graph`), which only
narrow down the documents that are scanned, so both algorithms report the same distances. `saved` and `image` define
the saved form. All but `base` need the extra `search`.

A *vector row* is the place of one stored vector. A document may have several, and its distance is their smallest.
"""

from __future__ import annotations

from respkv.search.index.vectors.base import Vector, Vectors
from respkv.search.jobs import Compute, compute_inline
from respkv.search.libraries import load_vectors
from respkv.search.schema import VectorField

__all__ = ["Vector", "Vectors", "open_vectors"]


def open_vectors(field: VectorField, compute: Compute = compute_inline) -> Vectors:
    """An empty index. If usearch cannot be loaded, it validates vectors but stores none, and refuses queries."""
    if not load_vectors():
        return Vectors(field)
    if field.algorithm == "FLAT":
        from respkv.search.index.vectors.flat import FlatVectors

        return FlatVectors(field)
    from respkv.search.index.vectors.hnsw import HnswVectors

    return HnswVectors(field, compute=compute)
