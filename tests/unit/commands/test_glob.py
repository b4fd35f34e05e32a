"""Patterns match as with Redis's stringmatchlen, including its edge cases, and none is slow."""

from __future__ import annotations

import itertools
import random
import time
import tracemalloc

import pytest

from respkv.commands.core import glob
from respkv.commands.core.glob import key_filter, key_matcher, matcher, matches


@pytest.mark.parametrize(
    ("pattern", "matched", "unmatched"),
    [
        (b"", [b""], [b"a"]),
        (b"*", [b"a", b"ab\n\xff"], [b""]),  # so a subscription to `*` misses the channel without a name
        (b"**", [b"a"], [b""]),
        (b"?", [b"a", b"\n"], [b"", b"ab"]),
        (b"a*", [b"a", b"ab"], [b"", b"ba"]),
        (b"*a", [b"a", b"ba"], [b"ab", b""]),
        (b"a*a", [b"aa", b"aba"], [b"a"]),
        (b"h*llo*o", [b"hello o", b"hllohelloo"], [b"hello", b"hellox"]),
        (b"*ab*ab*", [b"abab", b"xabyabz"], [b"aba", b"ab"]),
        (b"a?c*", [b"abc", b"abcd"], [b"ac"]),
        (b"[abc]x", [b"ax", b"cx"], [b"dx", b"x"]),
        (b"[^abc]", [b"d", b"^"], [b"a", b""]),
        (b"[a-c]", [b"b"], [b"d", b"-"]),
        (b"[c-a]", [b"b"], [b"d"]),
        (b"[a^]", [b"^", b"a"], [b"b"]),
        (b"[]", [], [b"", b"]", b"a"]),
        (b"[]a]", [], [b"]", b"a", b"a]"]),
        (b"[^]", [b"a", b"]"], [b""]),
        (b"[abc", [b"a", b"c"], [b"d", b"["]),  # not closed: ends with the pattern
        (b"[", [], [b"[", b""]),
        (b"[^", [b"x"], [b""]),
        (b"[a-]", [b"a", b"]", b"^"], [b"b", b"-"]),  # the bracket is the bound of a range
        (b"[a-", [b"a", b"-"], [b"b"]),
        (b"[\\]]", [b"]"], [b"\\"]),
        (b"[\\-a]", [b"-", b"a"], [b"b"]),
        (b"[\x01-\xff]", [b"\x00", b"\x01", b"\xff"], [b"a", b"\x80"]),  # bounds are signed bytes: -1 to 1
        (b"\\*", [b"*"], [b"a", b"\\*"]),
        (b"a\\", [b"a\\"], [b"a"]),
        (b"\\a", [b"a"], [b"\\a"]),
        (b"*.[ch]", [b"x.c", b"x.y.h"], [b"x.cc"]),
        (b"*[0-9]*[0-9]*", [b"a1b2", b"12"], [b"a1b"]),
        (b"user:?:*", [b"user:1:", b"user:1:x"], [b"user:12:x"]),
    ],
)
@pytest.mark.parametrize("as_long_pattern", [False, True])
def test_pattern(pattern: bytes, matched: list[bytes], unmatched: list[bytes], as_long_pattern: bool) -> None:

    def is_match(text: bytes) -> object:
        return glob._LongPattern(pattern, False).matches(text) if as_long_pattern else matches(pattern, text)

    assert [text for text in matched if not is_match(text)] == []
    assert [text for text in unmatched if is_match(text)] == []


def test_short_and_long_patterns_match_alike() -> None:
    rng = random.Random(0)
    tokens = [b"a", b"b", b"A", b"*", b"*", b"?", b"[ab]", b"[^a]", b"[]", b"\\", b".", b"\n", b"["]
    for _ in range(600):
        pattern, ignore_case = b"".join(rng.choices(tokens, k=rng.randrange(8))), rng.random() < 0.2
        texts = [bytes(rng.choices(b"aaabbA.\n*", k=rng.randrange(8))) for _ in range(30)]
        short, long = matcher(pattern, ignore_case), glob._LongPattern(pattern, ignore_case).matches
        assert list(filter(short, texts)) == list(filter(long, texts)), pattern


def test_a_single_star_means_every_key() -> None:
    assert [key for key in (b"", b"a") if key_matcher(b"*")(key)] == [b"", b"a"]
    assert [key for key in (b"", b"a") if key_matcher(b"**")(key)] == [b"a"]


def test_case_is_ignored_when_asked() -> None:
    assert matches(b"MaxMemory*", b"maxmemory-policy", ignore_case=True)
    assert matches(b"[A-C]x", b"bX", ignore_case=True)
    assert not matches(b"MAX", b"max")


@pytest.mark.parametrize(
    "pattern",
    [
        b"*a" * 200 + b"b",
        b"*?a" * 100 + b"b",
        b"*[ab]a" * 100 + b"c*",
        b"a*" * 2000 + b"b",
        b"*a" * 120 + b"b",
        b"*?a" * 80 + b"b*",
    ],
)
def test_matching_does_not_backtrack(pattern: bytes) -> None:
    started = time.process_time()
    assert not matches(pattern, b"a" * 20_000)
    assert time.process_time() - started < 2


@pytest.mark.parametrize("unit", [b"[^a]", b"?", b"b", b"*b", b"*[^a]", b"\\b"])
def test_a_long_pattern_is_parsed_only_as_far_as_the_text_requires(unit: bytes) -> None:
    pattern = unit * (1 << 20)
    tracemalloc.start()
    try:
        assert not matches(pattern, b"b" * 100)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("pattern", "matched", "unmatched"),
    [
        (b"[^a]" * 5000, b"b" * 5000, b"b" * 4999 + b"a"),
        (b"*" * (1 << 20), b"a", b""),
        (b"*" + b"[^a]" * 5000 + b"c*", b"b" * 60_000 + b"cb", b"b" * 60_000 + b"ac"),
        (b"[" + b"b-d" * 300_000 + b"\\]]x", b"]x", b"ax"),
        (b"*[bc]" * 20_000, b"ab" * 20_000, b"ab" * 19_999),
        (b"b" * 10_000 + b"?" * 10_000, b"b" * 20_000, b"b" * 19_999),
    ],
    ids=["classes", "stars", "search", "one class", "segments", "runs"],
)
def test_a_long_pattern_matches(pattern: bytes, matched: bytes, unmatched: bytes) -> None:
    match = matcher(pattern)
    assert [match(text) for text in (b"", unmatched, matched, unmatched)] == [False, False, True, False]


@pytest.mark.parametrize(
    "pattern", [b"*", b"**", b"a", b"a*", b"ab*", b"a\xff*", b"\xff*", b"\xff\xff*", b"\0*", b"a?*"]
)
def test_a_key_filter_keeps_the_keys_that_match(pattern):
    keys = [bytes(each) for length in range(4) for each in itertools.product(b"\0abc\xfe\xff", repeat=length)]
    assert list(key_filter(pattern)(keys)) == list(filter(key_matcher(pattern), keys))
