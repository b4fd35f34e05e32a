"""Large collections, stored as counted B+ trees of pages.

Each node has a bounded number of items or children. A `Root` is stored under the collection's key. It holds the top
`TreeNode` of each of the collection's trees. For each child, a node lists its lower bound, its page number, the number
of items below it, and the earliest expiry among them. So finding an item by position is as fast as by field, and a
change touches one leaf page and its ancestors.

| record | image                                             | operations                                  |
| ------ | ------------------------------------------------- | ------------------------------------------- |
| root   | `[id, last number, node...]`                      | last number, each top node's operations     |
| node   | `[height, bounds, numbers, counts, child_due_ms]` | `[at, count, due]`, or `[at, removed, ...]` |

`last number` is the highest page number assigned so far. A node's first operation sets the item count and earliest
expiry of the child at index `at`. The second replaces `removed` children from `at` on, and continues with the four
lists (`bounds` to `child_due_ms`) of the new children. The children of a node of height 0 are leaf pages, which hold
the items. `id` is the collection id.

While commands execute, only the counts in the nodes change. Pages are split, merged and removed when the write
transaction ends.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from itertools import accumulate
from typing import Any, ClassVar, Final

import msgspec
from msgspec import field

from respkv.keyspace.collections.pages import PAGE_BYTES, Bound, Page, Shift, cuts, decode, earliest, encode, replayed
from respkv.keyspace.suspension import Check
from respkv.keyspace.values import TREE_FLAG
from respkv.storage.record import Record

_decode_root = msgspec.msgpack.Decoder(list[Any]).decode

_ROOT_BYTES: Final = PAGE_BYTES + 450  # with its id, its list and its dicts
_NODE_BYTES: Final = 750  # the memory of a node without children
_CHILD_BYTES: Final = 150

END_SCAN_CHILDREN: Final = 16
"""The number of children at each end of a node that `TreeNode.find` scans before it computes prefix sums."""
Path = list[tuple["TreeNode", int]]
"""The nodes from the top of a tree to a leaf page, each with the index of the child taken."""


def _bounds(values: list[Any]) -> list[Bound]:
    return [tuple(value) if type(value) is list else value for value in values]


class TreeNode(Page):
    """An interior page of a tree.

    Attributes:
        bounds, numbers, counts, child_due_ms: each child's lower bound, page number, item count and earliest expiry.
        items: the total number of items below this node.
        ends: the prefix sums of `counts`; empty until they are needed.
        earlier_ends: earlier prefix sums, valid while no count has increased; empty otherwise.
        changed: the index of each child that the write transaction has changed, with its previous count; -1 if
            the child has to be logged whatever its count.
        evicted: the pending delta and the earliest expiry of each changed child that is no longer cached, by index.
    """

    height: int
    bounds: list[Bound]
    numbers: list[int]
    counts: list[int]
    child_due_ms: list[int]
    items: int = 0
    ends: list[int] = field(default_factory=list)
    earlier_ends: list[int] = field(default_factory=list)
    changed: dict[int, int] = field(default_factory=dict)
    evicted: dict[int, tuple[bytes, int]] | None = None

    def __post_init__(self) -> None:
        self.items = sum(self.counts)
        self.due_ms = earliest(self.child_due_ms)

    def __len__(self) -> int:
        return len(self.numbers)

    @property
    def memory_bytes(self) -> int:
        return PAGE_BYTES + _NODE_BYTES + self.base_bytes + self.delta_bytes + _CHILD_BYTES * len(self.numbers)

    def keep_delta(self, at: int, delta: bytes, due_ms: int) -> None:
        """Holds the pending delta of child number `at`, which is being evicted."""
        if self.evicted is None:
            self.evicted = {}
        self.evicted[at] = delta, due_ms

    def find(self, position: int) -> tuple[int, int]:
        """The index of the child that holds the item at `position`, and the item's position within that child. A
        position past the end belongs to the last child."""
        counts = self.counts
        if position < counts[0]:
            return 0, position
        if position >= self.items - counts[-1]:
            return len(counts) - 1, position - self.items + counts[-1]
        if not self.ends:  # repeated pops from one end leave empty children there
            rest = position
            for at, count in enumerate(counts[:END_SCAN_CHILDREN]):
                if rest < count:
                    return at, rest
                rest -= count
            rest = position - self.items
            for at in range(len(counts) - 1, max(len(counts) - 1 - END_SCAN_CHILDREN, 0), -1):
                rest += counts[at]
                if rest >= 0:
                    return at, rest
        ends = self.ends or self.compute_ends()
        at = bisect_right(ends, position)
        return at, position - ends[at - 1]

    def pick(self, rng: random.Random) -> int:
        """The index of a random child, weighted by its item count. It uses rejection sampling on `earlier_ends`, so
        removals force a recomputation only once half of the items are gone."""
        if not self.earlier_ends or self.earlier_ends[-1] > 2 * self.items:
            self.earlier_ends = list(accumulate(self.counts))
        earlier_ends = self.earlier_ends
        while True:
            position = int(rng.random() * earlier_ends[-1])
            at = bisect_right(earlier_ends, position)
            if position < self.counts[at] + (earlier_ends[at - 1] if at else 0):
                return at

    def compute_ends(self) -> list[int]:
        self.ends = list(accumulate(self.counts))
        return self.ends

    def replace(self, at: int, removed: int, bounds: list[Bound], numbers: list[int], children: list[Page]) -> None:
        """Replaces `removed` children, from index `at` on, with `children`."""
        counts = [items_in(child) for child in children]
        child_due_ms = [child.due_ms for child in children]
        self.note((at, removed, bounds, numbers, counts, child_due_ms))
        self._splice(at, removed, bounds, numbers, counts, child_due_ms)

    def _splice(
        self, at: int, removed: int, bounds: list[Bound], numbers: list[int], counts: list[int], child_due_ms: list[int]
    ) -> None:
        end = at + removed
        self.bounds[at:end], self.numbers[at:end] = bounds, numbers
        self.counts[at:end], self.child_due_ms[at:end] = counts, child_due_ms
        self.items, self.ends, self.earlier_ends = sum(self.counts), [], []

    def log_child(self, at: int, due_ms: int) -> None:
        """Sets the earliest expiry of child number `at`, and adds its count and expiry to the next delta."""
        self.child_due_ms[at] = due_ms
        self.note((at, self.counts[at], due_ms))

    def as_list(self) -> list[Any]:
        return [self.height, self.bounds, self.numbers, self.counts, self.child_due_ms]

    def image(self) -> bytes:
        return encode(self.as_list())

    @classmethod
    def of(cls, record_type: int, key: bytes, content: list[Any]) -> TreeNode:
        height, bounds, numbers, counts, child_due_ms = content
        return cls(record_type, key, height, _bounds(bounds), numbers, counts, child_due_ms)

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> TreeNode:
        return replayed(cls.of(record_type, key, decode(records[0].value)), records)

    def replay(self, words: list[Any]) -> None:
        for at, *rest in words:
            if len(rest) == 2:
                self.counts[at], self.child_due_ms[at] = rest
            else:
                removed, bounds, *lists = rest
                self._splice(at, removed, _bounds(bounds), *lists)
        self.items, self.ends, self.earlier_ends = sum(self.counts), [], []
        self.due_ms = earliest(self.child_due_ms)

    def absorb(self, other: Page) -> None:
        assert isinstance(other, TreeNode)
        super().absorb(other)
        self.bounds += other.bounds
        self.numbers += other.numbers
        self.counts += other.counts
        self.items, self.ends, self.earlier_ends = self.items + other.items, [], []
        self.child_due_ms += other.child_due_ms

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, TreeNode]]:
        found = []
        for start, end in cuts(len(self), count):
            bounds, numbers, counts = self.bounds[start:end], self.numbers[start:end], self.counts[start:end]
            piece = TreeNode(self.type, b"", self.height, bounds, numbers, counts, self.child_due_ms[start:end])
            found.append((piece.bounds[0], piece))
        return found


def count_items(path: Path, difference: int) -> None:
    """Marks the leaf page at the end of `path` as changed, and adds `difference` to the item counts along the path.
    `path` lists the (node, child index) pairs from the top of the tree down."""
    for node, at in path:
        counts, changed = node.counts, node.changed
        if at not in changed:
            changed[at] = counts[at]
        if difference:
            counts[at] += difference
            node.items += difference
            if node.ends:
                node.ends = []
            if difference > 0 and node.earlier_ends:
                node.earlier_ends = []


def items_before(path: Path) -> int:
    """The number of items in the leaf pages before the one at the end of `path`."""
    count = 0
    for node, at in path:
        if at:
            count += (node.ends or node.compute_ends())[at - 1]
    return count


def items_in(page: Page) -> int:
    """The number of the collection's items in or below `page`."""
    return page.items if isinstance(page, TreeNode) else len(page)


