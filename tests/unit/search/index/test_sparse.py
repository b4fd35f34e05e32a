"""Documents that have few of their index's fields."""

from __future__ import annotations

import cProfile
from typing import Any

import pytest

from respkv.search.index import Index
from respkv.search.index.postings import no_check
from tests.support.indexes import found, new_index, put

KINDS = ("TEXT", "TAG", "NUMERIC", "GEO", "VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2")


def schema(count: int, prefix: str = "") -> str:
    return "SCHEMA " + " ".join(f"{prefix}f{at} AS f{at} {KINDS[at % len(KINDS)]}" for at in range(count))


@pytest.mark.parametrize(
    ("kind", "prefix", "content"), [("HASH", "", {"f1": "x"}), ("JSON", "$.a.", {"a": {"f1": "x"}})]
)
def test_fields_that_a_document_lacks_add_no_calls_to_its_write(kind: str, prefix: str, content: Any) -> None:
    def calls(fields: int) -> int:
        index = new_index(f"ON {kind} {schema(fields, prefix)}", first=content)
        with cProfile.Profile() as profile:
            put(index, "second", content)
            index.remove(b"first")
            index.after_change(no_check)
        return sum(each.callcount for each in profile.getstats())

    assert calls(250) <= calls(2) + 10


def test_a_document_loses_its_fields_after_an_extension_and_a_restore() -> None:
    narrow = new_index(f"SCORE_FIELD score {schema(7)}", a={"f0": "tea", "f6": "x", "score": 0.5})
    wide = narrow.extended(new_index(f"SCORE_FIELD score {schema(100)}").definition)
    put(wide, "b", {"f95": "tea", "f96": "x"})
    (restored := Index(wide.definition)).restore(wide.export(no_check), no_check)
    for index in (wide, restored):
        assert found(index, "tea (@f6:{x}|@f96:{x})") == "a b"
        numbers = [put(index, key, {"f2": 1}) for key in "ab"]
        assert found(index, "tea|@f6:{x}|@f96:{x}") == ""
        assert index.document_scores(numbers).tolist() == [1, 1]


def test_a_vector_that_was_added_during_an_export_can_be_removed_after_the_restore() -> None:
    index = new_index(schema(5), a={"f1": "x"}, b={"f4": b"bb"})
    first = next(parts := index.export(no_check))
    put(index, "a", {"f4": b"aa"})
    (restored := Index(index.definition)).restore([first, *parts], no_check)
    put(restored, "a", {"f1": "x"})
    assert 2 * restored.counts().vector_bytes == index.counts().vector_bytes
