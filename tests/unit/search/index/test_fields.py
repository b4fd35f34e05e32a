"""TAG and NUMERIC fields, sorting, and documents that cannot be indexed."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.search.index import NotIndexable
from respkv.search.index.extraction import STRINGS_BYTES_MAX, VALUES_MAX, VECTORS_MAX
from respkv.search.index.postings import no_check
from tests.support.indexes import first_keys, found, new_index, put


@pytest.mark.parametrize(
    ("field", "value", "tags"),
    [
        ("SCHEMA t TAG", " Red , dark blue,,red", [b"dark blue", b"red"]),
        ("SCHEMA t TAG SEPARATOR ; CASESENSITIVE", "Red;red;a,b", [b"Red", b"a,b", b"red"]),
        ("SCHEMA t TAG INDEXEMPTY", "a,", [b"", b"a"]),
        ("SCHEMA t TAG", "É".encode() + b"\xff", ["é".encode() + b"\xff"]),
        ("ON JSON SCHEMA $.t AS t TAG", "A,b", [b"a,b"]),
        ("ON JSON SCHEMA $.t AS t TAG", ["x", None, True], [b"true", b"x"]),
        ("ON JSON SCHEMA $.t[*].x AS t TAG SEPARATOR ,", [{"x": "a,b"}, {"x": "c"}], [b"a", b"b", b"c"]),
    ],
)
def test_a_value_is_split_into_tags(field: str, value: Any, tags: list[bytes]) -> None:
    index = new_index(field, a={"t": value})
    assert list(index.tag_values(b"t", index.numbers, no_check)) == tags


@pytest.mark.parametrize(
    ("query", "keys"),
    [
        ("@t:{RED}", "a b"),
        ("@t:{green | dark red}", "b c"),
        ("@t:{red} @t:{green}", "b"),
        ("@t:{dark}", ""),
        ("@t:{gr*}", "b"),
        ("@t:{*red}", "a b c"),
        ("@t:{*ark*}", "c"),
        ('@t:{""}', "d"),
        ("ismissing(@t)", "e"),
        ("-@t:{red}", "c d e"),
        ("@exact:{Red}", "a"),
        ("@exact:{red}", ""),
        ("@hidden:{red}", ""),
    ],
)
def test_a_tag_query_finds_documents(query: str, keys: str) -> None:
    index = new_index(
        "SCHEMA t TAG INDEXEMPTY INDEXMISSING t AS exact TAG CASESENSITIVE t AS hidden TAG NOINDEX SORTABLE",
        a={"t": "Red"},
        b={"t": "RED,green"},
        c={"t": "dark red"},
        d={"t": ""},
        e={},
    )
    assert found(index, query) == keys


@pytest.mark.parametrize(
    ("bounds", "keys"),
    [
        ("0 0", "b"),
        ("0 2.5", "b c"),
        ("(0 2.5", "c"),
        ("0 (2.5", "b"),
        ("(0 (0", ""),
        ("3 2", ""),
        ("-inf +inf", "a b c d e"),
        ("(-inf (+inf", "b c d"),
        ("(+inf +inf", ""),
        ("1000 1000", "d"),
    ],
)
def test_a_range_includes_its_bounds_unless_it_excludes_them(bounds: str, keys: str) -> None:
    values = {"a": "-inf", "b": "-0", "c": "2.5", "d": "1e3", "e": "inf"}
    index = new_index("SCHEMA n NUMERIC", none={}, **{key: {"n": value} for key, value in values.items()})
    assert found(index, f"@n:[{bounds}]") == keys


def test_null_and_an_empty_array_are_neither_values_nor_missing() -> None:
    index = new_index("ON JSON SCHEMA $.n AS n NUMERIC INDEXMISSING", a={"n": None}, b={"n": []}, c={}, d={"n": [1, 9]})
    assert [found(index, query) for query in ("ismissing(@n)", "@n:[-inf inf]", "@n:[2 8]")] == ["c", "d", ""]


@pytest.mark.parametrize(
    ("field", "values", "ascending", "descending"),
    [
        ("NUMERIC", ["10", "9", "10"], "b a c", "a c b"),
        ("TAG SORTABLE", ["b", "C", "a"], "c a b", "b a c"),
        ("TAG SORTABLE UNF", ["b", "C", "a"], "b c a", "a c b"),
        ("TEXT SORTABLE", ["b x", "The", "B X"], "a c b", "b a c"),
        ("TEXT SORTABLE UNF NOINDEX", ["b", "C", "a"], "b c a", "a c b"),
    ],
)
def test_sorting_orders_ties_by_key_and_missing_values_last(
    field: str, values: list[str], ascending: str, descending: str
) -> None:
    documents = {key: {"f": value} for key, value in zip("cba", reversed(values), strict=True)}
    index = new_index(f"SCHEMA f {field}", _missing={}, **documents)
    for descends, keys in ((False, ascending), (True, descending)):
        for count in range(1, 6):
            expected = [*keys.split(), "_missing"][:count]
            assert first_keys(index, index.numbers, index.definition.fields[0], count, descends) == set(expected)


@pytest.mark.parametrize("field", ["TAG", "NUMERIC"])
def test_sorting_many_ties_finds_the_lowest_keys(field: str) -> None:
    index = new_index(f"SCHEMA f {field}", **{f"{number:04}": {"f": 1} for number in reversed(range(4500))})
    for descends in (False, True):
        assert first_keys(index, index.numbers, index.definition.fields[0], 2, descends) == {"0000", "0001"}


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        *[("NUMERIC", text, "Invalid numeric value") for text in (b"many", b"", b"nan", b"1_0", b" 1")],
        ("NUMERIC", "1", "expected a number, but found a string"),
        ("NUMERIC", True, "expected a number, but found a boolean"),
        ("NUMERIC", [1, [2]], "expected a number, but found an array"),
        ("NUMERIC", 10**400, "Invalid numeric value"),
        ("TAG", 1, "expected a string, but found a number"),
        ("TAG", {}, "expected a string, but found an object"),
        ("TEXT", False, "expected a string, but found a boolean"),
        ("NUMERIC", [0] * (VALUES_MAX + 1), "more than 100000 values"),
        ("TAG", b"," * VALUES_MAX, "more than 100000 values"),
        ("TEXT", b"x" * (STRINGS_BYTES_MAX + 1), "longer than 8388608 bytes"),
        ("VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2", "x", "expected an array, but found a string"),
        ("VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2", [1, 2], "expected an array of 1 numbers"),
        ("VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2", [[1]] * (VECTORS_MAX + 1), "more than 10000 vectors"),
    ],
    ids=lambda value: str(value)[:12],
)
def test_a_document_with_a_bad_value_is_not_indexable(field: str, value: Any, reason: str) -> None:
    index = new_index(f"SCHEMA f {field}" if type(value) is bytes else f"ON JSON SCHEMA $.f AS f {field}")
    with pytest.raises(NotIndexable, match=rf"{reason}.* \(field `f`\)"):
        put(index, "a", {"f": value})
    assert len(index) == 0


def test_the_limit_on_values_covers_all_fields() -> None:
    index, half = new_index("ON JSON SCHEMA $.a NUMERIC $.b NUMERIC"), list(range(VALUES_MAX // 2))
    index.analyze({"a": half, "b": half}, no_check)
    with pytest.raises(NotIndexable, match="more than 100000 values"):
        index.analyze({"a": half, "b": [*half, -1]}, no_check)


def test_a_document_keeps_its_number_and_a_free_number_is_reused() -> None:
    index = new_index("SCHEMA t TAG", a={"t": "x"}, b={"t": "x"})
    assert (put(index, "b", {"t": "y"}), index.remove(b"a"), index.remove(b"a"), put(index, "c", {})) == (1, 0, None, 0)
    assert (index.number_of(b"a"), index.key_of(0), found(index, "@t:{x}")) == (None, b"c", "")
