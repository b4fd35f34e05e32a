"""Inline commands are split into words as `sdssplitargs` does."""

import tracemalloc

import pytest

from respkv.acl.databases import parse_list
from respkv.acl.selector import Selector
from respkv.reporting.suggestions import _SUGGESTION_OR_QUOTED
from respkv.search.index.language import WORD
from respkv.text.quoting import UnbalancedQuotesError, escaped, split_words, without_quoted


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"", []),
        (b" \t ", []),
        (b"PING", [b"PING"]),
        (b"  SET  a\tb ", [b"SET", b"a", b"b"]),
        (b'SET a "b c"', [b"SET", b"a", b"b c"]),
        (b'SET a ""', [b"SET", b"a", b""]),
        (b"SET a ''", [b"SET", b"a", b""]),
        (rb'"\n\r\t\b\a\x00\xfF\q\"\\"', [b'\n\r\t\b\a\x00\xffq"\\']),
        (rb'"\x1 \xzz"', [b"x1 xzz"]),
        (rb"'\n\'\x00'", [b"\\n'\\x00"]),
        (b'foo"bar baz" x', [b"foobar baz", b"x"]),
        (b"foo'bar' x", [b"foobar", b"x"]),
        (b"'a\"b' \"c'd\"", [b'a"b', b"c'd"]),
        (b"a\vb \v\fc", [b"a\vb", b"c"]),
        (b"'a'\vb", [b"a", b"b"]),
        (b"a\0b '\0'", [b"a\0b", b"\0"]),
        (b"a\rb", [b"a", b"b"]),
        (b"\xff\xfe", [b"\xff\xfe"]),
    ],
)
def test_words_and_quotes(line: bytes, words: list[bytes]) -> None:
    assert split_words(line) == words


@pytest.mark.parametrize(
    "line", [b'"', b"'", b'a "b', b"a 'b", b'"a"b', b"'a'b", b"'a''b'", rb'"a\"', rb"'a\'", b'"\\']
)
def test_unbalanced_quotes_are_refused(line: bytes) -> None:
    with pytest.raises(UnbalancedQuotesError):
        split_words(line)


@pytest.mark.parametrize("offset", range(4))
def test_a_long_value_with_every_byte_is_read_back(offset: int) -> None:
    value = b"\0" * offset + bytes(range(256)) * 20
    assert split_words(b'a "%b" b' % escaped(value)) == [b"a", value, b"b"]


@pytest.mark.parametrize(
    ("line", "rest"),
    [
        (b"a # b", b"a # b"),
        (rb"""a " #\" " b'\' #' #""", b'a "" b"" #'),
        (b"a #it's # b", b'a #it""'),
        (b'a "b"c # d', b'a ""'),
    ],
)
def test_quoted_parts_are_removed(line: bytes, rest: bytes) -> None:
    assert without_quoted(line) == rest


@pytest.mark.parametrize(
    ("function", "template", "unit"),
    [
        (split_words, b'SET k "%b"', b"x y "),
        (split_words, b'SET k "%b"', rb"\x00"),
        (split_words, b"SET k '%b'", rb"a\'\ "),
        (escaped, b"%b", b"a\xff \n"),
        (parse_list, b"%b1", b"1,"),
        (lambda rule: Selector.parse(rule, every_channel=False).allows_prefix(b"k", writes=False), b"~%b", b"ab"),
        (WORD.match, b"%b", rb"a\."),
        (lambda text: _SUGGESTION_OR_QUOTED.match(text.decode()), b"`respkv %b", b"ab"),
    ],
)
def test_a_long_text_takes_little_memory(function, template: bytes, unit: bytes) -> None:
    """A regular expression that repeats a group for each character takes over 100 bytes for each."""
    text = template % (unit * (100_000 // len(unit)))
    tracemalloc.start()
    try:
        function(text)
        assert tracemalloc.get_traced_memory()[1] < 10 * len(text)
    finally:
        tracemalloc.stop()
