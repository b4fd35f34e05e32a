"""Validation of vectors, and exact search."""

from __future__ import annotations

import math
import os
import struct
import subprocess
import sys

import numpy as np
import pytest
from pyroaring import BitMap

from respkv.replies.reply import RespError
from respkv.search.index.vectors import open_vectors
from tests.support.cluster import ROOT
from tests.support.vectors import blob, no_check, put, vector_field

ALL = BitMap(range(100_000))


@pytest.mark.parametrize(
    ("component", "expected"),
    [
        ("FLOAT16", b"\x00\x3c\x00\x42"),
        ("BFLOAT16", b"\x80\x3f\x40\x40"),
        ("FLOAT32", struct.pack("<2f", 1, 3)),
        ("FLOAT64", struct.pack("<2d", 1, 3)),
        ("INT8", b"\x01\x03"),
        ("UINT8", b"\x01\x03"),
    ],
)
def test_a_json_array_and_a_blob_give_the_same_vector(component: str, expected: bytes) -> None:
    vectors = open_vectors(vector_field(component=component))
    assert vectors.parse([1, 3]) == vectors.parse(expected) == (expected, math.hypot(1, 3))


@pytest.mark.parametrize("scale", [1e-300, 1e-160, 0, 1e300])
def test_a_norm_neither_overflows_nor_vanishes(scale: float) -> None:
    assert open_vectors(vector_field(component="FLOAT64")).parse([scale, 0]).norm == scale


def test_bfloat16_rounds_to_nearest_with_ties_to_even() -> None:
    vectors = open_vectors(vector_field(component="BFLOAT16", dimensions=3))
    assert vectors.parse([1 + 2**-8, 1 + 3 * 2**-8, 1.005]) == vectors.parse([1, 1 + 2**-6, 1 + 2**-7])


