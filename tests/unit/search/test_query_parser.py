"""The syntax of queries: operators, escapes, parameters, refusals and limits."""

from __future__ import annotations

from math import inf

import pytest

from respkv.reply import RespError
from respkv.search.query.parser import parse_query, read_params
from respkv.search.query.tree import (
    Affix,
    And,
    Everything,
    Missing,
    Nearest,
    Not,
    Optional,
    Or,
    Phrase,
    Query,
    Range,
    Tags,
    Term,
    VectorRange,
    Weighted,
)
from respkv.search.words import Words

PARAMS = {b"k": b"3", b"v": b"\xff\0", b"word": b"a | -b", b"large": b"x" * 100_000}
NOTHING = Not(Everything())
A, B, C = Term("a"), Term("b"), Term("c")


def parse(text: str, dialect: int = 2, fields: tuple[bytes, ...] = ()) -> Query:
    return parse_query(text.encode(), PARAMS, dialect, fields)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("*", Everything()),
        (" ( * ) ", Everything()),
        ("", NOTHING),
        ("a, b. c!", And((A, B, C))),
        ("a|b|c", Or((A, B, C))),
        ("(a | b) c", And((Or((A, B)), C))),
        ("--a", A),
        ("a ~b", And((A, Optional(B)))),
        (r"a\-b\ c\\", Term("a-b c\\")),
        ("gr\u00fc\u00dfe_1", Term("gr\u00fc\u00dfe_1")),
        ("-1.5e3", Term("-1.5e3")),
        (r'"a\-b c"', Phrase(r"a\-b c")),
        ("'a b'", Phrase("a b")),
        ("a* *b *c*", And((Affix("a", "prefix"), Affix("b", "suffix"), Affix("c", "infix")))),
        (r"a\*", Term("a*")),
        (r"a\\*", Affix("a\\", "prefix")),
        ("@t|u:a*", Affix("a", "prefix", (b"t", b"u"))),
        ("@t|u:(@u|w:a)", Term("a", (b"u",))),
        ("@t:(@u:a)", NOTHING),
        (r"@\$\.t:a", Term("a", (b"$.t",))),
        ("$word", Term("a | -b")),
        ("(a)=>{$weight: 0.5;}", Weighted(A, 0.5)),
        (r'@g:{a\-b | c  d | "e|f" | g* | 1.5}', Tags(b"g", ("a-b", "c d", "e|f", Affix("g", "prefix"), "1.5"))),
        (r'@g:{\} | "" | $word}', Tags(b"g", ("}", "", "a | -b"))),
        ("@n:[1 2.5]", Range(b"n", 1, 2.5)),
        ("@n:[(-inf, ($k]", Range(b"n", -inf, 3, excludes_low=True, excludes_high=True)),
        ("@n:[-$k]", Range(b"n", -3, -3)),
        ("@n>1", Range(b"n", 1, inf, excludes_low=True)),
        ("@n <= 1e3", Range(b"n", -inf, 1000)),
        ("@n==1", Range(b"n", 1, 1)),
        ("@n!=1", Not(Range(b"n", 1, 1))),
        ("ismissing(@g)", Missing(b"g")),
        ("*=>[KNN $k @e $v]", Nearest(Everything(), 3, b"e", b"\xff\0", b"__e_score")),
        ("(a|b)=>[knn 2 @e $v EF_RUNTIME $k AS d]", Nearest(Or((A, B)), 2, b"e", b"\xff\0", b"d", 3)),
        ("a=>[KNN 2 @e $v]=>{$yield_distance_as: d}", Nearest(A, 2, b"e", b"\xff\0", b"d")),
        (
            "@e:[VECTOR_RANGE $k $v]=>{$YIELD_DISTANCE_AS: d; $EPSILON: 0.5} a",
            And((VectorRange(b"e", 3, b"\xff\0", b"d", 0.5), A)),
        ),
    ],
)
def test_a_query_becomes_its_syntax_tree(text: str, expected: Query) -> None:
    assert parse(text) == expected


