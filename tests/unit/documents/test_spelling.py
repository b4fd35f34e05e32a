"""Paths and texts as other programs write them: with escapes, indentation or another encoding."""

from __future__ import annotations

import json

import pytest

from respkv.documents.codec import DOCUMENT_BYTES_MAX, compact, parse
from respkv.documents.paths import compile_path
from respkv.replies.reply import RespError


def values(path: str, document: object) -> list[object]:
    return compile_path(path.encode()).values(document, lambda: None)


@pytest.mark.parametrize("name", ["café", "\U0001f600é", "\b\f\n\r\t\0", "\\u0041", "\\n", '"'])
def test_escapes_in_names_and_filters_are_those_of_json(name: str) -> None:
    for quoted in (json.dumps(name), f"'{json.dumps(name)[1:-1]}'"):
        assert compile_path(f"$[{quoted}]".encode()).steps == (name,)
        assert values(f"$..[0,{quoted}]", {name: 1}) == [1]
        assert values(f"$[?(@ == {quoted} && {quoted} == @)]", [name, "other"]) == [name]


@pytest.mark.parametrize("escape", [r"\ud83d", r"\ude00\ud83d"])
@pytest.mark.parametrize("path", ['$["a%s"]', '$[?(@ == "%s")]'])
def test_a_lone_surrogate_is_refused(path: str, escape: str) -> None:
    with pytest.raises(RespError, match="invalid path: invalid escape"):
        values(path % escape, {})


def test_a_backslash_that_starts_no_escape_is_literal() -> None:
    assert compile_path(rb'$["C:\users\dir"]').steps == (r"C:\users\dir",)


def test_a_regular_expression_keeps_its_own_escapes() -> None:
    assert values(r'$[?(@ =~ "\b\d\\.\u00e9")]', ["a 1.é", "a1.é", "1xé"]) == ["a 1.é"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
def test_a_wrong_encoding_is_named(encoding: str) -> None:
    with pytest.raises(RespError, match=r"invalid JSON: .*save it as UTF-8"):
        parse('{"a":1}'.encode(encoding))


@pytest.mark.slow
@pytest.mark.parametrize("element", [b'"A"'.ljust(6000), b'"%b"' % (rb"\u0041" * 1000)], ids=["spaces", "escapes"])
def test_only_the_compact_text_counts_toward_the_limit(element: bytes) -> None:
    text = b"[%b]" % b",".join([element] * (DOCUMENT_BYTES_MAX // 5999))
    assert len(text) > DOCUMENT_BYTES_MAX
    assert json.loads(compact(text, lambda _: None)) == json.loads(text)


@pytest.mark.slow
def test_parsing_stops_when_the_compact_text_is_far_too_large() -> None:
    with pytest.raises(RespError, match="document would exceed the limit"):
        parse(b"[" + b'"%b",' % (b"x" * 4096) * (DOCUMENT_BYTES_MAX // 2048) + b"invalid")
