"""The values that RETURN and LOAD give."""

from __future__ import annotations

import pytest

from respkv.replies.reply import RespError
from respkv.search.declaring import parse_create
from respkv.search.loading import load, load_all

HASHES = parse_create(b"FT.CREATE idx SCHEMA stored AS name TAG".split())
DOCUMENTS = parse_create(b"FT.CREATE idx ON JSON SCHEMA $.tags[*] AS name TAG".split())
DOCUMENT = {"tags": ["\u00e9", "b"], "whole": 2.0, "half": 0.5, "yes": True, "none": None, "object": {"a": [1]}}


def check() -> None:
    pass


def test_a_hash_field_is_loaded_by_its_name_in_the_index_or_in_the_hash() -> None:
    content = {b"stored": b"\xff", b"name": b"hidden", b"other": b""}
    values = [load(HASHES, content, name, 3, check) for name in (b"name", b"stored", b"other", b"absent")]
    assert values == [b"\xff", b"\xff", b"", None]
    assert load_all(HASHES, content, 3, lambda: None) == content


@pytest.mark.parametrize(
    ("name", "in_dialect_2", "in_dialect_3"),
    [
        (b"name", "\u00e9".encode(), '["\u00e9","b"]'.encode()),
        (b"$.whole", b"2", b"[2.0]"),
        (b"$.half", b"0.5", b"[0.5]"),
        (b"$.yes", b"1", b"[true]"),
        (b"$.none", None, b"[null]"),
        (b"$.object", b'{"a":[1]}', b'[{"a":[1]}]'),
        (b"$.absent", None, None),
        (b"half", None, None),
    ],
)
def test_a_path_gives_its_first_value_or_from_dialect_3_on_all(
    name: bytes, in_dialect_2: bytes | None, in_dialect_3: bytes | None
) -> None:
    assert [load(DOCUMENTS, DOCUMENT, name, dialect, check) for dialect in (2, 3)] == [in_dialect_2, in_dialect_3]


def test_finding_a_field_does_not_visit_the_others() -> None:
    compared = []

    class Name(bytes):
        __hash__ = bytes.__hash__

        def __eq__(self, other: object) -> bool:
            compared.append(other)
            return super().__eq__(other)

    wide = parse_create([b"FT.CREATE", b"idx", b"SCHEMA", *[word for n in range(50) for word in (b"f%d" % n, b"TAG")]])
    assert load(wide, {b"f49": b"last"}, Name(b"f49"), 2, check) == b"last"
    assert set(compared) == {b"f49"}


def test_a_whole_document_is_named_by_the_root_path() -> None:
    assert [load_all(DOCUMENTS, {"a": 1}, dialect, lambda: None) for dialect in (2, 3)] == [
        {b"$": b'{"a":1}'},
        {b"$": b'[{"a":1}]'},
    ]


def test_a_malformed_path_is_refused() -> None:
    with pytest.raises(RespError):
        load(DOCUMENTS, DOCUMENT, b"$[", 2, check)
