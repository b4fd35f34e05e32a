"""The interface through which commands read and change streams and their consumer groups.

A stream is always stored as two B+ trees (`respkv.keyspace.collections.tree`) of stream rows:

| order | key                   | row                                                                |
| ----- | --------------------- | ------------------------------------------------------------------ |
| 0     | id                    | an entry: alternating fields and values                            |
| 1     | 0, group name         | a group: number, last id, entries read or nil                      |
| 1     | 1, group number, name | a consumer: seen time, active time (in ms; 0 means never)          |
| 1     | 2, group number, id   | a pending entry: consumer, delivery time in ms, delivery count     |

An id is milliseconds and a sequence number, 8 bytes each, big endian, so ids sort correctly as byte strings.
Pending entries are found by consumer or by delivery time through `respkv.keyspace.collections.pending`.
"""

from __future__ import annotations

import builtins
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import heappop, heappush
from itertools import islice, takewhile
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeVar, cast

from msgspec import Struct

from respkv.keyspace.collections.pages import Page, encode
from respkv.keyspace.collections.pending import DeliveryIndex, OwnerIndex, PendingIndex
from respkv.keyspace.collections.pending import Pending as Pending  # noqa: PLC0414 - part of this interface
from respkv.keyspace.collections.rows import FIRST, ID_MIN, Rows, StreamRoot
from respkv.keyspace.collections.tree import Path, count_items
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.values import STREAM

ID_MAX: Final = b"\xff" * 16
COUNT_MAX: Final = (1 << 63) - 1
"""Counters saturate here, so that they fit an integer reply. XNACK FATAL sets a delivery count to this value."""
_ENTRIES, _GROUPS = 0, 1
GROUP, CONSUMER, PENDING = b"\0", b"\1", b"\2"
"""The first byte of each kind of key in the tree of groups."""

Index = TypeVar("Index", bound=PendingIndex)


class Entry(NamedTuple):
    id: bytes
    fields: list[bytes]


_make_entry: Callable[[tuple[bytes, Any]], Entry] = partial(tuple.__new__, Entry)  # `Entry._make` without a Python call


class Group(Struct, frozen=True, order=True, gc=False):
    """A consumer group. `entries_read` is None if it is unknown."""

    name: bytes
    number: int
    last_id: bytes
    entries_read: int | None


class Consumer(Struct, frozen=True, gc=False):
    name: bytes
    seen_ms: int
    active_ms: int


class PendingSummary(Struct, frozen=True):
    """A group's pending entries: their number, the least and greatest id, and the number that each consumer has."""

    count: int
    first_id: bytes
    last_id: bytes
    counts: dict[bytes, int]


def _number(group: Group) -> bytes:
    return group.number.to_bytes(4, "big")


