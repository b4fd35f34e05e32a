"""The interface through which commands read and change streams and their consumer groups.

A stream is always stored as two trees of rows (`respkv.keyspace.collections.tree`), numbered by `order`:

| order | key                   | row                                                                |
| ----- | --------------------- | ------------------------------------------------------------------ |
| 0     | id                    | an entry: alternating fields and values                            |
| 1     | 0, group name         | a group: number, last id, entries read or nil                      |
| 1     | 1, group number, name | a consumer: seen time, active time (in ms; 0 means never)          |
| 1     | 2, group number, id   | a pending entry: consumer, delivery time in ms, delivery count     |

An id is milliseconds and a sequence number, 8 bytes each, big endian, so ids sort correctly as byte strings.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

from respkv.keyspace.collections.pages import Page, encode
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


class Entry(NamedTuple):
    id: bytes
    fields: list[bytes]


class Group(NamedTuple):
    """A consumer group. `entries_read` is None if it is unknown."""

    name: bytes
    number: int
    last_id: bytes
    entries_read: int | None


class Consumer(NamedTuple):
    name: bytes
    seen_ms: int
    active_ms: int


class Pending(NamedTuple):
    """An entry that was delivered to a consumer and is not acknowledged."""

    id: bytes
    consumer: bytes
    delivered_ms: int
    deliveries: int

    @property
    def is_free(self) -> bool:
        """Whether XNACK has released the entry from its consumer."""
        return not self.consumer and not self.delivered_ms

    @property
    def owner(self) -> bytes | None:
        """The consumer's name, which may be empty, or None for an entry that XNACK has released."""
        return None if self.is_free else self.consumer


def _number(group: Group) -> bytes:
    return group.number.to_bytes(4, "big")


