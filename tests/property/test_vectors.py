"""Compares vector indexes with brute force under random writes, with upkeep between them and during queries,
and across exports."""

from __future__ import annotations

import itertools
import random

import pytest
from pyroaring import BitMap

from respkv.search.index.vectors import image, saved
from respkv.search.index.vectors.flat import FlatVectors
from respkv.search.index.vectors.hnsw import HnswVectors
from tests.support.vectors import blob, distances, finish_upkeep, no_check, put, vector_field

DOCUMENTS = 700
DIMENSIONS = 4
COMPONENTS = ["FLOAT16", "BFLOAT16", "FLOAT32", "FLOAT64", "INT8", "UINT8"]
CASES = list(zip(COMPONENTS, itertools.cycle(["L2", "COSINE", "IP"])))

Model = dict[int, list[list[int]]]


def random_vector(rng: random.Random, component: str) -> list[int]:
    """Small integers, which every component type holds exactly."""
    if rng.random() < 0.01:
        return [0] * DIMENSIONS
    return [rng.randint(0 if component == "UINT8" else -100, 100) for _ in range(DIMENSIONS)]


def write(rng: random.Random, vectors: FlatVectors, model: Model, removed_share: float) -> int:
    number = rng.randrange(DOCUMENTS)
    old = model.pop(number, [])
    if rng.random() < removed_share:
        vectors.remove(number)
        return number
    kept = old[: rng.choice([0, 0, 0, 1, 2])]
    added = rng.choice([0, 1]) if kept else rng.choices([1, 3, 20], [90, 9, 1])[0]
    model[number] = kept + [random_vector(rng, vectors.field.component) for _ in range(added)]
    put(vectors, number, *model[number])
    return number


def restart(rng: random.Random, vectors: FlatVectors, empty: FlatVectors, model: Model, removed_share: float) -> None:
    """Restores `empty` from an export during which `vectors` changes."""
    changed, rate = set(), rng.choice([0, 1, 10])

    def change() -> None:
        for _ in range(rate):
            changed.add(write(rng, vectors, model, removed_share))
            vectors.keep_up()

    parts = []
    for part in vectors.export(change):
        parts.append(part)
        change()
    empty.restore(parts, BitMap(model), no_check)
    for number in changed:
        put(empty, number, *model.get(number, ()))


def compare(rng: random.Random, vectors: FlatVectors, model: Model) -> float:
    """Checks one query of each kind, and returns the recall of the nearest documents."""
    query, share = random_vector(rng, vectors.field.component), rng.choice([1, 1, 0.7, 0.02])
    among = BitMap(number for number in range(DOCUMENTS) if rng.random() < share)
    exact = {number: distances(vectors.field.metric, model[number], query).min() for number in among & BitMap(model)}
    count = rng.choice([0, 1, 5, 5, 1000])
    found = vectors.nearest(blob(vectors, query), count, among, vectors.keep_up, ef_runtime=10)
    assert len(found) == min(count, len(exact))
    assert found == pytest.approx({number: exact[number] for number in found}, abs=1e-6)
    assert list(found.values()) == sorted(found.values())
    if not found:
        return 1
    radius = sorted(exact.values())[len(found) - 1] + 1e-6
    within = vectors.within(blob(vectors, query), radius, among, vectors.keep_up)
    assert {number for number in exact if exact[number] <= radius - 5e-7} <= within.keys()
    assert all(exact[number] <= radius + 5e-7 for number in within)
    return sum(exact[number] <= radius for number in found) / len(found)


@pytest.mark.sample(6)
@pytest.mark.parametrize(("component", "metric"), CASES)
@pytest.mark.parametrize("algorithm", ["FLAT", "HNSW"])
def test_queries_match_brute_force(
    algorithm: str, component: str, metric: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saved, "PART_ROWS_MAX", 200)
    monkeypatch.setattr(saved, "PART_BYTES", 2000)
    monkeypatch.setattr(image, "PART_BYTES", 30_000)
    rng, model, recalls = random.Random(algorithm + component), {}, []
    field = vector_field(
        algorithm=algorithm, component=component, metric=metric, dimensions=DIMENSIONS, ef_construction=30
    )

    def create() -> FlatVectors:
        return FlatVectors(field) if algorithm == "FLAT" else HnswVectors(field, rows_min=100, graph_rows_max=800)

    vectors = create()
    for removed_share in (0, 0.1, 0.1, 0.99, 0.99, 0, 0.1):
        upkeep_share = rng.choice([0.05, 1])
        for step in range(600):
            write(rng, vectors, model, removed_share)
            if rng.random() < upkeep_share:
                vectors.keep_up()
            if step % 150 == 0:
                recalls.append(compare(rng, vectors, model))
        if rng.random() < 0.6:
            exported, vectors = vectors, create()
            restart(rng, exported, vectors, model, removed_share)
    assert sum(recalls) / len(recalls) >= (1 if algorithm == "FLAT" else 0.95)
    assert len(vectors) == sum(len(set(map(tuple, each))) for each in model.values())
    for number in model:
        vectors.remove(number)
    finish_upkeep(vectors)
    assert len(vectors._rows) == 0