def collection_id_and_last(records: list[Record]) -> tuple[bytes, int]:
    """The id and the highest page number of a large collection, given the image and the deltas of its root."""
    collection_id, last, *_ = _decode_root(records[0].value)
    newest = next((record.value for record in records[:0:-1] if record.value), None)
    return collection_id, last if newest is None else decode(newest)[0]


def with_collection_id(image: bytes, collection_id: bytes) -> bytes:
    """The image of a root with another id."""
    return encode([collection_id, *_decode_root(image)[1:]])


def is_node(content: Any) -> bool:
    """Whether the decoded image or delta of a page of a hash is that of a node, which has the record type of a leaf.

    A node's image starts with its height and its delta with an operation, whereas a leaf's start with fields.
    """
    return isinstance(content, list) and isinstance(content[0], int | list)


def shifted_node(content: list[Any], shift: Shift, *, is_delta: bool) -> list[Any]:
    """The decoded image or delta of a node, with `shift` applied to its children's expiries."""
    if is_delta:  # an operation ends with the expiry of one child, or with those of the new children
        return [[*rest, list(map(shift, due)) if isinstance(due, list) else shift(due)] for *rest, due in content]
    *rest, child_due_ms = content
    return [*rest, list(map(shift, child_due_ms))]


def shifted_root(content: list[Any], shift: Shift, *, is_delta: bool) -> list[Any]:
    """Like `shifted_node`, for the root of a hash, which has one tree."""
    *header, top = content
    return [*header, shifted_node(top, shift, is_delta=is_delta)]


