"""Computes the longest common subsequence (LCS) of two strings, by bit-parallel dynamic programming.

The *LCS table* holds the LCS length of each pair of prefixes, with one row per prefix of the shorter string. Adjacent
cells differ by at most one, so a row is a bit string: bit k is 0 if byte k of the longer string lengthens the LCS. Each
row follows from the previous one by a few big-integer operations (Hyyrö, "Bit-Parallel LCS-length Computation
Revisited", 2004), so 10^8 cells take well under a second. `matches` backtracks through the stored rows with the same
tie-breaking as Redis, because the LCS is not unique and clients compare results.
"""

from __future__ import annotations

from typing import NamedTuple


class Match(NamedTuple):
    """A common substring of `length` bytes, at offset `first` in the first string and `second` in the second."""

    first: int
    second: int
    length: int


def length(first: bytes, second: bytes) -> int:
    """The length of the longest common subsequence."""
    short, long = sorted((first, second), key=len)
    masks = _masks(short, long)
    every = row = (1 << len(long)) - 1
    for byte in short:
        row = _next_row(row, masks[byte]) & every
    return len(long) - row.bit_count()


def matches(first: bytes, second: bytes) -> list[Match]:
    """Returns the common substrings that form the LCS that Redis would find, by descending offset as in LCS IDX."""
    swapped = len(first) < len(second)
    short, long = (first, second) if swapped else (second, first)
    found = _walk(short, long, _masks(short, long), short_is_first=swapped)
    return found if swapped else [Match(match.second, match.first, match.length) for match in found]


def _masks(short: bytes, long: bytes) -> dict[int, int]:
    """Returns, for each byte value in `short`, a bit mask of its positions in `long`."""
    backwards = long[::-1]
    masks = {}
    for byte in set(short):
        digits = bytearray(b"0" * 256)
        digits[byte] = ord("1")
        masks[byte] = int(backwards.translate(digits), 2) if long else 0
    return masks


def _next_row(row: int, mask: int) -> int:
    hit = row & mask
    return (row + hit) | (row - hit)


def _rows(short: bytes, long: bytes, masks: dict[int, int]) -> list[int]:
    """Returns all rows of the table. Row n corresponds to the first n bytes of `short`."""
    every = (1 << len(long)) - 1
    rows = [every]
    for byte in short:
        rows.append(_next_row(rows[-1], masks[byte]) & every)
    return rows


def _walk(short: bytes, long: bytes, masks: dict[int, int], *, short_is_first: bool) -> list[Match]:
    """Backtracks from the end of the table. In the returned matches, `first` is the offset in `short`.

    Where the bytes differ, Redis steps back in the first string if that preserves the LCS length and a step in the
    second does not; otherwise it steps back in the second. Consecutive steps in `long` are taken at once.
    """
    rows = _rows(short, long, masks)
    found: list[Match] = []
    i, j = len(short), len(long)
    while i and j:
        if short[i - 1] == long[j - 1]:
            size = 1
            while size < i and size < j and short[i - size - 1] == long[j - size - 1]:
                size += 1
            i, j = i - size, j - size
            found.append(Match(i, j, size))
            continue
        stops = ~rows[i] | masks[short[i - 1]]  # the bytes are equal, or a step in `long` shortens the LCS
        below = (1 << j) - 1
        if short_is_first:
            may_step = bool(rows[i] >> (j - 1) & 1)
        else:
            may_step = (rows[i - 1] & below).bit_count() > (rows[i] & below).bit_count()
        if may_step:
            j = (stops & below).bit_length()
        else:
            i -= 1
    return found