class StreamValue(Collection):
    """A stream: entries in id order, and consumer groups. Unlike other collections, it may be empty."""

    __slots__ = ()
    type = STREAM
    encoding_names = ("stream",)
    may_be_empty = True
    content_trees = 2
    root: StreamRoot

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        """Builds the object stored under a stream's key, which holds the root nodes of both trees, from `items`:
        `[metadata, rows of tree 0, rows of tree 1]`, with each row as a (key, row) pair. The metadata is the last id,
        the greatest deleted id, the number of entries ever added and the highest group number. Empty `items` give an
        empty stream."""
        root = StreamRoot.new(key)
        if items:
            root.head, *orders = items
            for top, rows in zip(root.tops, orders, strict=True):
                if rows:
                    root.add_first(top, *map(list, zip(*rows, strict=True)))
                    top.changed[0] = len(rows)
        return root

    def content(self) -> Any:
        return [list(self.root.head), *[list(self._rows(order, FIRST)) for order in (_ENTRIES, _GROUPS)]]

    # --- rows

    def _get(self, order: int, key: bytes) -> Any:
        return self._descend(order, key)[1].get(key) if self.root.tops[order].numbers else None

    def _put(self, order: int, key: bytes, row: Any) -> None:
        self._change()
        root = self.root
        top = root.tops[order]
        if not top.numbers:
            top.height = 0
            root.base_bytes = 0  # the next record must be an image
            root.add_first(top, [], [])
        path, page = self._descend(order, key)
        count_items(path, page.put(key, row))

    def _remove(self, order: int, key: bytes) -> bool:
        """Removes a row and returns whether it existed."""
        if not self.root.tops[order].items:
            return False
        path, page = self._descend(order, key)
        at = bisect_left(page.keys, key)
        if at == len(page.keys) or page.keys[at] != key:
            return False
        self._change()
        page.remove(at, at + 1)
        count_items(path, -1)
        return True

    def _remove_range(self, order: int, start: int, count: int) -> None:
        """Removes `count` existing rows from position `start` on. Loads only the leaf pages that keep some rows."""
        root, pages = self.root, self._db.pages
        while count:
            self._change()
            path, offset = self.path_to(root, order, start)
            node, at = path[-1]
            here = min(count, node.counts[at] - offset)
            if here == node.counts[at]:
                pages.empty(root, node, at)
            else:
                page: Any = pages.child(root, order, node, at)
                page.remove(offset, offset + here)
            count_items(path, -here)
            count -= here

    def _rows(self, order: int, start: bytes, end: bytes = b"\xff" * 17) -> Iterator[tuple[bytes, Any]]:
        """Yields the rows with keys from `start` to `end` inclusive. The stream must not change meanwhile."""
        if not self.root.tops[order].numbers:
            return
        following: Any = start
        while following is not None and following <= end:
            path, page = self._descend(order, following)
            keys, rows = page.keys, page.rows
            stop = bisect_right(keys, end)
            for at in range(bisect_left(keys, start), stop):  # no slice, because many callers take only one row
                yield keys[at], rows[at]
            if stop < len(keys):
                return
            following = _next_bound(path)

    def _rank(self, order: int, key: bytes) -> int:
        """The number of rows whose key is below `key`."""
        if not self.root.tops[order].numbers:
            return 0
        path, page = self._descend(order, key)
        return _rows_before(path) + bisect_left(page.keys, key)

    def _key_at(self, order: int, position: int) -> bytes:
        path, offset = self.path_to(self.root, order, position)
        page: Any = self._db.pages.child(self.root, order, *path[-1])
        key: bytes = page.keys[offset]
        return key

    def _rows_backwards(self, order: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, Any]]:
        """Yields the rows with keys from `end` down to `start` inclusive."""
        top = self.root.tops[order]
        if not len(top):
            return
        path, page = self._descend(order, end)
        before = _rows_before(path)
        stop = bisect_right(page.keys, end)
        while True:
            for at in range(stop - 1, -1, -1):
                if page.keys[at] < start:
                    return
                yield page.keys[at], page.rows[at]
            if not before:
                return
            path, offset = self.path_to(self.root, order, before - 1)
            child = self._db.pages.child(self.root, order, *path[-1])
            assert isinstance(child, Rows)
            page, stop, before = child, offset + 1, before - 1 - offset

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        """The items are the rows of both trees, in MessagePack."""
        order, start = position or (_ENTRIES, FIRST)
        rows = list(islice(self._rows(order, start), count))
        if len(rows) == count:
            following: Any = (order, rows[-1][0] + b"\0")
        else:
            following = (_GROUPS, FIRST) if order == _ENTRIES else 0
        return following, list(map(encode, rows))

    # --- entries

    @property
    def last_id(self) -> bytes:
        last: bytes = self.root.head[0]
        return last

    @property
    def max_deleted_id(self) -> bytes:
        deleted: bytes = self.root.head[1]
        return deleted

    @property
    def entries_added(self) -> int:
        added: int = self.root.head[2]
        return added

    def set_head(self, last_id: bytes, max_deleted_id: bytes, entries_added: int) -> None:
        self._change()
        self.root.head[:3] = last_id, max_deleted_id, entries_added

    def add(self, entry_id: bytes, fields: list[bytes]) -> None:
        """Appends an entry. `entry_id` must be above `last_id`."""
        self._put(_ENTRIES, entry_id, fields)
        head = self.root.head
        head[0] = entry_id
        head[2] = min(head[2] + 1, COUNT_MAX)

    def entries(self, start: bytes = ID_MIN, end: bytes = ID_MAX) -> Iterator[Entry]:
        """Yields the entries with ids from `start` to `end` inclusive."""
        return map(_make_entry, self._rows(_ENTRIES, start, end))

    def entries_after(self, entry_id: bytes) -> Iterator[Entry]:
        return map(_make_entry, self._rows(_ENTRIES, entry_id + b"\0"))

    def entries_backwards(self, start: bytes = ID_MIN, end: bytes = ID_MAX) -> Iterator[Entry]:
        return map(_make_entry, self._rows_backwards(_ENTRIES, start, end))

    def entry(self, entry_id: bytes) -> Entry | None:
        fields = self._get(_ENTRIES, entry_id)
        return None if fields is None else Entry(entry_id, fields)

    def delete(self, entry_id: bytes) -> bool:
        """Deletes an entry and returns whether it existed."""
        if not self._remove(_ENTRIES, entry_id):
            return False
        self.root.head[1] = max(self.max_deleted_id, entry_id)
        return True

    def count_before(self, entry_id: bytes) -> int:
        """The number of entries whose id is below `entry_id`."""
        return self._rank(_ENTRIES, entry_id)

    def trim(self, count: int) -> int:
        """Removes up to `count` of the oldest entries and returns their number."""
        count = max(0, min(count, self.root.tops[_ENTRIES].items))
        self._remove_range(_ENTRIES, 0, count)
        return count

    def id_at(self, position: int) -> bytes:
        """The id of the entry at `position`, which must exist."""
        return self._key_at(_ENTRIES, position)

    # --- groups

    def groups(self) -> Iterator[Group]:
        """Yields the consumer groups, ordered by name."""
        return (Group(key[1:], *row) for key, row in self._rows(_GROUPS, GROUP, CONSUMER))

    def group_count(self) -> int:
        return self._rank(_GROUPS, CONSUMER)

    def group(self, name: bytes) -> Group | None:
        row = self._get(_GROUPS, GROUP + name)
        return None if row is None else Group(name, *row)

    def make_group(self, name: bytes, last_id: bytes, entries_read: int | None) -> None:
        self._change()
        self.root.head[3] += 1
        self.set_group(Group(name, self.root.head[3], last_id, entries_read))

    def set_group(self, group: Group) -> None:
        self._put(_GROUPS, GROUP + group.name, [group.number, group.last_id, group.entries_read])

    def delete_group(self, group: Group) -> None:
        self._remove(_GROUPS, GROUP + group.name)
        self.root.indexes.pop(group.number, None)
        for kind in (CONSUMER, PENDING):
            start, stop = self._positions_of(kind, group)
            self._remove_range(_GROUPS, start, stop - start)

    def consumers(self, group: Group) -> Iterator[Consumer]:
        """Yields the consumers of `group`, ordered by name."""
        prefix = CONSUMER + _number(group)  # a name has no length limit, so no key is an upper bound
        rows = takewhile(lambda item: item[0].startswith(prefix), self._rows(_GROUPS, prefix))
        return (Consumer(key[5:], *row) for key, row in rows)

    def consumer_count(self, group: Group) -> int:
        return self._count_of(CONSUMER, group)

    def _count_of(self, kind: bytes, group: Group) -> int:
        start, stop = self._positions_of(kind, group)
        return stop - start

    def _positions_of(self, kind: bytes, group: Group) -> tuple[int, int]:
        """Where the consumers or pending entries of `group` start and stop, for `kind` `CONSUMER` or `PENDING`."""
        following = (group.number + 1).to_bytes(4, "big")
        return self._rank(_GROUPS, kind + _number(group)), self._rank(_GROUPS, kind + following)

    def consumer(self, group: Group, name: bytes) -> Consumer | None:
        row = self._get(_GROUPS, CONSUMER + _number(group) + name)
        return None if row is None else Consumer(name, *row)

    def set_consumer(self, group: Group, consumer: Consumer) -> None:
        self._put(_GROUPS, CONSUMER + _number(group) + consumer.name, [consumer.seen_ms, consumer.active_ms])

    def delete_consumer(self, group: Group, name: bytes) -> int:
        """Deletes a consumer and its pending entries, and returns the number of those entries."""
        pending = [each.id for each in self.pending_of(group, name)]
        for entry_id in pending:
            self.acknowledge(group, entry_id)
        self._remove(_GROUPS, CONSUMER + _number(group) + name)
        return len(pending)

    # --- pending entries

    def pending_count(self, group: Group) -> int:
        return self._count_of(PENDING, group)

    def pending(self, group: Group, start: bytes = ID_MIN, end: bytes = ID_MAX) -> Iterator[Pending]:
        """Yields the pending entries of `group` with ids from `start` to `end` inclusive."""
        prefix = PENDING + _number(group)
        return (Pending(key[5:], *row) for key, row in self._rows(_GROUPS, prefix + start, prefix + end))

    def pending_of(
        self, group: Group, consumer: bytes, start: bytes = ID_MIN, end: bytes = ID_MAX
    ) -> Iterator[Pending]:
        """Yields the pending entries of `consumer` with ids from `start` to `end` inclusive.

        The in-memory index by consumer is built only if the caller is still iterating after `pending_scanned_max` of
        the group's pending entries were scanned. That matters on a follower, where every write to the stream discards
        the index.
        """
        if not self._has_index(group, OwnerIndex):
            for scanned, pending in enumerate(self.pending(group, start, end)):
                if scanned == self._db.tunables.pending_scanned_max:
                    start = pending.id
                    break
                if pending.owner == consumer:
                    yield pending
            else:
                return
        ids = self._index(group, OwnerIndex).ids(consumer, start)
        yield from self._pending_entries(group, takewhile(end.__ge__, ids))

    def pending_counts(self, group: Group) -> dict[bytes, int]:
        """The number of pending entries of each consumer that has any."""
        if self._needs_index(group, OwnerIndex):
            return self._index(group, OwnerIndex).counts()
        return _counts_by_consumer(self.pending(group))

    def pending_summary(self, group: Group) -> PendingSummary | None:
        """Summarizes the pending entries of `group`; None if it has none."""
        scanned_max = 0 if self._has_index(group, OwnerIndex) else self._db.tunables.pending_scanned_max
        scanned = list(islice(self.pending(group), scanned_max + 1))
        if not scanned:
            return None
        if len(scanned) <= scanned_max:
            return PendingSummary(len(scanned), scanned[0].id, scanned[-1].id, _counts_by_consumer(scanned))
        start, stop = self._positions_of(PENDING, group)
        last_id = self._key_at(_GROUPS, stop - 1)[5:]
        return PendingSummary(stop - start, scanned[0].id, last_id, self.pending_counts(group))

    def pending_by_consumer(self, group: Group, count: int | None) -> dict[bytes, tuple[int, list[Pending]]]:
        """For each consumer that has pending entries, their number and the first `count` of them (all if None)."""
        if count is not None and self._needs_index(group, OwnerIndex):
            counts = self.pending_counts(group)
            return {name: (counts[name], list(islice(self.pending_of(group, name), count))) for name in counts}
        found: dict[bytes, list[Pending]] = {}
        for each in self.pending(group):
            if not each.is_free:
                found.setdefault(each.consumer, []).append(each)
        return {name: (len(own), own[:count]) for name, own in found.items()}

    def pending_by_delivery(self, group: Group) -> Iterator[Pending]:
        """Yields the pending entries of `group`, ordered by delivery time and then by id."""
        if self._needs_index(group, DeliveryIndex):
            return self._pending_entries(group, self._index(group, DeliveryIndex).ids())
        return iter(sorted(self.pending(group), key=attrgetter("delivered_ms")))

    def _pending_entries(self, group: Group, ids: Iterator[bytes]) -> Iterator[Pending]:
        prefix = PENDING + _number(group)
        return (Pending(entry_id, *self._get(_GROUPS, prefix + entry_id)) for entry_id in ids)

    def pending_entry(self, group: Group, entry_id: bytes) -> Pending | None:
        row = self._get(_GROUPS, PENDING + _number(group) + entry_id)
        return None if row is None else Pending(entry_id, *row)

    def set_pending(self, group: Group, pending: Pending) -> None:
        row = [pending.consumer, pending.delivered_ms, min(pending.deliveries, COUNT_MAX)]
        indexes = self.root.indexes.get(group.number)
        before = self.pending_entry(group, pending.id) if indexes else None
        self._put(_GROUPS, PENDING + _number(group) + pending.id, row)
        for index in indexes.values() if indexes else ():
            if before is not None:
                index.remove(before)
            index.add(pending)

    def acknowledge(self, group: Group, entry_id: bytes) -> bool:
        """Removes an entry from the pending entries of `group`, and returns whether it was pending."""
        indexes = self.root.indexes.get(group.number)
        before = self.pending_entry(group, entry_id) if indexes else None
        was_pending = self._remove(_GROUPS, PENDING + _number(group) + entry_id)
        if indexes and before is not None:
            for index in indexes.values():
                index.remove(before)
        return was_pending

    def is_done(self, entry_id: bytes) -> bool:
        """Whether every consumer group has read and acknowledged the entry."""
        return all(entry_id <= group.last_id and self.pending_entry(group, entry_id) is None for group in self.groups())

    def trim_done(self, count: int, stop: int) -> int:
        """Deletes up to `count` entries that every group has read and acknowledged, among the first `stop` entries.
        Returns their number. The entries between two pending ones are deleted as a range."""
        groups, position, removed = list(self.groups()), 0, 0
        stop = min(stop, self.count_before(min((group.last_id for group in groups), default=ID_MAX) + b"\0"))
        # A heap of each group's next pending id, so that a group is looked up again only once that id is passed.
        upcoming = [(FIRST, group) for group in groups]
        while removed < count and position + removed < stop:
            first, left = self.id_at(position), stop - position - removed
            while upcoming and upcoming[0][0] < first:
                _, group = heappop(upcoming)
                if (pending := next(self.pending(group, first), None)) is not None:
                    heappush(upcoming, (pending.id, group))
            if upcoming and upcoming[0][0] == first:
                position += self._pending_in_a_row(upcoming[0][1], first, left)
                continue
            here = min(count - removed, left)
            if here > 1 and upcoming:
                here = min(here, self.count_before(upcoming[0][0]) - position)
            last = self.id_at(position + here - 1)
            self._remove_range(_ENTRIES, position, here)
            self.root.head[1] = max(self.max_deleted_id, last)
            removed += here
        return removed

    def _pending_in_a_row(self, group: Group, first: bytes, count_max: int) -> int:
        """Counts up to `count_max` entries from `first` on, as long as each is the next pending entry of `group`."""
        prefix, count = PENDING + _number(group), 0
        rows = zip(self._rows(_ENTRIES, first), self._rows(_GROUPS, prefix + first, prefix + ID_MAX), strict=False)
        for (entry_id, _), (key, _) in islice(rows, count_max):
            if key != prefix + entry_id:
                break
            count += 1
        return count

    def forget_oldest(self, count: int) -> None:
        """Does `forget` for the first `count` entries, of which it visits only the pending ones."""
        first, last = self.id_at(0), self.id_at(count - 1)
        for group in list(self.groups()):
            for entry_id in [each.id for each in self.pending(group, first, last)]:
                if self.entry(entry_id) is not None:
                    self.acknowledge(group, entry_id)

    def forget(self, entry_id: bytes) -> None:
        """Removes an entry from the pending entries of every group."""
        for group in list(self.groups()):
            self.acknowledge(group, entry_id)

    # --- indexes of pending entries

    def _has_index(self, group: Group, kind: builtins.type[PendingIndex]) -> bool:
        return kind in self.root.indexes.get(group.number, ())

    def _needs_index(self, group: Group, kind: builtins.type[PendingIndex]) -> bool:
        """Whether a query about all pending entries of `group` should use an index rather than scan them."""
        return self._has_index(group, kind) or self.pending_count(group) > self._db.tunables.pending_scanned_max

    def _index(self, group: Group, kind: builtins.type[Index]) -> Index:
        """Returns the in-memory index of class `kind` (by consumer or by delivery time) of the pending entries of
        `group`, building it if necessary. An interrupted build leaves no partial index."""
        if not self._has_index(group, kind):
            prefix = PENDING + _number(group)
            index = kind(self._rows(_GROUPS, prefix, prefix + ID_MAX), self._db.pages.check)
            self.root.indexes.setdefault(group.number, {})[kind] = index
            self._db.pages.recount(self.root)
        return cast("Index", self.root.indexes[group.number][kind])


def _counts_by_consumer(entries: Iterable[Pending]) -> dict[bytes, int]:
    counts: dict[bytes, int] = {}  # a Counter takes longer to create than a few entries to count
    for each in entries:
        if not each.is_free:
            counts[each.consumer] = counts.get(each.consumer, 0) + 1
    return counts


def _rows_before(path: Path) -> int:
    """The number of rows in the leaves before the one at the end of `path`."""
    count = 0
    for node, at in path:
        count += sum(node.counts[:at])
    return count


def _next_bound(path: Path) -> Any:
    """The lower key bound of the next leaf; None for the last leaf. `path` lists the (node, child index) pairs from the
    top of the tree to the current leaf."""
    for node, at in reversed(path):
        if at + 1 < len(node):
            return node.bounds[at + 1]
    return None