@pytest.mark.parametrize(
    ("component", "value", "reason"),
    [
        ("FLOAT32", b"1234", "expected a vector of 8 bytes, but got 4"),
        ("FLOAT32", struct.pack("<2f", 1, math.nan), "NaN or infinity"),
        ("FLOAT32", b"\x01\x00\x80\x7f" * 2, "NaN or infinity"),
        ("FLOAT16", struct.pack("<2e", -math.inf, 1), "NaN or infinity"),
        ("BFLOAT16", b"\x00\x00\xc0\x7f", "NaN or infinity"),
        ("BFLOAT16", [3.4e38, 0], "NaN or infinity"),
        ("FLOAT32", [1e39, 0], "not a valid FLOAT32"),
        ("FLOAT64", [10**400, 0], "not a valid FLOAT64"),
        ("FLOAT16", [70_000, 0], "not a valid FLOAT16"),
        ("INT8", [128, 0], "not a valid INT8"),
        ("INT8", [1.5, 0], "not a valid INT8"),
        ("UINT8", [-1, 0], "not a valid UINT8"),
        *[("FLOAT32", bad, "an array of 2 numbers") for bad in ([1], [1, True], [1, "2"], [[1], [2]], "ab", None)],
    ],
)
def test_an_invalid_vector_is_refused_with_the_reason(component: str, value: object, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        open_vectors(vector_field(component=component)).parse(value)


def test_an_invalid_query_vector_is_refused_even_by_an_empty_index() -> None:
    vectors = open_vectors(vector_field())
    with pytest.raises(RespError, match=r"blob size \(3\) does not match index's expected size \(8\)"):
        vectors.nearest(b"abc", 1, ALL, no_check)
    with pytest.raises(RespError, match="NaN or infinity"):
        vectors.within(struct.pack("<2f", 1, math.nan), 1, ALL, no_check)


@pytest.mark.parametrize(
    ("metric", "expected"), [("L2", [1, 13, 9, 4]), ("IP", [-1, 1, 3, 1]), ("COSINE", [0, 1, 2, 1])]
)
def test_distances_are_those_of_redis(metric: str, expected: list[float]) -> None:
    vectors = open_vectors(vector_field(metric=metric))
    for number, components in enumerate([[1, 0], [0, 3], [-1, 0], [0, 0]]):
        put(vectors, number, components)
    assert vectors.nearest(blob(vectors, [2, 0]), 9, ALL, no_check) == dict(enumerate(expected))


def test_a_distance_that_overflows_is_infinite() -> None:
    vectors = open_vectors(vector_field(metric="IP"))
    put(vectors, 0, [1e30, -1e30])
    assert math.isinf(vectors.nearest(blob(vectors, [1e30, 1e30]), 1, ALL, no_check)[0])


def test_a_radius_is_inclusive_and_not_rounded() -> None:
    vectors = open_vectors(vector_field())
    put(vectors, 0, [2, 0])
    assert vectors.within(bytes(8), 4, ALL, no_check) == {0: 4}
    assert vectors.within(bytes(8), 4 - 1e-12, ALL, no_check) == {}


def test_only_the_nearest_documents_are_sorted() -> None:
    vectors, compared = open_vectors(vector_field()), set()
    for number in range(500):
        put(vectors, number, [500 - number, 0])
    found = vectors.nearest(bytes(8), 3, ALL, no_check, key_of=compared.add)
    assert list(found) == [499, 498, 497]
    assert compared == set(found)


def test_ties_are_ordered_by_key() -> None:
    vectors = open_vectors(vector_field())
    for number in range(5000):
        put(vectors, number, [1, 1])
    assert list(vectors.nearest(bytes(8), 3, ALL, no_check, key_of=lambda number: -number)) == [4999, 4998, 4997]


@pytest.mark.parametrize("metric", ["L2", "IP", "COSINE"])
def test_a_distance_does_not_depend_on_the_other_rows_of_a_scan(metric: str) -> None:
    vectors = open_vectors(vector_field(metric=metric, dimensions=387))
    query, *matrix = np.random.default_rng(0).normal(size=(24, 387))
    for number, components in enumerate(matrix):
        put(vectors, number, components)
    for number, distance in vectors.within(blob(vectors, query), math.inf, ALL, no_check).items():
        assert vectors.nearest(blob(vectors, query), 1, BitMap([number]), no_check) == {number: distance}


def test_a_scan_calls_the_check_between_blocks() -> None:
    vectors, checks = open_vectors(vector_field(dimensions=32_768, component="INT8")), []
    vector = vectors.parse(bytes(32_768))
    for number in range(40):
        vectors.put(number, [vector])
    vectors.nearest(vector.blob, 1, ALL, lambda: checks.append(1))
    assert len(checks) >= 10


@pytest.mark.parametrize("algorithm", ["FLAT", "HNSW"])
def test_each_removal_lowers_the_memory(algorithm: str) -> None:
    vectors = open_vectors(vector_field(algorithm=algorithm))
    put(vectors, 0, [1, 2])
    one = vectors.memory_bytes
    put(vectors, 1, [1, 2], [3, 4])
    assert vectors.memory_bytes == 3 * one > 0
    vectors.remove(1)
    vectors.remove(7)
    assert vectors.memory_bytes == one


def run_python(code: str) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    preamble = """
import os, sys
from pyroaring import BitMap
from respkv.search.index.vectors import open_vectors
from respkv.search.libraries import has_usearch
from respkv.search.schema import VectorField
field = VectorField(identifier=b"v", name=b"v", algorithm="HNSW", component="INT8", dimensions=2, metric="L2")
"""
    command = [sys.executable, "-c", preamble + code]
    return subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.mark.slow
def test_the_extra_is_imported_on_first_use_and_starts_no_threads() -> None:
    code = """
print(has_usearch(), "usearch" in sys.modules)
vectors = open_vectors(field)
for number in range(1000):
    vectors.put(number, [vectors.parse([number % 100 + 1, number // 100])])
while vectors.has_upkeep:
    vectors.keep_up()
vectors.nearest(b"ab", 1, BitMap(range(1000)), lambda: None, 10)
print(len(os.listdir("/proc/self/task")), "OPENBLAS_NUM_THREADS" in os.environ)
"""
    assert run_python(code) == "True False\n1 False\n"


@pytest.mark.slow
def test_growing_and_restored_graphs_keep_the_heap_intact() -> None:
    """With usearch 2.26.0, the process aborts. `make lowest` runs this with the oldest release that we accept."""
    code = """
vectors, check = open_vectors(field), lambda: None
for end in (1500, 1800):
    for number in range(len(vectors), end):
        vectors.put(number, [vectors.parse([number % 100 + 1, number // 100])])
    while vectors.has_upkeep:
        vectors.keep_up()
    parts, vectors = vectors.export(check), open_vectors(field)
    vectors.restore(parts, BitMap(range(end)), check)
    print(*vectors.nearest(bytes([1, 17]), 1, BitMap(range(end)), check, 10))
"""
    assert run_python(code).split() == ["1400", "1700"]


def test_without_the_extra_writes_succeed_and_queries_name_the_remedy() -> None:
    code = """
sys.modules["usearch"] = None
vectors = open_vectors(field)
vectors.put(0, [vectors.parse(b"ab")])
print(has_usearch(), vectors.memory_bytes, vectors.has_upkeep)
for query in (vectors.nearest, vectors.within):
    try:
        query(b"ab", 1, BitMap([0]), lambda: None)
    except Exception as error:
        print(type(error).__name__, "pip install 'respkv[search]'" in str(error))
"""
    assert run_python(code).endswith("\nFalse 0 False\nRespError True\nRespError True\n")
