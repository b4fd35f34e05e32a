"""The page that orders the members of a sorted set by score.

The image is the scores (f64 each) and the members. An operation is a score, a member, and whether it is present.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left, bisect_right
from typing import Any, Final

import msgspec

from respkv.keyspace.collections.pages import (
    LIST_BYTES,
    PAGE_BYTES,
    SLOT_BYTES,
    STRING_BYTES,
    Bound,
    Order,
    Page,
    cuts,
    encode,
    replayed,
    separator,
)
from respkv.keyspace.suspension import Check
from respkv.storage.record import Record

_decode_ranks: Final = msgspec.msgpack.Decoder(tuple[bytes, list[bytes]]).decode


class Ranks(Page):
    """A page that holds sorted set members, ordered by score and then by name."""

    scores: array[float]
    members: list[bytes]

    def __len__(self) -> int:
        return len(self.members)

    @property
    def memory_bytes(self) -> int:
        size = PAGE_BYTES + 2 * LIST_BYTES + self.base_bytes + self.delta_bytes
        return size + (STRING_BYTES + SLOT_BYTES) * len(self.members)

    def rank_of(self, order: Order) -> int:
        """The number of members in this page that sort before `order`, a pair of score and member."""
        score, member = order
        scores, members = self.scores, self.members
        start = bisect_left(scores, score)
        if start == len(scores) or scores[start] != score or members[start] >= member:
            return start
        return bisect_left(members, member, start, bisect_right(scores, score, start))

    def surrounds(self, score: float) -> bool:
        """Whether the page has members with both lower and higher scores than `score`."""
        scores = self.scores
        return bool(scores) and scores[0] < score < scores[-1]

    def add(self, order: Order) -> None:
        at, (score, member) = self.rank_of(order), order
        self.scores.insert(at, score)
        self.members.insert(at, member)
        self.note(score, member, True)

    def take(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Removes the members `[start:stop]` and returns them with their scores."""
        found = list(zip(self.members[start:stop], self.scores[start:stop], strict=True))
        del self.members[start:stop], self.scores[start:stop]
        for member, score in found:
            self.note(score, member, False)
        return found

    def pop(self, at: int) -> tuple[bytes, float]:
        member, score = self.members.pop(at), self.scores.pop(at)
        self.note(score, member, False)
        return member, score

    def remove(self, order: Order) -> None:
        at = self.rank_of(order)
        del self.scores[at], self.members[at]
        self.note(order[0], order[1], False)

    def image(self) -> bytes:
        scores = self.scores
        if sys.byteorder == "big":
            scores = scores[:]
            scores.byteswap()
        return encode((scores.tobytes(), self.members))

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Ranks:
        encoded, members = _decode_ranks(records[0].value)
        scores = array("d", encoded)
        if sys.byteorder == "big":
            scores.byteswap()
        return replayed(cls(record_type, key, scores, members), records)

    def replay(self, words: list[Any]) -> None:
        for score, member, present in zip(words[::3], words[1::3], words[2::3], strict=True):
            (self.add if present else self.remove)((score, member))
        self.log = ()

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Ranks)
        super().absorb(other)
        self.scores += other.scores
        self.members += other.members

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Ranks]]:
        """Splits the page evenly. Each lower bound is a score and the shortest member prefix that separates the new
        page from the previous one."""
        found: list[tuple[Bound, Ranks]] = []
        for start, end in cuts(len(self.members), count):
            member = self.members[start]
            if start and self.scores[start - 1] == self.scores[start]:
                member = separator(self.members[start - 1], member)
            elif start:
                member = b""
            piece = Ranks(self.type, b"", self.scores[start:end], self.members[start:end])
            found.append(((piece.scores[0], member), piece))
        return found

    def own_bound(self, old: Bound) -> Bound:
        """Returns a replacement for the page's lower bound `old` that reveals nothing but its first item.

        It is as short as possible, because a node with long bounds cannot have two children.
        """
        assert isinstance(old, tuple)
        score, member = self.scores[0], self.members[0]
        if score != old[0]:
            return score, b""
        return old if member.startswith(old[1]) else (score, separator(old[1], member))