@pytest.mark.parametrize(
    ("text", "in_dialect_1", "in_dialect_2"),
    [
        ("-a b", "-(a b)", "(-a) b"),
        ("~a b", "~(a b)", "(~a) b"),
        ("@t:a b", "@t:(a b)", "(@t:a) b"),
        ("@t:a | b", "@t:(a | b)", "(@t:a) | b"),
        ('a | "b" c', '(a | "b") c', 'a | ("b" c)'),
        ("a b | c", "(a b) | c", "(a b) | c"),
    ],
)
def test_precedence_depends_on_the_dialect(text: str, in_dialect_1: str, in_dialect_2: str) -> None:
    assert parse(text, 1) == parse(in_dialect_1)
    assert parse(text, 2) == parse(text, 4) == parse(in_dialect_2)


def test_default_fields_narrow_words_but_not_tags() -> None:
    expected = And((Term("a", (b"t",)), NOTHING, Tags(b"g", ("c",))))
    assert parse("a @u:b @g:{c}", fields=(b"t",)) == expected


def test_bytes_that_are_not_utf8_survive() -> None:
    assert parse_query(b"@\xfe:\xff", {}, 2) == Term("\udcff", (b"\xfe",))


@pytest.mark.parametrize(
    "text", ["$k", "@n:[1]", "@n>1", "ismissing(@g)", "*=>[KNN 1 @e $v]", "@e:[VECTOR_RANGE 1 $v]"]
)
def test_newer_syntax_says_that_it_needs_dialect_2(text: str) -> None:
    with pytest.raises(RespError, match="requires DIALECT 2"):
        parse(text, 1)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("a (b", "Syntax error at offset 3"),
        ("a b)", "Syntax error at offset 3 near )"),
        ("a |", "Syntax error"),
        ('"a', "Syntax error"),
        ("a *", "* must be the whole query"),
        ("@g:{}", "expected tags"),
        ("@g:{a-b}", "escape punctuation"),
        ("@g|h:{a}", "expected one field"),
        ("@n:[1 nan]", "expected a number"),
        ("@n:[1 2 3]", "expected a range"),
        ("$other", "No such parameter `other`"),
        ("=>[KNN 1 @e $v]", "KNN must follow"),
        ("(*=>[KNN 1 @e $v]) a", "Syntax error"),
        ("*=>[KNN 1 @e]", "expected KNN count"),
        ("*=>[KNN 1 @e text]", "a vector must be a parameter"),
        ("*=>[KNN 10001 @e $v]", "an integer from 0 to 10000"),
        ("*=>[KNN 1 @e $v AS d]=>{$YIELD_DISTANCE_AS: d}", "given twice"),
        ("@e:[VECTOR_RANGE -1 $v]", "the radius of VECTOR_RANGE"),
        ("a=>{$weight: -1}", "$weight must be a number"),
        ("a=>{$epsilon: 1}", "does not apply"),
        ("%a%", "fuzzy matching (%term%) is not supported"),
        ("w'a?'", "wildcard matching (w'pattern') is not supported"),
        ("@g:{w'a?'}", "wildcard matching (w'pattern') is not supported"),
        ("@p:[WITHIN $v]", "GEOSHAPE filter is not supported"),
        ("(a b)=>{$slop: 1}", "$slop is not supported"),
        ("*=>[KNN 1 @e $v HYBRID_POLICY BATCHES]", "HYBRID_POLICY is not supported"),
        pytest.param("a" * 262_145, "maximum allowed size (256 KiB)", id="bytes"),
        ("$large $large $large", "maximum allowed size (256 KiB)"),
        pytest.param("(" * 2000 + "a" + ")" * 2000, "nesting depth of 64", id="parentheses"),
        pytest.param("-~" * 1000 + "a", "nesting depth of 64", id="prefixes"),
        pytest.param("a " * 4097, "4096 words and operators", id="tokens"),
        pytest.param("@g:{" + "a|" * 10_000 + "a}", "10000 tags", id="tags"),
        pytest.param('"' + "a " * 10_001 + '"', "10000 tags, fields and words", id="phrase"),
    ],
)
def test_a_bad_query_is_refused(text: str, error: str) -> None:
    with pytest.raises(RespError) as raised:
        parse(text)
    assert error in raised.value.text


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("0", "PARAM VALUE pairs"),
        ("3 a b c", "PARAM VALUE pairs"),
        ("4 a b", "expected 4 arguments"),
        ("4 a b a c", "Duplicate parameter `a`"),
        pytest.param("20002" + " a" * 20_002, "10000 parameters", id="count"),
    ],
)
def test_bad_parameters_are_refused(line: str, error: str) -> None:
    with pytest.raises(RespError, match=error):
        read_params(Words(line.encode().split()))
