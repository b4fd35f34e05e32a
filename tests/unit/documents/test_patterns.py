"""Regular expressions, in the node and in the matcher."""

from __future__ import annotations

import random
import signal
from contextlib import closing
from unittest.mock import Mock

import pytest
import regex

from respkv.documents import patterns
from respkv.documents.matcher import Matcher
from respkv.documents.paths import compile_path
from respkv.documents.patterns import PATTERN_LENGTH_MAX, contains_pattern
from respkv.replies.reply import RespError

UUID = "-".join(f"([0-9a-f]){{{count}}}" for count in (8, 4, 4, 4, 12))


@pytest.mark.parametrize("padding", ["", " " * 60_000], ids=["short", "long"])
@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (UUID, "123e4567-e89b-12d3-a456-426614174000", "123e4567"),
        (r"(?<=a)b(?!c)", "abd", "abc"),
        (r"(\w)\1", "aa", "ab"),
        (r"(?fi)straße", "STRASSE", "strase"),
        (r"(?x) a b  # c", "ab", "a b"),
        (r"(?:cat){e<=1}", "cut", "cup"),
        (r"^(\((?1)*\))", "(())", "(()"),
        ("\ud800", "\ud800", "a"),
    ],
    ids=["uuid", "lookaround", "backreference", "folding", "verbose", "fuzzy", "recursion", "surrogate"],
)
def test_a_pattern_matches(pattern: str, matching: str, other: str, padding: str) -> None:
    assert [contains_pattern(text + padding, pattern, Mock()) for text in (matching, other)] == [True, False]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        (r"\x{e9}\u{1F600}\U{61}", "é😀a", "e😀a"),
        (r"[\x{e0}-\x{ff}]", "é", "x"),
        (r"\\x{2}", r"\xx", "\2"),
        ("[a-z&&[^aeiou]]", "b", "a]&"),
        (r"[\w--\d]", "a", "1-"),
        ("[a-c~~b-d]", "d", "bc~"),
        ("[a-c~~b-d&&d]", "d", "a"),
        ("[^a-z--b]", "b", "a"),
        ("^[x[0-9]]$", "5", "5]"),
        ("[[:alpha:]&&[^a]][a||b]", "b|", "a|"),
        ("[]a&&[]]]", "]", "a"),
        ("(?i)[a-z&&[^a]]ß", "Bß", "Bss Aß"),
        (r"\p{sc!=Greek}", "a", "λ"),
        (r"\b{start}a\b{end}", "a", "ab ba"),
        (r"\b{start-half}-\b{end-half}", "-", "a- -a"),
        (r"a\z", "a", "a\n"),
        ("(?U)a+(?iU:b)(?-U:c)", "aBc", "aBC"),
        ("^a{1, 2}$", "aa", "aaa"),
        ("[[]a", "[a", "a"),
        (r"[^[\]]", "a", "[]"),
        ("[+--]", ",", "a"),
        (r"[&&][\<]", "&<", "&"),
    ],
)
def test_the_syntax_of_redis_is_translated(pattern: str, matching: str, other: str) -> None:
    for padding in ("", "(?x)"):  # the flag selects the matcher
        assert [contains_pattern(text, pattern + padding, Mock()) for text in (matching, other)] == [True, False]


@pytest.mark.parametrize(
    "pattern", [r"\<a\>", "(?-u)a", "(?-u:a)", "(?mR)a", "(?Rm)a", "(?R:a)", "a**", "(?<a.b>a)", r"\p{Age:3.0}"]
)
def test_other_syntax_of_redis_is_refused(pattern: str) -> None:
    with pytest.raises(RespError, match="unsupported syntax"):
        contains_pattern("a", pattern, Mock())


@pytest.mark.parametrize("pattern", ["(a", "a)", "[a", "*a", "[z-a]", "a{2,1}", "a\\"])
def test_a_malformed_pattern_matches_nothing(pattern: str) -> None:
    assert not contains_pattern("a", pattern, Mock())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "length"),
    [
        ("(a|aa)+$", 100),
        ("((a{999}){999}){999}", 1),
        (f"(?:{'()' * 80}){{500}}", 1),
        ("(?x)(?:(?:()) {300}) {300}", 1),
        ("(?:(?:(){99}){e<=1}){999}", 1),
        ("(?R)", 1),
        (r"\w+\d", 1_000_000),
        ("a" * (PATTERN_LENGTH_MAX + 1), 1),
    ],
    ids=["backtracking", "repetitions", "empty groups", "verbose", "fuzzy", "recursion", "scans", "length"],
)
def test_a_costly_search_is_refused_and_never_runs_in_the_node(pattern: str, length: int, monkeypatch) -> None:
    monkeypatch.setattr(regex, "compile", compiling := Mock(wraps=regex.compile))
    with pytest.raises(RespError, match="too complex"):
        compile_path(b"$.texts[?(@ =~ $.pattern)]").values({"pattern": pattern, "texts": ["a" * length + "!"]}, Mock())
    assert length == 100 or not compiling.called  # the library's timeout does stop backtracking in a short text
    assert contains_pattern("a", "(?x)a", Mock())


def test_an_accepted_pattern_compiles_to_a_small_program() -> None:
    chance = random.Random(0)

    def generate(depth: int) -> str:
        repeat = chance.choice(["", "", "+", "*?", "{3}", "{40}", "{e<=0}{9}", "(?i){9}", "(?#){9}", " {9}"])
        if depth == 0:
            return chance.choice(["a", "()", r"\X", r"\R", "[ß-ﬆ]", "(?1)", "(?fi)a", "(?x)a"]) + repeat
        parts = [generate(chance.randrange(depth)) for _ in range(chance.randint(1, 3))]
        return chance.choice(["(", "(?:", "(?<=", "(?>"]) + chance.choice(["", "|"]).join(parts) + ")" + repeat

    sizes = [each.__sizeof__() for _ in range(500) if (each := patterns._compile_small(generate(4))) is not None]
    assert len(sizes) > 30
    assert max(sizes) < 1_000_000


@pytest.mark.slow
def test_a_long_text_is_sent_in_steps_between_which_others_can_search() -> None:
    others = []
    text = "<" + "é" * 2_500_000 + ">"
    assert contains_pattern(
        text, "^<é{2}é{0,2499998}+>$", lambda _: others.append(contains_pattern("", "(?x)^$", Mock()))
    )
    assert others == [True] * 5
    assert not contains_pattern(text, "^<é{0,2499999}+>", Mock())


@pytest.mark.slow
def test_a_killed_matcher_is_replaced_but_never_searches_part_of_a_text() -> None:
    def kill(_used_us: int) -> None:
        matcher._child[0].send_signal(signal.SIGKILL)
        matcher._child[0].wait()

    with closing(Matcher()) as matcher:
        with pytest.raises(RespError, match="has failed"):
            matcher.search("a" * 2_000_000, "a", kill)
        assert matcher.search("a", "a", Mock())
        kill(0)
        assert matcher.search("a", "a", Mock())
