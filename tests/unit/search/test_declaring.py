"""The arguments of FT.CREATE and FT.ALTER."""

from __future__ import annotations

import pytest
import Stemmer

from respkv.replies.reply import RespError
from respkv.search import declaring
from respkv.search.declaring import create_command, parse_alter, parse_create
from respkv.search.schema import Definition, NumericField, TagField, TextField, VectorField

FLAT = "TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"


def declared(text: str) -> Definition:
    return parse_create(f"FT.CREATE index {text}".encode().split())


def test_every_option_reaches_the_definition_and_returns_as_arguments() -> None:
    definition = declared(
        "on hash prefix 2 a: b: language German score 0.5 maxtextfields stopwords 1 und schema "
        "t as title text weight 2 nostem withsuffixtrie indexempty sortable unf "
        "g tag separator ; casesensitive indexmissing n numeric noindex sortable "
        "v vector hnsw 16 type float16 dim 3 distance_metric cosine m 8 ef_construction 50 ef_runtime 20 epsilon 0.5 "
        "initial_cap 10"
    )
    fields = (
        TextField(identifier=b"t", name=b"title", weight=2, no_stem=True, suffix_trie=True, index_empty=True,
                  sortable=True, unnormalized=True),
        TagField(identifier=b"g", name=b"g", separator=b";", case_sensitive=True, index_missing=True),
        NumericField(identifier=b"n", name=b"n", no_index=True, sortable=True, unnormalized=True),
        VectorField(identifier=b"v", name=b"v", algorithm="HNSW", component="FLOAT16", dimensions=3, metric="COSINE",
                    m=8, ef_construction=50, ef_runtime=20, epsilon=0.5),
    )  # fmt: skip
    assert definition == Definition(
        name=b"index", prefixes=(b"a:", b"b:"), language="german", score=0.5, stopwords=(b"und",), fields=fields
    )
    assert parse_create(create_command(definition)) == definition


def test_a_json_field_is_neither_split_nor_normalized_by_default() -> None:
    assert declared("SCHEMA a TAG SORTABLE").fields == (TagField(identifier=b"a", name=b"a", sortable=True),)
    assert declared("ON JSON SCHEMA $.a AS a TAG SORTABLE").fields == (
        TagField(identifier=b"$.a", name=b"a", separator=b"", sortable=True, unnormalized=True),
    )


@pytest.mark.parametrize("name", ["text", "weight", "phonetic", "schema", "casesensitive"])
def test_a_field_may_be_named_like_a_keyword(name: str) -> None:
    assert [field.name for field in declared(f"SCHEMA a TEXT NOSTEM {name} NUMERIC").fields] == [b"a", name.encode()]


def test_an_added_field_that_is_named_like_a_flag_returns_as_arguments() -> None:
    definition = parse_alter(b"FT.ALTER index SCHEMA ADD sortable TAG".split(), declared("SCHEMA a TAG"))
    assert [field.name for field in definition.fields] == [b"a", b"sortable"]
    assert parse_create(create_command(definition)) == definition


def test_snowball_has_every_language() -> None:
    assert set(declaring.LANGUAGES) <= set(Stemmer.algorithms())


@pytest.mark.parametrize(
    ("text", "feature"),
    [
        ("SCHEMA a GEOSHAPE FLAT", "GEOSHAPE"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC"),
        (f"SCHEMA a VECTOR SVS-VAMANA 6 {FLAT}", "SVS-VAMANA"),
        (f"SCHEMA a VECTOR FLAT 8 {FLAT} M 4", "M"),
        ("LANGUAGE chinese SCHEMA a TEXT", "chinese`"),
        *((f"{option} 1 SCHEMA a TAG", option) for option in ("TEMPORARY", "LANGUAGE_FIELD", "NOOFFSETS")),
    ],
)
def test_an_unsupported_feature_is_refused_by_name(text: str, feature: str) -> None:
    with pytest.raises(RespError, match=f"{feature} is not supported"):
        declared(text)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("ON HASH", "No schema found"),
        ("SCHEMA", "Fields arguments are missing"),
        ("WHAT SCHEMA a TAG", "Unknown argument `WHAT`"),
        ("ON SET SCHEMA a TAG", "expected one of HASH, JSON"),
        ("SCORE 2 SCHEMA a TAG", "SCORE: expected a number from 0 to 1"),
        ("PREFIX 9 a SCHEMA a TAG", "expected 9 arguments"),
        ("SCHEMA a", "Invalid field type for field `a`"),
        ("SCHEMA a TAG b AS a TEXT", "Duplicate field in schema - a"),
        ("SCHEMA a TAG SEPARATOR ab", "single ASCII character"),
        ("SCHEMA a TEXT WEIGHT -1", "WEIGHT"),
        ("SCHEMA a TEXT UNF", "UNF requires SORTABLE"),
        ("SCHEMA a TAG NOINDEX INDEXMISSING", "both `NOINDEX` and `INDEXMISSING`"),
        ("SCHEMA a NUMERIC INDEXEMPTY", "INDEXEMPTY does not apply"),
        ("ON JSON SCHEMA $.a[ AS a TAG", "path"),
        ("SCHEMA a VECTOR FLAT 4 TYPE FLOAT32 DIM 2", "without DISTANCE_METRIC"),
        (f"SCHEMA a VECTOR FLAT 5 {FLAT}", "DISTANCE_METRIC: Expected an argument"),
        (f"SCHEMA a VECTOR FLAT 8 {FLAT} DIM {declaring.DIMENSIONS_MAX + 1}", "DIM: expected an integer"),
        (f"SCHEMA a VECTOR HNSW 8 {FLAT} M {declaring.M_MAX + 1}", "M: expected an integer"),
        (f"SCHEMA a VECTOR HNSW 8 {FLAT} EF_RUNTIME {declaring.EF_MAX + 1}", "EF_RUNTIME: expected an integer"),
        (f"SCHEMA {'a' * 1025} TAG", "1 to 1024 bytes"),
        ("ON JSON SCHEMA " + " ".join(f"$.{'a' * 1000}{number} TAG" for number in range(17)), "16384 bytes in all"),
        ("PREFIX app: SCHEMA a TAG", "PREFIX: expected the number of its arguments first"),
        (f"PREFIX 65 {'a ' * 65} SCHEMA a TAG", "at most 64"),
        ("SCHEMA " + " ".join(f"f{number} TAG" for number in range(257)), "limited to 256 fields"),
    ],
    ids=lambda value: value[:30],
)
def test_bad_arguments_are_refused(text: str, error: str) -> None:
    with pytest.raises(RespError, match=error):
        declared(text)
