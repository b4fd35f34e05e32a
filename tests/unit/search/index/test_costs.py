"""The memory of an index, and the work that must not grow with it."""

from __future__ import annotations

import gc
import random
import tracemalloc
from itertools import pairwise
from types import FunctionType

import pytest

from respkv.search.index import Index
from respkv.search.index.postings import no_check
from respkv.search.query.tree import Affix, Tags
from tests.support.indexes import new_index, put

DECLARATION = "SCHEMA id TAG group TAG n NUMERIC t TEXT SORTABLE"
COUNT = 3000


def fill(index: Index, count: int) -> Index:
    rng = random.Random(1)
    for number in range(count):
        text = " ".join(f"word{rng.randrange(2000)}s" for _ in range(3))
        put(index, f"doc:{number}", {"id": f"ID{number}", "group": number // 10, "n": rng.random(), "t": text})
    index.counts()  # posts the waiting texts
    return index


@pytest.fixture
def index() -> Index:
    return fill(new_index(DECLARATION), COUNT)


@pytest.mark.slow
def test_the_memory_estimate_is_close_and_falls_with_removals() -> None:
    index = new_index(DECLARATION)
    tracemalloc.start()
    try:
        fill(index, COUNT)
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    full = index.memory_bytes
    assert 0.9 < full / allocated < 1.3  # tracemalloc sees neither bitmaps nor the allocator's padding
    for start, remaining in ((0, 0.7), (1, 0)):
        for number in range(start, COUNT, 2):
            index.remove(b"doc:%d" % number)
        index.counts()
        assert index.memory_bytes <= remaining * full


@pytest.mark.slow
def test_the_garbage_collector_does_not_visit_each_document(index: Index) -> None:
    shared = (type, FunctionType)  # through their modules, they refer to the whole process
    pending, seen, visited = [index], {id(index)}, 0
    while pending:
        for each in gc.get_referents(pending.pop()):
            visited += 1
            if gc.is_tracked(each) and not isinstance(each, shared) and id(each) not in seen:
                seen.add(id(each))
                pending.append(each)
    assert visited < COUNT // 5


def test_a_selective_query_does_as_much_work_in_a_large_index(index: Index) -> None:
    def checks_in(index: Index) -> int:
        checks = []
        selection = index.select(Tags(b"group", ("1",)), index.numbers, lambda: checks.append(1))
        assert len(index.first(selection.numbers, [], 10, lambda: checks.append(1))) == 10
        return len(checks)

    assert checks_in(index) == checks_in(fill(new_index(DECLARATION), 20))


def test_scoring_does_no_work_for_each_document(index: Index) -> None:
    checks = []
    selection = index.select(Affix("word1", "prefix"), index.numbers, no_check, scorer="BM25")
    assert len(index.first(selection.numbers, selection.by_score(lambda: checks.append(1)), 10, no_check)) == 10
    assert len(selection.numbers) > 100 * len(checks) > 0


def test_an_index_is_released_in_steps() -> None:
    index = new_index("SCHEMA n NUMERIC")
    empty_steps = sum(1 for _ in new_index("SCHEMA n NUMERIC").release())
    for number in range(10_000):
        index.put(b"%d" % number, index.analyze({b"n": b"%d" % number}, no_check))
    assert sum(1 for _ in index.release()) >= empty_steps + 5


def test_the_long_texts_of_a_document_are_posted_one_field_at_a_time() -> None:
    index = new_index("SCHEMA a TEXT b TEXT c TEXT", large=dict.fromkeys("abc", "word " * 5000))
    posted = []
    index.after_change(lambda: posted.append(sum(text.length > 0 for text in index._texts)))
    assert posted == [0, 1, 2, 3]


@pytest.mark.slow
def test_one_step_adds_a_bounded_number_of_new_terms() -> None:
    index = new_index("SCHEMA t TEXT NOSTEM")
    (text,), terms = index._texts, [0]
    for number in range(1000):
        put(index, str(number), {"t": " ".join(f"{number}x{word}" for word in range(400))})
        index.after_change(no_check)
        terms.append(text.terms)
    assert 0 < max(after - before for before, after in pairwise(terms)) <= 10_000
