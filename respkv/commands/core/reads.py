"""The values of `@command(reads=...)`, which tell a prefetch what a command reads of each of its keys.

By default, it fetches a whole string, or the root page of a collection. A wrong declaration costs only time, because
a command fetches whatever it lacks.

The functions in a declaration get arguments of which only the arity has been checked. They may raise `RespError`; any
other exception is a bug.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class NoValue:
    """The command reads at most a key's existence and expiry. If `unless(args)` is true, the default applies."""

    unless: Callable[[list[bytes]], bool] | None = None


@dataclass(frozen=True, slots=True)
class StringParts:
    """The command reads the type and length of a large string, and the parts that start at bytes `offsets(args)`."""

    offsets: Callable[[list[bytes]], Iterable[int]]


@dataclass(frozen=True, slots=True)
class Members:
    """The command looks up `args[positions]` in a hash, set, sorted set or Bloom filter.

    If it sets scores, `new_score` computes each from the argument before the member and the old score, 0 if none.
    """

    positions: slice
    new_score: Callable[[bytes, float], float] | None = None


@dataclass(frozen=True, slots=True)
class ItemRanges:
    """The command reads the half-open `ranges(args, length)` of a collection's items. In a sorted set, by rank."""

    ranges: Callable[[list[bytes], int], Iterable[tuple[int, int]]]


DeclaredReads = NoValue | StringParts | Members | ItemRanges

NO_VALUE: Final = NoValue()
STRING_LENGTH: Final = StringParts(lambda _args: ())
"""Also for a command whose parts are not predicted, so that the whole string is not fetched."""
ONE_MEMBER: Final = Members(slice(2, 3))
NAMED_MEMBERS: Final = Members(slice(2, None))
ALL_ITEMS: Final = ItemRanges(lambda _args, length: [(0, length)])
"""Of a sorted set, this selects the tree that is ordered by member, not by score."""
FIRST_ITEM: Final = ItemRanges(lambda _args, _length: [(0, 1)])
LAST_ITEM: Final = ItemRanges(lambda _args, length: [(length - 1, length)])
BOTH_ENDS: Final = ItemRanges(lambda _args, length: [(0, 1), (length - 1, length)])
