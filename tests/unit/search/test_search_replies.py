"""The values that FT.SEARCH returns: RETURN, FORMAT, HIGHLIGHT and SUMMARIZE."""

from __future__ import annotations

import tracemalloc
from typing import Any

import msgspec
import pytest

from respkv.constants.tunables import Tunables
from respkv.replies.reply import Simple
from tests.support.aggregation import arguments
from tests.support.searching import Shards, keys_of

DOCUMENT = {"none": None, "yes": True, "third": 1 / 3, "n": 2.0, "list": [1, "a", {"b": None}], "empty": []}
FILLER = " ".join(f"w{number}" for number in range(10))


def fields_of(reply: Any) -> list[tuple[Any, Any]]:
    return list(reply.resp3[Simple(b"results")][0][Simple(b"extra_attributes")].items())


def searcher(content: Any, schema: str, *, on_json: bool = False) -> Shards:
    search = Shards(schema, {})
    index = type(search._indexes[0])(msgspec.structs.replace(search._indexes[0].definition, on_json=on_json))
    index.put(b"key", index.analyze(content, lambda: None))
    search._indexes, search._hashes = [index], {b"key": content}
    return search


@pytest.mark.parametrize(
    ("source", "in_dialect_2", "in_dialect_3", "expanded"),
    [
        ("$.none", None, b"[null]", [None]),
        ("$.yes", b"1", b"[true]", [1]),
        ("$.third", b"0.3333333333333333", b"[0.3333333333333333]", [1 / 3]),
        ("$.n", b"2", b"[2.0]", [2]),
        ("sortable", b"2", b"2", [2]),
        ("$.list", b'[1,"a",{"b":null}]', b'[[1,"a",{"b":null}]]', [[1, b"a", {b"b": None}]]),
        ("$.empty", b"[]", ..., ...),
        ("$.absent", ..., ..., ...),
        ("__key", b"key", b"key", b"key"),
    ],
)
def test_a_json_value_has_the_form_of_its_dialect(
    source: str, in_dialect_2: Any, in_dialect_3: Any, expanded: Any
) -> None:
    search = searcher(DOCUMENT, "$.n AS sortable NUMERIC SORTABLE", on_json=True)
    for option, value in [("FORMAT STRING", in_dialect_2), ("DIALECT 3", in_dialect_3), ("FORMAT EXPAND", expanded)]:
        first = [] if value is ... else [(b"a", value)]
        assert fields_of(search(f"* RETURN 4 {source} AS a __key {option}")) == [*first, (b"__key", b"key")]


def test_a_null_is_left_out_for_a_node_that_cannot_decode_it() -> None:
    search = searcher(DOCUMENT, "$.n NUMERIC", on_json=True)
    search("* RETURN 2 $.none $.n")
    assert msgspec.msgpack.decode(search.results[0].hits[0].fields, type=dict[bytes, bytes]) == {b"$.n": b"2"}


def test_the_format_expand_needs_resp3_json_and_dialect_3() -> None:
    search = searcher(DOCUMENT, "$.n NUMERIC", on_json=True)
    assert "only supported with RESP3" in search("* FORMAT EXPAND").resp2.text
    assert "requires dialect 3" in search("* FORMAT EXPAND DIALECT 2").text
    assert "only supported with JSON" in Shards("n NUMERIC", {})("* FORMAT EXPAND").text


@pytest.mark.parametrize("text", [b"9007199254740993", b"1735500000.123456"])
def test_return_does_not_round_a_number(text: bytes) -> None:
    assert fields_of(searcher({b"n": text}, "n NUMERIC")("* RETURN 1 n")) == [(b"n", text)]


def test_only_return_formats_the_number_in_a_hash() -> None:
    search = searcher({b"n": b"1.50"}, "n NUMERIC")
    assert [fields_of(search(line)) for line in ("* RETURN 1 n", "* SORTBY n")] == [[(b"n", b"1.5")], [(b"n", b"1.50")]]


