"""Parsing and printing JSON."""

from __future__ import annotations

import json
from itertools import repeat
from unittest.mock import Mock

import pytest

from respkv.documents.codec import (
    DEPTH_MAX,
    DOCUMENT_BYTES_MAX,
    INPUT_BYTES_MAX,
    OUTPUT_BYTES_MAX,
    copy_of,
    indented,
    parse,
    serialize,
    serialize_each,
)
from respkv.replies.reply import RespError


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        (' { "b" : 1 , "a" : [ true , null ] } ', '{"b":1,"a":[true,null]}'),
        ('{"a":1,"b":2,"a":3}', '{"a":3,"b":2}'),
        ("[1,1.0,1e2,0.10,-0.0,1e16,1E-7]", "[1,1.0,100.0,0.1,-0.0,1e16,1e-7]"),
        ("[18446744073709551615,-9223372036854775808]", "[18446744073709551615,-9223372036854775808]"),
        ("18446744073709551616", "1.8446744073709552e19"),
        ('{"a":[-9223372036854775809]}', '{"a":[-9.223372036854776e18]}'),
        ('"18446744073709551616"', '"18446744073709551616"'),
        (r'"\u00e9\ud83d\ude00\/\n\u0000"', r'"é😀/\n\u0000"'),
    ],
)
def test_a_value_prints_in_its_compact_form(text: str, printed: str) -> None:
    assert serialize(parse(text.encode())).decode() == printed


@pytest.mark.parametrize(
    "text",
    [b"", b"{", b"[1,]", b"{a:1}", b"'a'", b"1 2", b"01", b"+1", b"NaN", b"-Infinity", b"1e999", b"9" * 400,
     b"9" * 5000, b'"\xff"', rb'"\ud800"', b'"\n"', rb'"\x"', b"True"],
    ids=lambda text: repr(text[:12]),
)  # fmt: skip
def test_invalid_json_is_refused(text: bytes) -> None:
    with pytest.raises(RespError, match=r"^ERR invalid JSON: "):
        parse(text)


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_nesting_is_limited(opening: bytes, closing: bytes) -> None:
    parse(opening * DEPTH_MAX + b"1" + closing * DEPTH_MAX)
    for depth in (DEPTH_MAX + 1, 100_000):
        with pytest.raises(RespError, match="recursion limit exceeded"):
            parse(opening * depth + b"1" + closing * depth)


def test_siblings_and_brackets_in_strings_are_not_nesting() -> None:
    value = [[]] * 200 + ["[" * 200]
    assert parse(serialize(value)) == value


@pytest.mark.slow
def test_the_size_of_a_text_is_limited() -> None:
    assert parse(b"1".ljust(DOCUMENT_BYTES_MAX + 1)) == 1
    with pytest.raises(RespError, match="text exceeds the limit"):
        parse(b"1".ljust(INPUT_BYTES_MAX + 1))


def test_the_printed_matches_are_limited() -> None:
    with pytest.raises(RespError, match="the selected JSON exceeds"):
        serialize_each(repeat("x" * (OUTPUT_BYTES_MAX // 32)), 0, Mock())


def test_a_copy_shares_no_container() -> None:
    value = {"a": [1.0]}
    assert (copy := copy_of(value, serialize, Mock())) == value
    assert copy["a"] is not value["a"]


def test_the_layout_leaves_strings_and_empty_containers_alone() -> None:
    value = {"a": [1, {"b": None}, [], {}], 'c":': '[,]\\"{'}
    assert indented(serialize(value), b"  ", b"\n", b" ", Mock()).decode() == json.dumps(value, indent=2)


def test_the_size_of_a_layout_is_limited() -> None:
    with pytest.raises(RespError, match="the selected JSON exceeds"):
        indented(b"[" * 100 + b"1" + b"]" * 100, b" " * (1 << 20), b"", b"", Mock())