class Root(Page):
    """The root page of a large collection.

    Attributes:
        is_flat: its tree never gets another level, and a child with the count 0 is not stored.
        last: the highest page number assigned so far.
        tops: the top node of each tree.
        newer: the recently used cached pages below the top nodes, by page number.
        older: the other cached pages, which the page cache evicts first.
        older_bytes: the memory that the page cache has charged against its limit for `older`.
    """

    is_flat: ClassVar[bool] = False
    collection_id: bytes
    last: int
    tops: list[TreeNode]
    newer: dict[int, Page] = field(default_factory=dict)
    older: dict[int, Page] = field(default_factory=dict)
    older_bytes: int = 0

    def __post_init__(self) -> None:
        self.type |= TREE_FLAG
        self.due_ms = self.tops[0].due_ms if self.tops else 0

    def __len__(self) -> int:
        return self.tops[0].items

    def rekeyed(self, key: bytes) -> Root:
        return Root(self.type & ~TREE_FLAG, key, self.collection_id, self.last, self.tops)

    @property
    def memory_bytes(self) -> int:
        size = _ROOT_BYTES + len(self.key) + self.base_bytes + self.delta_bytes
        for top in self.tops:
            size += _NODE_BYTES + _CHILD_BYTES * len(top.numbers)
        return size

    def next_number(self) -> int:
        self.last += 1
        self.log = [self.last]
        return self.last

    def image(self) -> bytes:
        return encode([self.collection_id, self.last, *[top.as_list() for top in self.tops]])

    def take_log(self) -> bytes:
        """Encodes the pending operations of the top nodes as a delta, and clears them. A new value of `last` is
        written even if nothing else has changed, because a page number must never be assigned twice."""
        logs, has_numbers, self.log = [top.log for top in self.tops], bool(self.log), ()
        for top in self.tops:
            top.log = ()
        return encode([self.last, *logs]) if has_numbers or any(logs) else b""

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Root:
        collection_id, last, *tops = _decode_root(records[0].value)
        kind = record_type & ~TREE_FLAG
        root = cls(kind, key, collection_id, last, [TreeNode.of(kind, b"", top) for top in tops])
        for record in records[1:]:
            if record.value:
                root.replay(decode(record.value))
        return root.loaded(records)

    def replay(self, words: list[Any]) -> None:
        self.last, *logs = words
        for top, log in zip(self.tops, logs, strict=True):
            top.replay(log)
        self.due_ms = self.tops[0].due_ms
