"""Exporting and restoring vector indexes. `tests/property/test_vectors.py` also changes them during an export."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable
from pathlib import Path

import msgspec
import numpy as np
import pytest
import usearch
from pyroaring import BitMap

from respkv.search.index.vectors import Vectors, image, open_vectors, saved
from tests.support.hnsw import ALL, Observed, build, points, recall
from tests.support.vectors import blob, finish_upkeep, no_check, put, vector_field


def restored(vectors: Observed, parts: Iterable[bytes] | None = None, numbers: BitMap = ALL) -> Observed:
    other = Observed(vectors.field, vectors._rows_min, vectors._graph_rows_max)
    other.restore(vectors.export(no_check) if parts is None else parts, numbers, no_check)
    return other


@pytest.fixture(scope="module")
def original() -> Observed:
    return build(points(600))


@pytest.fixture
def forks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(image, "IN_PROCESS_BYTES_MAX", 0)
    monkeypatch.setattr(image, "PART_BYTES", 1000)


def test_restored_graphs_give_the_same_results_without_upkeep() -> None:
    matrix = points(1200)
    matrix[1::50] = matrix[0]
    matrix[7] *= 1e30
    vectors = build(matrix, graph_rows_max=600, metric="COSINE")
    other = restored(restored(vectors))
    assert (other.has_upkeep, other.memory_bytes, len(other._rows)) == (False, vectors.memory_bytes, 1200)
    for query in (blob(vectors, each) for each in matrix[:20]):
        assert other.nearest(query, 5, ALL, no_check, 10) == vectors.nearest(query, 5, ALL, no_check, 10)
        assert other.scanned == vectors.scanned


def test_only_the_given_documents_are_restored(original: Observed) -> None:
    other = restored(original, numbers=BitMap(range(0, 500, 2)))
    assert other.within(bytes(32), np.inf, ALL, no_check).keys() == set(range(0, 500, 2))
    finish_upkeep(other)
    assert len(other._rows) == len(other) == 250


@pytest.mark.slow
def test_restarts_keep_the_recall_and_do_not_accumulate_graphs() -> None:
    matrix = points(2000)
    vectors = build(matrix[:500])
    for start in range(500, 2000, 100):
        vectors = restored(vectors)
        for number in range(start, start + 100):
            put(vectors, number, matrix[number])
        finish_upkeep(vectors)
        assert len(vectors._graphs) <= 5
    assert recall(vectors, matrix, points(30, seed=1)) >= 0.97
    assert vectors.scanned < 500


def test_a_graph_that_is_dropped_during_its_export_loses_no_document() -> None:
    matrix = points(900)
    matrix[500:] = matrix[:400]
    vectors = restored(build(matrix))
    export = vectors.export(no_check)
    parts = [next(export), next(export)]
    for number in range(500):
        vectors.remove(number)
    finish_upkeep(vectors)
    other = restored(vectors, [*parts, *export], BitMap(range(500, 900)))
    finish_upkeep(other)
    assert other.nearest(blob(other, matrix[600]), 1, ALL, no_check, 10) == {600: 0}
    assert len(other._rows) == 400


def test_a_vector_that_was_exported_twice_is_stored_once_after_the_next_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved, "PART_ROWS_MAX", 1)
    vectors, other = open_vectors(vector_field()), open_vectors(vector_field())
    put(vectors, 0, [1, 1], [2, 2])
    export = vectors.export(no_check)
    parts = [next(export), next(export)]
    vectors.remove(0)
    put(vectors, 0, [2, 2], [1, 1])
    other.restore([*parts, *export], ALL, no_check)
    put(other, 0, [1, 1])
    assert len(other) == 1


def test_an_export_yields_while_it_skips_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved, "PART_ROWS_MAX", 10)
    vectors, other = open_vectors(vector_field()), open_vectors(vector_field())
    for number in range(100):
        put(vectors, number, [number, 0])
    for number in range(99):
        vectors.remove(number)
    parts = list(vectors.export(no_check))
    other.restore(parts, ALL, no_check)
    assert len(parts) > 10
    assert other.nearest(bytes(8), 5, ALL, no_check) == {99: 99**2}


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


@pytest.mark.slow
def test_restored_vectors_are_held_once_and_freed_with_their_rows() -> None:
    vectors = Observed(vector_field(algorithm="HNSW", dimensions=16_384, m=2, ef_construction=2), rows_min=10)
    for number, components in enumerate(np.random.default_rng(0).random((400, 16_384), np.float32)):
        vectors.put(number, [vectors.parse(components.tobytes())])
    finish_upkeep(vectors)
    parts = list(vectors.export(no_check))
    assert max(map(len, parts)) < 2 * saved.PART_BYTES
    before = resident_bytes()
    other = restored(vectors, parts)
    assert resident_bytes() - before < 1.3 * other.memory_bytes
    for number in range(8, 400):
        other.remove(number)
    finish_upkeep(other)
    assert resident_bytes() - before < 0.3 * vectors.memory_bytes
    assert other.nearest(vectors._rows[7].tobytes(), 1, ALL, no_check) == {7: 0}


def wait_for_children() -> None:
    for thread in threading.enumerate():
        if thread.name == "graph-saver":
            thread.join()


@pytest.mark.usefixtures("forks")
def test_a_child_process_writes_the_graph_as_it_was_at_the_start() -> None:
    matrix = points(600)
    vectors = build(matrix)
    export = vectors.export(no_check)
    parts = [next(export), next(export)]
    put(vectors, 600, points(1, seed=1)[0])
    finish_upkeep(vectors)
    other = restored(vectors, [*parts, *export])
    assert (len(other), other.has_upkeep) == (600, False)
    assert recall(other, matrix, points(20, seed=1)) >= 0.95


@pytest.mark.usefixtures("forks")
def test_a_child_process_keeps_no_descriptor_and_ends_with_an_abandoned_export() -> None:
    export = build(points(2000)).export(no_check)  # more than a pipe holds
    reader, writer = os.pipe()
    next(export), next(export)
    os.close(writer)
    with open(reader, "rb") as pipe:
        assert pipe.read() == b""
    del export
    wait_for_children()


@pytest.mark.usefixtures("forks")
def test_the_failure_of_a_child_process_fails_the_export(original: Observed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(image.Index, "save", lambda *_: 1 / 0)
    with pytest.raises(OSError, match="exited early"):
        list(original.export(no_check))


def test_malformed_parts_are_refused(original: Observed) -> None:
    header, start, data, labels, end = original.export(no_check)
    encode, size = msgspec.msgpack.encode, msgspec.msgpack.decode(start)[2]
    outside = np.array([(600, 0, 1)], saved.LABEL).tobytes()
    for parts in [
        [],
        [header, start, data, labels],
        [header, start, labels, end],
        [header, start, data, data, labels, end],
        [header, end, end],
        [header, start, data[:-1], labels, end],
        [header, start, encode(saved.Image(bytes(size))), labels, end],
        [header, start, data, encode(saved.Labels(outside)), end],
        [header, encode(saved.Matrix(bytes(32), outside)), end],
        [header, encode(saved.Matrix(bytes(31), b"")), end],
        *([header, encode(saved.GraphStart(*bad)), data, end] for bad in [(599, size), (0, size), (600, 1 << 62)]),
    ]:
        with pytest.raises(ValueError, match=r"."):
            restored(original, parts)


def test_parts_from_another_installation_or_field_are_refused(
    original: Observed, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts, without_extra = list(original.export(no_check)), Vectors(original.field)
    without_extra.restore(without_extra.export(no_check), ALL, no_check)
    with pytest.raises(ValueError, match="cannot be loaded"):
        without_extra.restore(parts, ALL, no_check)
    with pytest.raises(ValueError, match="malformed"):
        restored(original, without_extra.export(no_check))
    with pytest.raises(ValueError, match="another field"):
        restored(build(points(0), metric="IP"), parts)
    monkeypatch.setattr(usearch, "__version__", "2.0.0")
    with pytest.raises(ValueError, match="another version"):
        restored(original, parts)
