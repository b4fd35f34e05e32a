"""Glob patterns exactly as Redis matches them (`stringmatchlen` in its util.c), without its worst-case running time.

`*` matches any bytes, `?` one byte, `[abc]` or `[^a-z]` a character class, and `\\x` the byte x. Redis's corner cases
are kept: an unclosed class ends with the pattern, `[]` matches nothing, the bounds of a range may be in any order and
count as signed bytes, in `[a-]` the `]` is a bound, and the empty string is matched by the empty pattern alone (but see
`key_matcher`).

Stars divide a pattern into *pattern fragments* of fixed length. The first fragment is anchored at the start of the text
and the last at its end. For each one in between the leftmost match is correct, so there is no backtracking. A parsed
fragment is a list of *byte classes*, each the set of bytes that match at one position; a literal byte and `?` are
classes too.

A short pattern (up to 256 bytes) becomes one regular expression, and is cached. A long pattern is parsed incrementally,
only as far as needed for the longest text that it has been matched against, and is not given to `re`, whose compiler is
too slow for it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache, lru_cache, partial
from operator import eq, getitem, itemgetter, methodcaller
from typing import Final, Protocol

Matcher = Callable[[bytes], object]
"""Returns a true value for a text that matches."""
_Class = bytes
"""The bytes that match at one position: a table of 256 digits, `1` for each member and `0` for the others."""

_SHORT_PATTERN_BYTES = 256
_STAR, _QUESTION, _OPEN, _ESCAPE = b"*?[\\"
_NON_MEMBER: Final = ord("0")
_ANY: Final[_Class] = b"1" * 256
_ALL_BITS: Final = (1 << 256) - 1
_SIGN: Final = 128  # bit `byte ^ _SIGN` stands for `byte`, so that a range of signed bytes is a range of bits
_UPPER_BITS: Final = ((1 << 26) - 1) << (ord("A") ^ _SIGN)
_CASE_DISTANCE: Final = ord("a") - ord("A")

# Repetitions are bounded, so that one step of the parser takes little time and memory.
_TOKEN: Final = re.compile(rb"\*+|\?{1,4096}|\[\^?|\\.?|[^*?\[\\]{1,4096}", re.DOTALL)
_CLASS_ITEM: Final = re.compile(rb"\\.|[^\]]-.|[^\]]", re.DOTALL)
_CLASS_ITEMS: Final = re.compile(rb"(?:%b){1,4096}" % _CLASS_ITEM.pattern, re.DOTALL)
_MEMBERS: Final = re.compile(rb"1+")
_PREFIX: Final = re.compile(rb"([^*?\[\\]+)(\*?)")


def matches(pattern: bytes, text: bytes, ignore_case: bool = False) -> bool:
    """Whether `pattern` matches all of `text`. Use `matcher` to match many texts."""
    return bool(matcher(pattern, ignore_case)(text))


def matcher(pattern: bytes, ignore_case: bool = False) -> Matcher:
    """Returns a predicate for whether `pattern` matches a whole text. `ignore_case` applies to ASCII letters."""
    if len(pattern) <= _SHORT_PATTERN_BYTES:
        return _short_matcher(pattern, ignore_case)
    return _LongPattern(pattern, ignore_case).matches


def key_matcher(pattern: bytes) -> Matcher:
    """The matcher of KEYS and SCAN, for which a single `*` also matches the empty key."""
    return _everything if pattern == b"*" else matcher(pattern)


def key_filter(pattern: bytes) -> Callable[[Iterable[bytes]], Iterable[bytes]]:
    """Returns a function that selects the keys that `key_matcher` accepts, and is faster for many."""
    if pattern == b"*":
        return iter
    plain = len(pattern) <= _SHORT_PATTERN_BYTES and _PREFIX.fullmatch(pattern)
    if not (plain and plain[2] and (stem := plain[1].rstrip(b"\xff"))):
        return partial(filter, matcher(pattern))
    first, end = plain[1], stem[:-1] + bytes([stem[-1] + 1])  # two comparisons cost a third of `startswith`
    return lambda keys: [key for key in keys if first <= key < end]


def _everything(text: bytes) -> bool:
    return True


@lru_cache(maxsize=256)
def _short_matcher(pattern: bytes, ignore_case: bool) -> Matcher:
    if pattern == b"*":
        return bool
    if not ignore_case and (plain := _PREFIX.fullmatch(pattern)):  # common, often used once, and `re` compiles slowly
        return methodcaller("startswith", plain[1]) if plain[2] else partial(eq, pattern)
    fragments: list[list[_Class]] = [[]]
    for _ in _parse(pattern, ignore_case, fragments):
        pass
    return re.compile(_regex(fragments), re.DOTALL).fullmatch


def _regex(fragments: list[list[_Class]]) -> bytes:
    """Returns a regular expression that tries each fragment at most once at each position of the text."""
    first, *rest = [b"".join(map(_regex_of, classes)) for classes in fragments]
    if not rest:
        return first
    *between, last = rest
    searches = [b"(?>.*?%b)" % each for each in between[:-1]]  # an atomic group keeps the leftmost match
    searches += [b".*%b" % each for each in between[-1:]]  # any match will do, and a greedy search is faster
    return b"%b%b.{%d,}+(?<=%b)" % (first or b"(?=.)", b"".join(searches), len(fragments[-1]), last)


def _regex_of(members: _Class) -> bytes:
    if members == _ANY:
        return b"."
    if (byte := _only_members().get(members)) is not None:
        return re.escape(bytes([byte]))
    ranges = b"".join(b"\\x%02x-\\x%02x" % (run.start(), run.end() - 1) for run in _MEMBERS.finditer(members))
    return b"[%b]" % ranges if ranges else b"(?!)"


class _LongPattern:
    """A pattern that is parsed on demand: a text that is shorter than the part parsed so far cannot match."""

    def __init__(self, pattern: bytes, ignore_case: bool) -> None:
        self._fragments: list[list[_Class]] = [[]]
        self._parser = _parse(pattern, ignore_case, self._fragments)
        self._length_min = 0
        self._matcher: Matcher | None = None

    def matches(self, text: bytes) -> object:
        while self._matcher is None:
            if len(text) < self._length_min:
                return False
            length = next(self._parser, None)
            if length is None:
                self._matcher = _compile(self._fragments)
            else:
                self._length_min += length
        return self._matcher(text)


# --- matching long patterns ---


class _Fragment(Protocol):
    """A pattern fragment, which matches exactly `length` bytes."""

    length: int

    def matches_at(self, text: bytes, position: int) -> bool:
        """Whether the fragment matches at `position`. The text must have at least `length` bytes from there."""

    def find(self, text: bytes, start: int, end: int) -> int:
        """The position of the first match in `text[start:end]`, or -1."""


def _compile(parsed: list[list[_Class]]) -> Matcher:
    fragments: list[_Fragment] = [_literal(classes) or _ShiftAnd(classes) for classes in parsed]
    first, between, last = fragments[0], fragments[1:-1], fragments[-1]
    if len(fragments) == 1:
        return lambda text: len(text) == first.length and first.matches_at(text, 0)
    length_min = max(1, sum(fragment.length for fragment in fragments))

    def match(text: bytes) -> bool:
        if len(text) < length_min:
            return False
        end = len(text) - last.length
        if not (first.matches_at(text, 0) and last.matches_at(text, end)):
            return False
        position = first.length
        for fragment in between:
            position = fragment.find(text, position, end)
            if position < 0:
                return False
            position += fragment.length
        return True

    return match


class _Literal:
    """A fragment that matches one string."""

    __slots__ = ("_string", "length")

    def __init__(self, string: bytes) -> None:
        self._string = string
        self.length = len(string)

    def matches_at(self, text: bytes, position: int) -> bool:
        return text.startswith(self._string, position)

    def find(self, text: bytes, start: int, end: int) -> int:
        return text.find(self._string, start, end)


def _literal(classes: list[_Class]) -> _Literal | None:
    """Returns a literal fragment if each class has exactly one member, otherwise None."""
    try:
        return _Literal(bytes(map(_only_members().__getitem__, classes)))
    except KeyError:
        return None


class _ShiftAnd:
    """A non-literal fragment.

    It is searched with the bit-parallel algorithm of Baeza-Yates and Gonnet ("A New Approach to Text Searching", 1992),
    which reads each byte of the text once.
    """

    __slots__ = ("_classes", "_masks", "length")

    def __init__(self, classes: list[_Class]) -> None:
        self._classes = classes
        self._masks: dict[int, int] = {}  # for a byte, one bit for each class that contains it; the first is highest
        self.length = len(classes)

    def matches_at(self, text: bytes, position: int) -> bool:
        return _NON_MEMBER not in map(getitem, self._classes, text[position : position + self.length])

    def find(self, text: bytes, start: int, end: int) -> int:
        masks, first_bit, prefixes = self._masks, 1 << (self.length - 1), 0
        for position in range(start, end):
            byte = text[position]
            if byte not in masks:
                masks[byte] = int(bytes(map(itemgetter(byte), self._classes)), 2)
            prefixes = (prefixes >> 1 | first_bit) & masks[byte]
            if prefixes & 1:
                return position + 1 - self.length
        return -1


# --- parsing ---


def _parse(pattern: bytes, ignore_case: bool, fragments: list[list[_Class]]) -> Iterator[int]:
    """Parses `pattern` into `fragments` incrementally. After each step, yields how many classes it has added.

    Classes are appended to the last fragment, and each sequence of stars starts a new fragment.
    """
    class_of, position = _byte_classes(ignore_case).__getitem__, 0
    while token := _TOKEN.match(pattern, position):
        first, position = pattern[position], token.end()
        if first == _STAR:
            fragments.append([])
            continue
        if first == _QUESTION:
            classes = [_ANY] * len(token[0])
        elif first == _OPEN:
            bits, position = _parse_class(pattern, position, ignore_case)
            classes = [_class_of(bits ^ _ALL_BITS if token[0] == b"[^" else bits)]
        else:
            classes = list(map(class_of, token[0][-1:] if first == _ESCAPE else token[0]))
        fragments[-1] += classes
        yield len(classes)


def _parse_class(pattern: bytes, position: int, ignore_case: bool) -> tuple[int, int]:
    """Parses a character class from `position`, after its `[` or `[^`.

    Returns its members as a 256-bit mask, and the position after its `]`.
    """
    items: set[bytes] = set()
    while some := _CLASS_ITEMS.match(pattern, position):
        items.update(_CLASS_ITEM.findall(some[0]))
        position = some.end()
    bits = 0
    for item in items:
        is_escaped = len(item) == 2  # Redis compares an escaped byte in a class exactly
        bits |= _range_bits(item[is_escaped], item[-1], ignore_case and not is_escaped)
    return bits, position + 1


def _range_bits(start: int, end: int, ignore_case: bool) -> int:
    low, high = sorted((start ^ _SIGN, end ^ _SIGN))
    if ignore_case:
        low, high = (bound + _CASE_DISTANCE * (_UPPER_BITS >> bound & 1) for bound in (low, high))
    bits = (2 << high) - (1 << low) if low <= high else 0
    return bits & ~_UPPER_BITS | bits >> _CASE_DISTANCE & _UPPER_BITS if ignore_case else bits


@lru_cache(maxsize=1024)
def _class_of(bits: int) -> _Class:
    digits = f"{bits:0256b}".encode()[::-1]
    return digits[_SIGN:] + digits[:_SIGN]


@cache
def _byte_classes(ignore_case: bool) -> list[_Class]:
    """Returns the character class of each literal byte: the byte itself and, with `ignore_case`, its other case."""
    return [_class_of(_range_bits(byte, byte, ignore_case)) for byte in range(256)]


@cache
def _only_members() -> dict[_Class, int]:
    """Maps each character class that matches exactly one byte to that byte."""
    return {members: byte for byte, members in enumerate(_byte_classes(False))}