class StreamValue(Collection):
    """A stream: entries in id order, and consumer groups. Unlike other collections, it may be empty."""

    __slots__ = ()
    type = STREAM
    may_be_empty = True
    root: StreamRoot

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        """Builds the root of a stream from the result of `content`, or an empty stream if `items` is empty."""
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
        return self._descend(order, key)[1].get(key) if len(self.root.tops[order]) else None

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
        return bool(self._remove_range(order, key, key, 1))

    def _remove_range(self, order: int, start: bytes, end: bytes, limit: int) -> int:
        """Removes up to `limit` rows with keys from `start` to `end` inclusive, and returns their number."""
        removed = 0
        while removed < limit and any(self.root.tops[order].counts):
            path, page = self._descend(order, start)
            first = bisect_left(page.keys, start)
            last = min(bisect_right(page.keys, end), first + limit - removed)
            if first < last:
                self._change()
                page.remove(first, last)
                count_items(path, first - last)
                removed += last - first
            following = _next_bound(path)
            if following is None or following > end:
                break
            start = following
        return removed

    def _rows(self, order: int, start: bytes, end: bytes = b"\xff" * 17) -> Iterator[tuple[bytes, Any]]:
        """Yields the rows with keys from `start` to `end` inclusive. The stream must not change meanwhile."""
        if not len(self.root.tops[order]):
            return
        following: Any = start
        while following is not None and following <= end:
            path, page = self._descend(order, following)
            at = bisect_left(page.keys, start)
            for key, row in zip(page.keys[at:], page.rows[at:], strict=True):
                if key > end:
                    return
                yield key, row
            following = _next_bound(path)

    def _rows_backwards(self, order: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, Any]]:
        """Yields the rows with keys from `end` down to `start` inclusive."""
        top = self.root.tops[order]
        if not len(top):
            return
        path, page = self._descend(order, end)
        before = sum(sum(node.counts[:at]) for node, at in path)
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

    def encoded(self, position: Any, count: int) -> tuple[Any, list[bytes]]:
        """For digests: returns the next cursor and up to `count` encoded rows from the cursor `position` on. A scan
        starts and ends with cursor 0."""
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
        return (Entry(*row) for row in self._rows(_ENTRIES, start, end))

    def entries_backwards(self, start: bytes = ID_MIN, end: bytes = ID_MAX) -> Iterator[Entry]:
        return (Entry(*row) for row in self._rows_backwards(_ENTRIES, start, end))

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
        if not len(self.root.tops[_ENTRIES]):
            return 0
        path, page = self._descend(_ENTRIES, entry_id)
        return sum(sum(node.counts[:at]) for node, at in path) + bisect_left(page.keys, entry_id)

    def trim(self, count: int) -> int:
        """Removes up to `count` of the oldest entries and returns their number."""
        return self._remove_range(_ENTRIES, ID_MIN, ID_MAX, count) if count > 0 else 0

    # --- groups

    def groups(self) -> Iterator[Group]:
        """Yields the consumer groups, ordered by name."""
        return (Group(key[1:], *row) for key, row in self._rows(_GROUPS, GROUP, CONSUMER))

    def group(self, name: bytes) -> Group | None:
        row = self._get(_GROUPS, GROUP + name)
        return None if row is None else Group(name, *row)

    def make_group(self, name: bytes, last_id: bytes, entries_read: int | None) -> None:
        self._change()
        self.root.head[3] += 1
        self.set_group(Group(name, self.root.head[3], last_id, entries_read))

    def set_group(self, group: Group) -> None:
        self._put(_GROUPS, GROUP + group.name, list(group[1:]))

    def delete_group(self, group: Group) -> None:
        self._remove(_GROUPS, GROUP + group.name)
        last_name = max((consumer.name for consumer in self.consumers(group)), default=b"")
        for kind, last in ((CONSUMER, last_name), (PENDING, ID_MAX)):
            prefix = kind + _number(group)
            self._remove_range(_GROUPS, prefix, prefix + last, 1 << 62)

    def consumers(self, group: Group) -> Iterator[Consumer]:
        """Yields the consumers of `group`, ordered by name."""
        prefix = CONSUMER + _number(group)  # a name has no length limit, so no key is an upper bound
        rows = takewhile(lambda item: item[0].startswith(prefix), self._rows(_GROUPS, prefix))
        return (Consumer(key[5:], *row) for key, row in rows)

    def consumer(self, group: Group, name: bytes) -> Consumer | None:
        row = self._get(_GROUPS, CONSUMER + _number(group) + name)
        return None if row is None else Consumer(name, *row)

    def set_consumer(self, group: Group, consumer: Consumer) -> None:
        self._put(_GROUPS, CONSUMER + _number(group) + consumer.name, list(consumer[1:]))

    def delete_consumer(self, group: Group, name: bytes) -> int:
        """Deletes a consumer and its pending entries, and returns the number of those entries."""
        pending = [each.id for each in self.pending(group) if each.owner == name]
        for entry_id in pending:
            self.acknowledge(group, entry_id)
        self._remove(_GROUPS, CONSUMER + _number(group) + name)
        return len(pending)

    def pending(self, group: Group, start: bytes = ID_MIN, end: bytes = ID_MAX) -> Iterator[Pending]:
        """Yields the pending entries of `group` with ids from `start` to `end` inclusive."""
        prefix = PENDING + _number(group)
        return (Pending(key[5:], *row) for key, row in self._rows(_GROUPS, prefix + start, prefix + end))

    def pending_entry(self, group: Group, entry_id: bytes) -> Pending | None:
        row = self._get(_GROUPS, PENDING + _number(group) + entry_id)
        return None if row is None else Pending(entry_id, *row)

    def set_pending(self, group: Group, pending: Pending) -> None:
        row = [pending.consumer, pending.delivered_ms, min(pending.deliveries, COUNT_MAX)]
        self._put(_GROUPS, PENDING + _number(group) + pending.id, row)

    def acknowledge(self, group: Group, entry_id: bytes) -> bool:
        """Removes an entry from the pending entries of `group`, and returns whether it was pending."""
        return self._remove(_GROUPS, PENDING + _number(group) + entry_id)

    def is_done(self, entry_id: bytes) -> bool:
        """Whether every group has read and acknowledged the entry."""
        return all(
            entry_id <= group.last_id and self.pending_entry(group, entry_id) is None for group in list(self.groups())
        )

    def forget(self, entry_id: bytes) -> None:
        """Removes an entry from the pending entries of every group."""
        for group in list(self.groups()):
            self.acknowledge(group, entry_id)


def _next_bound(path: Path) -> Any:
    """The lower bound of the page after the one at the end of `path`; None for the last page."""
    for node, at in reversed(path):
        if at + 1 < len(node):
            return node.bounds[at + 1]
    return None
