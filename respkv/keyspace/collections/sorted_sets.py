"""The interface through which commands read and change sorted sets.

A small sorted set is stored as one page. A large one has two trees: tree 0 is ordered by the field checksum of the
member, and tree 1 by score. A `meter` argument enforces the reply size limit.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any, Final

from respkv.fileio.checksum import crc32
from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.pages import Order, Page
from respkv.keyspace.collections.rank_pages import Ranks
from respkv.keyspace.collections.tree import Root, count_items, items_before
from respkv.keyspace.collections.values import Mapping
from respkv.keyspace.suspension import CHUNK_ITEMS, sorted_in_chunks
from respkv.keyspace.values import SORTED_SET
from respkv.replies.reply_limit import Meter

_REBUILD_RATIO: Final = 4  # a removal that keeps less than 1/4 of a sorted set rebuilds it, and reads only that part


def _checksum(item: tuple[bytes, float]) -> int:
    return crc32(item[0])


class SortedSetValue(Mapping):
    """A sorted set: a mapping from members to scores, ordered by score and then by name. A score of -0 becomes 0."""

    __slots__ = ()
    type = SORTED_SET
    encoding_names = ("listpack", "skiplist")

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        return Fields(cls.type, key, {member: score + 0.0 for member, score in dict(items).items()})

    def put(self, field: bytes, value: float) -> bool:
        return self.set_score(field, value) is None

    def set_score(self, member: bytes, score: float) -> float | None:
        """Sets the score of `member` and returns its previous score; None if it is new."""
        path, page = self._descend(0, crc32(member))
        before: float | None = page.data.get(member)
        if before != score:
            score += 0.0
            self._change()
            page.put(member, score)
            count_items(path, before is None)
            self._move(member, before, score)
        return before

    def pop(self, field: bytes) -> float | None:
        score: float | None = super().pop(field)
        if score is not None:
            self._move(field, score, None)
        return score

    def _move(self, member: bytes, before: float | None, after: float | None) -> None:
        root = self.root
        if not isinstance(root, Root):
            assert isinstance(root, Fields)
            if root.order is not None:
                if before is not None:
                    root.order.remove((before, member))
                if after is not None:
                    root.order.add((after, member))
                root.order.log = ()
            return
        if before is not None:
            path, ranks = self._descend(1, (before, member))
            ranks.remove((before, member))
            if after is not None and ranks.surrounds(after):
                ranks.add((after, member))
                count_items(path, 0)
                return
            count_items(path, -1)
        if after is not None:
            path, ranks = self._descend(1, (after, member))
            ranks.add((after, member))
            count_items(path, 1)

    def _ranked(self, root: Fields) -> Ranks:
        order = root.order
        if order is None:
            order = root.ranked()
            self._db.pages.recount(root)
        return order

    def position(self, order: Order) -> int:
        """The number of members that sort before `order`, a pair of score and name."""
        root = self.root
        if not isinstance(root, Root):
            assert isinstance(root, Fields)
            return self._ranked(root).rank_of(order)
        path, ranks = self._descend(1, order)
        rank: int = ranks.rank_of(order)
        return items_before(path) + rank

    def ranks_between(self, low: float, high: float) -> range:
        """The ranks of the members whose score is at least `low` and less than `high`."""
        root: Any = self.root
        path, ranks = self._descend(1, (low, b"")) if type(root) is Root else ([], self._ranked(root))
        before, scores = items_before(path), ranks.scores
        start, end = bisect_left(scores, low), bisect_left(scores, high)
        return range(before + start, before + end if end < len(scores) else self.position((high, b"")))

    def listed_fields(self) -> Iterable[bytes]:
        """All members from the highest score down, as ZRANDMEMBER lists a whole sorted set in Redis."""
        return self.names(0, len(self), Meter(self._db.tunables))[::-1]

    def _in_redis_order(self) -> dict[bytes, Any] | None:
        if isinstance(self.root, Root) and self._db.encodings.of(self) != "listpack":
            return None
        return dict(self.slice(0, len(self)))

    def slice(self, start: int, stop: int, meter: Meter | None = None) -> list[tuple[bytes, float]]:
        """The members with ranks `[start:stop]`, with their scores. `meter` checks the members of a large sorted set
        against the reply size limit before each further page is loaded."""
        return list(zip(*self.columns(start, stop, meter)))  # noqa: B905 - `strict` makes the call much slower

    def columns(self, start: int, stop: int, meter: Meter | None = None) -> tuple[list[bytes], list[float]]:
        """Like `slice`, but returns the members and the scores apart, which is faster for many."""
        members, scores = [], []
        for ranks, first, end in self._ranks(start, stop, meter):
            members += ranks.members[first:end]
            scores += ranks.scores[first:end].tolist()
        return members, scores

    def names(self, start: int, stop: int, meter: Meter | None = None) -> list[bytes]:
        """The members with ranks `[start:stop]`, without their scores."""
        found: list[bytes] = []
        for ranks, first, end in self._ranks(start, stop, meter):
            found += ranks.members[first:end]
        return found

    def take(self, start: int, count: int, meter: Meter | None = None) -> list[tuple[bytes, float]]:
        """Removes and returns up to `count` members with their scores, from rank `start` on. `meter` checks the members
        of a large sorted set against the reply size limit as they are loaded."""
        self._change()
        root = self.root
        if isinstance(root, Root):
            found: list[tuple[bytes, float]] = []
            count = min(count, len(root) - start)
            while len(found) < count:
                path, offset = self.path_to(root, 1, start)
                ranks: Any = self._db.pages.child(root, 1, *path[-1])
                taken = ranks.take(offset, offset + count - len(found))
                count_items(path, -len(taken))
                found += taken
                if meter is not None:
                    meter.add_strings([member for member, _ in taken])
        else:
            assert isinstance(root, Fields)
            found = self._ranked(root).take(start, start + count)
            self._ranked(root).log = ()
        remove = super().pop  # the members are already removed from the score order
        # In checksum order, each page is loaded once, however small the page cache is.
        for member, _ in found if count < CHUNK_ITEMS else sorted_in_chunks(found, self._db.pages.check, _checksum):
            remove(member)
        return found

    def take_one(self, rank: int) -> tuple[bytes, float]:
        """Removes and returns the member with `rank` and its score, faster than `take`."""
        root = self.root
        if type(root) is not Root:
            return self.take(rank, 1)[0]
        self._change()
        path, offset = self.path_to(root, 1, rank)
        node, at = path[-1]
        ranks: Any = self._db.pages.child(root, 1, node, at)
        member, score = ranks.pop(offset)
        count_items(path, -1)
        Mapping.pop(self, member)
        return member, score

    def remove(self, start: int, stop: int) -> None:
        """Removes the members with ranks `[start:stop]`, but not all. This object must not be used afterwards."""
        db, root = self._db, self.root
        if type(root) is not Root or (len(root) - (stop - start)) * _REBUILD_RATIO >= len(root):
            self.take(start, stop - start)
            return
        was_large = db.encodings.of(self) != "listpack"
        rest = dict(self.slice(0, start) + self.slice(stop, len(root)))
        db.set_collection(SortedSetValue, self.key, rest, db.expire_at_ms(self.key))
        db.pages.changed[self.key].was_large = was_large

    def _ranks(self, start: int, stop: int, meter: Meter | None) -> Iterator[tuple[Ranks, int, int]]:
        """Yields the pages that hold ranks `[start:stop]`, in order, each with the slice bounds within it."""
        root = self.root
        if not isinstance(root, Root):
            assert isinstance(root, Fields)
            yield self._ranked(root), start, stop
            return
        stop = min(stop, len(root))
        while start < stop:
            path, first = self.path_to(root, 1, start)
            node, at = path[-1]
            ranks: Any = self._db.pages.child(root, 1, node, at)
            end = min(node.counts[at], first + stop - start)
            yield ranks, first, end
            start += end - first
            if meter is not None and start < stop:
                meter.add_strings(ranks.members[first:end])
