"""The syntax of queries: operators, escapes, parameters, refusals and limits."""

from __future__ import annotations

from math import inf

import pytest
from msgspec.structs import replace

from respkv.replies.reply import RespError
from respkv.search.query.parser import parse_query, read_geo_filter, read_params
from respkv.search.query.tree import (
    Affix,
    And,
    Circle,
    Everything,
    Missing,
    Nearest,
    Not,
    Optional,
    Or,
    Phrase,
    Proximity,
    Query,
    Range,
    Spelling,
    Tags,
    Term,
    VectorRange,
    Weighted,
)
from respkv.search.words import Words

PARAMS = {b"k": b"3", b"v": b"\xff\0", b"word": b"a | -b", b"unit": b"KM", b"large": b"x" * 100_000}
NOTHING = Not(Everything())
A, B, C = Term("a"), Term("b"), Term("c")


def parse(text: str, dialect: int = 2, fields: tuple[bytes, ...] = ()) -> Query:
    return _without_spelling(parse_query(text.encode(), PARAMS, dialect, fields))


def _without_spelling(node: Query) -> Query:
    if isinstance(node, And):
        return replace(node, children=tuple(map(_without_spelling, node.children)))
    return replace(node, spelling=Spelling()) if isinstance(node, Nearest | VectorRange) else node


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
        ("@n:[.5..5]", Range(b"n", 0.5, 5)),
        ("@n:[- 2 --1]", Range(b"n", -2, 1)),
        ("@p:[-1.5 $k 2 $unit]", Circle(b"p", -1.5, 3, 2000, "km")),
        ("%a% %%%$k%%%", And((Affix("a", "fuzzy", (), 1), Affix("3", "fuzzy", (), 3)))),
        (r"@t:%%a\-b%%", Affix("a-b", "fuzzy", (b"t",), 2)),
        (r"@t:w'a?\'*'", Affix("a?'*", "wildcard", (b"t",))),
        ("@g:{w'}|*' | w'$word'}", Tags(b"g", (Affix("}|*", "wildcard"), Affix("a | -b", "wildcard")))),
        ("a (b c)", And((A, B, C))),
        ("(a b) (b c)", And((A, B, And((B, C))))),
        ("(a b)=>{$slop: $k; $weight: 2}=>{$inorder: TRUE}", Weighted(Proximity(And((A, B)), 3, True), 2)),
        ("(a b)=>{$slop: -1; $inorder: 0}", And((A, B))),
        ("a=>[KNN 2 @e $v HYBRID_POLICY batches BATCH_SIZE 9]", Nearest(A, 2, b"e", b"\xff\0", b"__e_score")),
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
        ("@t:a b* %c% 1 -d", "(@t:a) b* %c% 1 -d", "@t:(a b* %c% 1) -d"),
        ("@t:a=>{} b*", "(@t:a) b*", "(@t:a) b*"),
        ("-a b*", "-(a b*)", "(-a) b*"),
        ("@t:a | b", "@t:(a | b)", "(@t:a) | b"),
        ('a | "b" c', '(a | "b") c', 'a | ("b" c)'),
        ("a b | c", "(a b) | c", "(a b) | c"),
    ],
)
def test_precedence_depends_on_the_dialect(text: str, in_dialect_1: str, in_dialect_2: str) -> None:
    assert parse(text, 1) == parse(in_dialect_1)
    assert parse(text, 2) == parse(text, 4) == parse(in_dialect_2)


def test_default_fields_narrow_words_but_not_tags() -> None:
    expected = And((Term("a", (b"t",)), NOTHING, Tags(b"g", ("c",))), (b"t",))
    assert parse("a @u:b @g:{c}", fields=(b"t",)) == expected


def test_dialect_1_allows_further_closing_braces() -> None:
    assert parse("@g:{a} }} b", 1) == parse("@g:{a} b")


def test_slop_and_order_apply_to_every_intersection_without_its_own() -> None:
    query = parse_query(b"(a b)=>{$slop: 5} | -(b c)", {}, 2, slop=1, in_order=True)
    assert query == Or((Proximity(And((A, B)), 5, True), Not(Proximity(And((B, C)), 1, True))))


def test_a_geo_filter_is_a_circle() -> None:
    assert read_geo_filter(Words(b"p 1 2 3 Km".split())) == parse("@p:[1 2 3 km]")


def test_bytes_that_are_not_utf8_survive() -> None:
    assert parse_query(b"@\xfe:\xff", {}, 2) == Term("\udcff", (b"\xfe",))


@pytest.mark.parametrize(
    "text", ["$k", "w'a*'", "@n:[1]", "@n>1", "ismissing(@g)", "*=>[KNN 1 @e $v]", "@e:[VECTOR_RANGE 1 $v]"]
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
        ("@n:[1 2 3]", "expected min max"),
        ("@n> =1", "Syntax error"),
        ("$other", "No such parameter `other`"),
        ("=>[KNN 1 @e $v]", "KNN must follow"),
        ("(*=>[KNN 1 @e $v]) a", "Syntax error"),
        ("*=>[KNN 1 @e]", "expected KNN count"),
        ("*=>[KNN 1 @e text]", "a vector must be a parameter"),
        ("*=>[KNN 10001 @e $v]", "an integer from 0 to 10000"),
        ("*=>[KNN 1 @e $v AS d]=>{$YIELD_DISTANCE_AS: d}", "specified twice for vector query: d and d"),
        ("@e:[VECTOR_RANGE -1 $v]", "negative radius (-1)"),
        ("a=>{$weight: -1}", "Invalid value (-1) for `weight`"),
        ("a=>{$epsilon: 1}", "Invalid attribute epsilon"),
        ("%a%%", "Syntax error"),
        ("%a*%", "expected one word"),
        ("%%%%a%%%%", "up to 3 pairs"),
        ("%$large%", "maximum of 100 characters"),
        ("w'$large'", "Maximum allowed length is 1024"),
        ("@g:{w'a?' b}", "expected tags"),
        ("@p:[181 2 3 km]", "Invalid GeoFilter lat/lon"),
        ("@p:[1 2 0 km]", "Invalid GeoFilter radius"),
        ("@p:[1 2 3 yd]", "Invalid GeoFilter unit"),
        ("@p:[1 2 $unit m]", "Invalid numeric value (KM) for parameter `unit`"),
        ("@p:[WITHIN $v]", "GEOSHAPE filter is not supported"),
        ("a=>{$phonetic: true}", "$phonetic is not supported"),
        ("(a b)=>{$slop: 1.5}", "Invalid value (1.5) for `slop`"),
        ("(a b)=>{$inorder: yes}", "Invalid value (yes) for `inorder`"),
        ("*=>[KNN 1 @e $v HYBRID_POLICY BATCHES]", "for a non-hybrid query"),
        ("a=>[KNN 1 @e $v HYBRID_POLICY other]", "invalid hybrid policy"),
        ("a=>[KNN 1 @e $v BATCH_SIZE 0]", "Invalid value was given"),
        ("a=>[KNN 1 @e $v BATCH_SIZE 1]=>{$batch_size: 1}", "Parameter was specified twice"),
        ("a=>[KNN 1 @e $v BATCH_SIZE 1 HYBRID_POLICY ADHOC_BF]", "'batch size' is irrelevant"),
        ("a=>[KNN 1 @e $v EPSILON 1]", "for a non-range query"),
        ("@e:[VECTOR_RANGE 1 $v]=>{$EF_RUNTIME: 1}", "Invalid option"),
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
