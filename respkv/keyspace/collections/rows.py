"""The pages of streams: rows ordered by key. A *stream row* is an entry, consumer group, consumer or pending entry.

A page's image is an array of keys and an array of rows. Each operation in a delta is a key and its row, or nil to
delete the row.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from typing import Any, Final

from msgspec import field

from respkv.keyspace.collections.pages import (
    LIST_BYTES,
    PAGE_BYTES,
    SLOT_BYTES,
    STRING_BYTES,
    Bound,
    Page,
    cuts,
    decode,
    encode,
    replayed,
    separator,
)
from respkv.keyspace.collections.pending import PendingIndex
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.suspension import Check
from respkv.keyspace.system import COLLECTION_ID_BYTES, page_key
from respkv.keyspace.values import STREAM
from respkv.storage.record import Record

ID_MIN: Final = bytes(16)
FIRST: Final = b""
"""The smallest row key."""
_ROW_BYTES: Final = STRING_BYTES + LIST_BYTES + 2 * SLOT_BYTES  # a key and a row without its elements
_SAMPLED_ROWS: Final = 32  # counting the elements of all rows would slow XADD down
_HEAD_BYTES: Final = 300  # `StreamRoot.head`, and the dict of indexes


class Rows(Page):
    """A page of sorted `keys` and, at the same indexes, their `rows`."""

    keys: list[bytes]
    rows: list[Any]

    @classmethod
    def empty(cls, record_type: int, key: bytes) -> Page:
        return cls(record_type, key, [], [])

    def __len__(self) -> int:
        return len(self.keys)

    @property
    def memory_bytes(self) -> int:
        size = PAGE_BYTES + 2 * LIST_BYTES + self.base_bytes + self.delta_bytes + _ROW_BYTES * len(self.rows)
        sample = self.rows[:: len(self.rows) // _SAMPLED_ROWS | 1]  # an odd step, since two shapes may alternate
        return size + (STRING_BYTES + SLOT_BYTES) * sum(map(len, sample)) * len(self.rows) // (len(sample) or 1)

    def get(self, key: bytes) -> Any:
        """The row with this key; None if there is none."""
        at = bisect_left(self.keys, key)
        return self.rows[at] if at < len(self.keys) and self.keys[at] == key else None

    def put(self, key: bytes, row: Any) -> bool:
        """Sets a row and returns whether its key is new."""
        self.note(key, row)
        keys = self.keys
        at = len(keys) if not keys or keys[-1] < key else bisect_left(keys, key)
        if at < len(keys) and keys[at] == key:
            self.rows[at] = row
            return False
        keys.insert(at, key)
        self.rows.insert(at, row)
        return True

    def remove(self, start: int, stop: int) -> None:
        """Removes the rows at indexes `[start:stop]`."""
        for key in self.keys[start:stop]:
            self.note(key, None)
        del self.keys[start:stop], self.rows[start:stop]

    def image(self) -> bytes:
        return encode((self.keys, self.rows))

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Rows:
        return replayed(cls(record_type, key, *decode(records[0].value)), records)

    def replay(self, words: list[Any]) -> None:
        for key, row in zip(words[::2], words[1::2], strict=True):
            if row is None:
                at = bisect_left(self.keys, key)
                del self.keys[at], self.rows[at]
            else:
                self.put(key, row)
        self.log = ()

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Rows)
        super().absorb(other)
        self.keys += other.keys
        self.rows += other.rows

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Rows]]:
        return [
            (self.keys[start], Rows(self.type, b"", self.keys[start:end], self.rows[start:end]))
            for start, end in cuts(len(self.keys), count)
        ]

    def own_bound(self, old: Bound) -> Bound:
        """Returns a replacement for the page's lower bound `old` that reveals nothing but its first key."""
        assert isinstance(old, bytes)
        return old if self.keys[0].startswith(old) else separator(old, self.keys[0])


class StreamRoot(Root):
    """The root page of a stream: the top interior nodes of its two trees, and the stream's metadata, `head`.

    `head` holds the last id, the greatest deleted id, the number of entries ever added, and the number assigned to the
    newest consumer group. `head` is written into the page's image and into each of its delta records.

    `indexes` holds lookup tables, in memory only, that find a group's pending entries by consumer or by delivery time.
    It is keyed by the group's number, and then by the class of the table.
    """

    head: list[Any] = field(default_factory=lambda: [ID_MIN, ID_MIN, 0, 0])
    indexes: dict[int, dict[type, PendingIndex]] = field(default_factory=dict)

    @property
    def memory_bytes(self) -> int:
        size = super().memory_bytes + _HEAD_BYTES
        for of_group in self.indexes.values():
            size += sum(index.memory_bytes for index in of_group.values())
        return size

    @classmethod
    def new(cls, key: bytes) -> StreamRoot:
        tops = [TreeNode(STREAM, b"", 0, [], [], [], []) for _ in range(2)]
        return cls(STREAM, key, os.urandom(COLLECTION_ID_BYTES), 0, tops)

    def add_first(self, top: TreeNode, keys: list[bytes], rows: list[Any]) -> None:
        """Adds the first leaf page to the empty tree whose top node is `top`."""
        number = self.next_number()
        page = self.newer[number] = Rows(STREAM, page_key(self.collection_id, number), keys, rows)
        top.replace(0, 0, [FIRST], [number], [page])

    def image(self) -> bytes:
        return encode([self.collection_id, self.last, self.head, *[top.as_list() for top in self.tops]])

    def take_log(self) -> bytes:
        logs, self.log = [top.log for top in self.tops], ()
        for top in self.tops:
            top.log = ()
        return encode([self.last, self.head, *logs])

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> StreamRoot:
        collection_id, last, head, *tops = decode(records[0].value)
        root = cls(STREAM, key, collection_id, last, [TreeNode.of(STREAM, b"", top) for top in tops])
        root.head = head
        for record in records[1:]:
            if record.value:
                root.replay(decode(record.value))
        return root.loaded(records)

    def replay(self, words: list[Any]) -> None:
        last, self.head, *logs = words
        super().replay([last, *logs])

    def rekeyed(self, key: bytes) -> StreamRoot:
        root = StreamRoot(STREAM, key, self.collection_id, self.last, self.tops)
        root.head, root.indexes = self.head, self.indexes
        return root