@pytest.mark.parametrize(
    ("text", "line", "expected"),
    [
        ("Running, the fox runs\nfar", "run HIGHLIGHT", "<b>Running</b>, the fox <b>runs</b>\nfar"),
        ("Running runs", "runs VERBATIM SORTBY t HIGHLIGHT TAGS [ ]", "Running [runs]"),
        (
            "\u00c9t\u00e9 a\\-b red",
            "'\u00e9t* a\\-b -(red blue)' DIALECT 2 HIGHLIGHT TAGS [ ]",
            "[\u00c9t\u00e9] [a\\-b] red",
        ),
        ("red fox", "'(red blue) | fox' DIALECT 2 HIGHLIGHT TAGS [ ]", "red [fox]"),
        ("red  \n fox and more", "fox SUMMARIZE", " fox and... "),
        (f"{FILLER} fox {FILLER}", "fox SUMMARIZE LEN 2 HIGHLIGHT", "w9 <b>fox</b> w0 w1... "),
        (f"fox {FILLER} red w0 fox {FILLER} red", "red|fox SUMMARIZE LEN 0 FRAGS 2 SEPARATOR |", "fox|red w0 fox|"),
        (FILLER, "* SUMMARIZE LEN 1 FRAGS 1", "w0 w1 w2 w3"),
        ("\u00e9t\u00e9", "* SUMMARIZE", "\u00e9"),
        (FILLER, "* SUMMARIZE LEN 1 FRAGS 1 HIGHLIGHT", FILLER),
    ],
)
def test_matches_are_tagged_and_summarized(text: str, line: str, expected: str) -> None:
    assert fields_of(searcher({b"t": text.encode()}, "t TEXT")(line.encode().decode("latin-1"))) == [
        (b"t", expected.encode())
    ]


@pytest.mark.parametrize("options", ["", "FIELDS 1 title"])
def test_a_field_that_is_returned_by_its_path_is_highlighted(options: str) -> None:
    search = searcher({"t": "red fox"}, "$.t AS t TEXT", on_json=True)
    assert fields_of(search(f"fox RETURN 3 $.t AS title HIGHLIGHT {options}")) == [(b"title", b"red <b>fox</b>")]


def test_named_fields_come_first_and_only_they_are_changed() -> None:
    search = searcher({b"a": b"fox", b"b": b"fox", b"g": b"fox"}, "a TEXT b TEXT g TAG")
    assert fields_of(search("fox HIGHLIGHT FIELDS 2 g b")) == [(b"g", b"fox"), (b"b", b"<b>fox</b>"), (b"a", b"fox")]
    assert "No such property `c`" in search("absent SUMMARIZE FIELDS 1 c").text


def test_the_field_of_sortby_comes_first_and_is_normalized_unless_it_is_loaded() -> None:
    search = searcher({b"a": b"Fox", b"b": b"1"}, "a AS name TEXT SORTABLE")
    assert fields_of(search("* SORTBY name RETURN 2 b name")) == [(b"name", b"Fox"), (b"b", b"1")]
    assert fields_of(search("* SORTBY name")) == [(b"name", b"fox"), (b"a", b"Fox"), (b"b", b"1")]


def test_a_long_text_is_tagged_in_steps_and_within_the_size_limit() -> None:
    search = searcher({b"t": b"fox " * 20_000}, "t TEXT")
    assert fields_of(search("fox HIGHLIGHT")) == [(b"t", b"<b>fox</b> " * 20_000)]
    assert search.checks > 30
    search.tunables = Tunables(search_result_bytes_max=100_000)
    assert "limit of 100000 bytes" in search([*arguments("fox HIGHLIGHT TAGS"), b"<" * 1_000_000, b">"]).text


def test_nostopwords_searches_for_stopwords_which_no_document_has() -> None:
    search = searcher({b"t": b"the fox"}, "t TEXT")
    assert [keys_of(search(f"'the fox' {option}")) for option in ("", "NOSTOPWORDS")] == ["key", ""]


def test_slop_inorder_and_geofilter_narrow_the_query() -> None:
    search = searcher({b"t": b"red quick fox", b"at": b"13.4,52.5"}, "t TEXT at GEO")
    found = ["'fox red' SLOP 1", "'red fox' INORDER", "fox GEOFILTER at 13 52 100 km"]
    missed = ["'fox red' SLOP 0", "'fox red' INORDER", "fox GEOFILTER at 13 52 10 km"]
    assert [keys_of(search(line)) for line in found + missed] == ["key"] * 3 + [""] * 3


def test_expanding_stops_at_the_limit_on_the_size_of_a_result() -> None:
    search = searcher(["x" * 100_000], "$.n AS n NUMERIC", on_json=True)
    search.tunables = Tunables(search_result_bytes_max=1 << 20)
    assert fields_of(search("* FORMAT EXPAND RETURN 1 $[0,0]")) == [(b"$[0,0]", [b"x" * 100_000] * 2)]
    tracemalloc.start()
    try:
        reply = search(f"* FORMAT EXPAND RETURN 1 $[{'0,' * 200}0]")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert "exceeds the limit" in reply.text
    assert peak_bytes < 4 << 20
