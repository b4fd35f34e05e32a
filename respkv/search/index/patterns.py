"""Matches terms and tags against fuzzy words and wildcard patterns.

Both count characters and not bytes. A byte that is not valid UTF-8 is one character.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, np

_CHARACTER_BYTES_MAX: Final = 4
_SIGNED_BYTES_MAX: Final = 512  # more than any match of a fuzzy word has
_LETTER_BITS: Final = 26
_LENGTH_MAX: Final = 63
_WINDOW_CHARACTERS: Final = 2048
_CHECKED_BYTES_MIN: Final = 128


def signatures_of(terms: list[bytes]) -> Array:
    """The *signature* of each term: a 32-bit number with its length above a bit set of its hashed characters."""
    text, starts, lengths = _joined([term[:_SIGNED_BYTES_MAX] for term in terms])
    letters = np.bitwise_or.reduceat((text != 0).astype(np.uint32) << (text % _LETTER_BITS), starts)
    signatures: Array = letters | np.minimum(lengths, _LENGTH_MAX).astype(np.uint32) << _LETTER_BITS
    return signatures


def may_be_within(signatures: Array, word: bytes, distance: int) -> Array:
    """Which signatures may be those of terms within `distance`. An edit adds and removes at most one character."""
    own = signatures_of([word.replace(b"\0", b"\1")])[0]
    changed = (signatures ^ own) & ((1 << _LETTER_BITS) - 1)
    growth = (signatures >> _LETTER_BITS).astype(np.int8) - int(own >> _LETTER_BITS)
    changes = np.maximum(np.bitwise_count(changed & own), np.bitwise_count(changed & signatures))
    is_possible: Array = (changes <= distance) & (abs(growth) <= distance)
    return is_possible


def within_distance(terms: Iterable[bytes], word: bytes, distance: int) -> list[bytes]:
    """The terms whose Levenshtein distance from `word` is at most `distance`. No term may contain a NUL.

    It computes only the band around the diagonal of the edit matrix (Ukkonen, "Algorithms for approximate string
    matching", 1985), one row at a time for all terms, and drops a term when its whole row exceeds the distance.
    """
    letters = _code_points(word)
    bytes_max = _CHARACTER_BYTES_MAX * (len(letters) + distance)
    candidates = [term for term in terms if len(term) <= bytes_max]
    text, starts, lengths = _joined(candidates)
    left = np.flatnonzero(abs(lengths - len(letters)) <= distance)
    # In row i, band[k] is the distance between the first i letters and the first i + offsets[k] characters of a term.
    offsets = np.arange(-distance, distance + 1)[:, None]
    band = np.where(offsets < 0, distance + 1, offsets).astype(np.uint8).repeat(len(left), axis=1)
    for row, letter in enumerate(letters):
        if not len(left):
            return []
        above, band = band, band + (text.take(starts[left] + (row + offsets), mode="clip") != letter)
        np.minimum(band[:-1], above[1:] + 1, out=band[:-1])
        for at in range(1, len(band)):
            np.minimum(band[at], band[at - 1] + 1, out=band[at])
        is_close = band.min(axis=0) <= distance
        band, left = band.compress(is_close, axis=1), left[is_close]
    distances = band[lengths[left] - len(letters) + distance, np.arange(len(left))]
    return [candidates[at] for at in left[distances <= distance].tolist()]


class Wildcard:
    """A pattern in which `?` matches one character and `*` any number. Every match has `prefix` and `infix`."""

    def __init__(self, pattern: bytes) -> None:
        literals = re.split(rb"[*?]", pattern)
        self.prefix, self.infix = literals[0], max(literals, key=len)
        pieces = _decode(pattern).split("*")
        self._has_star = len(pieces) > 1
        self._length_min = sum(map(len, pieces))
        self._first, self._last = _compile(pieces[0]), _compile(pieces[-1])
        self._last_length = len(pieces[-1])
        self._inner = [_compile(piece) for piece in pieces[1:-1] if piece]

    def matches(self, value: bytes, check: Check) -> bool:
        """Takes the first occurrence of each piece between stars, which needs no backtracking."""
        if len(value) >= _CHECKED_BYTES_MIN:
            check()
        text = _decode(value)
        if len(text) < self._length_min or (len(text) > self._length_min and not self._has_star):
            return False
        end = len(text) - self._last_length
        found = self._last.match(text, end) and self._first.match(text)
        for piece in self._inner:
            if found is None:
                break
            start = found.end()
            while not (found := piece.search(text, start, min(end, start + self._length_min + _WINDOW_CHARACTERS))):
                start += _WINDOW_CHARACTERS
                if start >= end:
                    break
                check()
        return found is not None


def _compile(piece: str) -> re.Pattern[str]:
    return re.compile(".".join(map(re.escape, piece.split("?"))), re.S)


def _decode(text: bytes) -> str:
    return text.decode(errors="surrogateescape")


def _joined(terms: list[bytes]) -> tuple[Array, Array, Array]:
    """The code points of terms with a NUL after each, and each term's start and length."""
    text = _code_points(b"\0".join([*terms, b""]))
    ends = np.flatnonzero(text == 0)
    lengths = np.diff(ends, prepend=-1) - 1
    return text, ends - lengths, lengths


def _code_points(text: bytes) -> Array:
    if text.isascii():
        return np.frombuffer(text, np.uint8)
    return np.frombuffer(_decode(text).encode("utf-32-le", "surrogatepass"), "<u4")
