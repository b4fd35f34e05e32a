"""Indexes that are too large for one layer, one chunk or one part of an export."""

from __future__ import annotations

import random
import tracemalloc

import pytest
from pyroaring import BitMap

from respkv.search.arrays import CHUNK_ITEMS, np
from respkv.search.index import Index
from respkv.search.index.ordering import Order
from respkv.search.index.postings import no_check
from tests.support.indexes import found, new_index, put, scores_of, select

WORDS = [f"w{number}" for number in range(1500)]


def long_text(rng: random.Random) -> dict[str, str]:
    return {"t": " ".join(rng.choices(WORDS, k=rng.randrange(1000, 2000)))}


@pytest.mark.slow
def test_scores_do_not_depend_on_layers_and_parts() -> None:
    rng, index, documents = random.Random(1), new_index("SCHEMA t TEXT"), {}
    for _ in range(1500):
        key = f"k{rng.randrange(700)}"
        documents[key] = long_text(rng)
        put(index, key, documents[key])
    fresh = new_index("SCHEMA t TEXT", **dict(sorted(documents.items())))
    for query in ("w1*|w2*|w3*", "w7 -w8 ~w9", '"w1 w2"|w3'):
        expected = scores_of(fresh, select(fresh, query, scorer="BM25"), len(documents))
        assert scores_of(index, select(index, query, scorer="BM25"), 20) == dict(list(expected.items())[:20])
    phrase = " ".join(documents[key]["t"].split()[:2])
    assert found(index, f'"{phrase}"').split() == sorted(
        k for k in documents if f" {phrase} " in f" {documents[k]['t']} "
    )


@pytest.mark.slow
def test_outdated_records_are_freed() -> None:
    rng, index = random.Random(1), new_index("SCHEMA t TEXT")
    entries = [index.analyze({b"t": long_text(rng)["t"].encode()}, no_check) for _ in range(2)]
    tracemalloc.start()
    try:
        for number in range(800):
            index.put(b"%d" % number, entries[number % 2])
        full, _ = tracemalloc.get_traced_memory()
        assert 0.9 < index.memory_bytes / full < 1.3
        for number in range(80, 800):
            index.remove(b"%d" % number)
        assert tracemalloc.get_traced_memory()[0] < full / 4
    finally:
        tracemalloc.stop()


def test_a_frequency_may_exceed_a_byte() -> None:
    index = new_index("SCHEMA t TEXT", a={"t": "x"})
    assert found(index, "x") == "a"
    put(index, "b", {"t": "x " * 70_000})
    evidence = select(index, "x", scorer="BM25").evidence([0, 1], no_check)
    assert [each.hits[0][2] for each in evidence] == [1, 70_000]


@pytest.fixture(scope="module")
def keys_only() -> Index:
    index = new_index("SCHEMA n NUMERIC")
    for number in range(CHUNK_ITEMS + 5000):
        index.put(b"%06d" % (number * 7919 % 1_000_003), {})
    return index


@pytest.mark.sample(3)
@pytest.mark.slow
@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("count", [1, 10, 3000])
def test_the_first_of_many_chunks_are_those_of_a_sort(keys_only: Index, count: int, descending: bool) -> None:
    rng, numbers = random.Random(count), keys_only.numbers
    strings = [rng.choice([None, b"", b"a", b"a\0", b"b"]) for _ in numbers]
    floats = [float(number // 3) for number in numbers]
    orders = [Order(np.array(strings, object).take, descending), Order(np.array(floats).take, not descending)]
    expected = sorted(numbers, key=keys_only.key_of)
    expected.sort(key=floats.__getitem__, reverse=not descending)
    expected = sorted(
        (each for each in expected if strings[each] is not None), key=strings.__getitem__, reverse=descending
    )
    assert BitMap(keys_only.first(numbers, orders, count, no_check)) == BitMap(expected[:count])


def test_a_key_that_moves_during_an_export_is_restored_once() -> None:
    index = new_index("SCHEMA t TAG", **{key: {"t": key * 600_000} for key in "abcd"})
    export = index.export(no_check)
    parts = [next(export)]
    index.remove(b"d")
    index.remove(b"a")
    put(index, "e", {"t": "x"})
    put(index, "a", {"t": "y"})
    restored = new_index("SCHEMA t TAG")
    restored.restore([*parts, *export], no_check)
    assert (found(restored, "*"), found(restored, "@t:{y}"), len(restored)) == ("a b c", "a", 3)


@pytest.mark.parametrize("other", ["SCHEMA t TEXT", "SCHEMA t TAG u TAG", "SCHEMA t NUMERIC"])
def test_the_export_of_another_definition_is_refused(other: str) -> None:
    with pytest.raises(ValueError, match=r"does not fit|argument"):
        new_index(other).restore(new_index("SCHEMA t TAG", a={"t": "x"}).export(no_check), no_check)
