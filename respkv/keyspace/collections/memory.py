"""Which pages of a shard's collections are in memory, and how those that a run has changed become records.

The root of a collection is kept with the place of its newest record: if the keydir has another one, somebody else has
written the key, and the page is read anew. Roots lead to the other pages of their collection.

A run changes pages in memory. From then on they are *open*, ahead of the applied state, and nobody may read them but
that run, until its entry is applied. If that never happens they are forgotten.

Pages are of two generations: those that were used since the last turn, and the older ones. When there are too many, an
older one goes for each that comes; when none is left of these, all are older ones again. So of a large collection what
is used stays. What is gone is freed little by little, too, as that takes a while for a million items.
"""

from __future__ import annotations

import os
from collections import deque
from typing import Any, Final

from respkv.keyspace.collections.pages import PAGE_BYTES, Bound, Fields, Items, Page, Part, Ranks, earliest
from respkv.keyspace.collections.rows import Rows, StreamRoot
from respkv.keyspace.collections.tree import Node, Root, count_items, items_in
from respkv.keyspace.suspension import Check
from respkv.keyspace.system import FAMILY_BYTES, TYPE, part_key, timer_key
from respkv.keyspace.values import HASH, LIST, PARTED, SET, SORTED_SET, STREAM, InDoubt
from respkv.storage.batch import GONE, Batch, is_expiry
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.record import Record

MEMORY_BYTES: Final = 256 << 20
"""Pages may take about so much memory."""
SLICE_BYTES: Final = 1 << 19
"""So much can be freed in one go: that takes up to a millisecond."""
_IN_USE_MAX: Final = 64
"""So many parts of lists are not packed."""
_ROOT_BYTES_MAX: Final = 32 << 10
_PAGES_UNCHECKED: Final = 16  # so many are written between two looks at the clock
_TYPES: Final = frozenset((LIST, SET, SORTED_SET, HASH, STREAM))


def _page_class(record_type: int, order: int) -> type[Fields | Items | Ranks | Rows]:
    """Of the pages with the items, in each order that a collection has."""
    if record_type == STREAM:
        return Rows
    if order:
        return Ranks
    return Part if record_type == LIST else Fields


def _root_class(record_type: int) -> type[Page]:
    if record_type & PARTED:
        return StreamRoot if record_type & ~PARTED == STREAM else Root
    return Items if record_type == LIST else Fields


class Pages:
    """Those of one shard. `check` is called for each page that is visited (`respkv.keyspace.suspension`)."""

    def __init__(self, engine: Engine, memory_bytes: int = MEMORY_BYTES, check: Check = lambda: None) -> None:
        self._memory_bytes = memory_bytes
        self.check = check
        self._engine = engine
        self._newer: dict[bytes, Page] = {}  # small collections, and the roots of large ones
        self._older: dict[bytes, Page] = {}
        self._newer_bytes = self._older_bytes = 0  # with all pages below them
        self._aged: list[Root] = []  # those of the newer generation with parts of the older one
        self._gone: list[dict[Any, Page]] = []
        self._in_use: deque[Part] = deque()
        self._is_running = False
        self._new_bytes = 0
        self.ways = 0
        """How often an item was looked for."""
        self.changed: dict[bytes, Page] = {}  # the roots, by the run that is under way
        self._open: dict[bytes, Page] = {}  # by the last run, as long as its entry is not applied
        self._outlasting: dict[bytes, Page] = {}  # of which the run only changes the expiry
        self._names: list[bytes] = []  # that the last run has written
        self.new_names: set[bytes] = set()
        """Of collections that became large here, until `respkv.keyspace.collections.orphans` takes them."""

    # --- memory

    @property
    def used_bytes(self) -> int:
        """About what they take."""
        return max(0, self._newer_bytes + self._older_bytes)

    def limit(self, memory_bytes: int) -> None:
        """They may take about so much from now on. What is too much goes little by little (`free`)."""
        self._memory_bytes = memory_bytes
        self._make_room(0)

    def free(self, memory_bytes: int) -> bool:
        """Gives back about so much memory: of pages that are gone, and of those that are too many. Returns whether
        there is more to give back. During a run, which may have changed them, nothing goes."""
        while memory_bytes > 0 and not self._is_running:
            if self._gone:
                page = self._next_gone()
            elif self.used_bytes > self._memory_bytes:
                page = self._next_old()
            else:
                return False
            memory_bytes -= PAGE_BYTES if page is None else page.counted_bytes + PAGE_BYTES
        return True

    def _next_gone(self) -> Page | None:
        pages = self._gone[-1]
        if not pages:
            self._gone.pop()
            return None
        page = pages.popitem()[1]
        if isinstance(page, Root):
            self._gone += page.parts, page.older
        return page

    def _next_old(self) -> Page | None:
        """Takes one of the older pages away."""
        if self._aged:
            root = self._aged[-1]
            if not root.older:
                self._aged.pop()
                return None
            page = root.older.popitem()[1]
            root.older_bytes -= page.counted_bytes
            self._older_bytes -= page.counted_bytes
            return page
        if not self._older:
            self._older, self._newer = self._newer, {}
            self._older_bytes, self._newer_bytes = self._newer_bytes if self._older else 0, 0
            return None
        key = next(reversed(self._older))
        found = self._older[key]
        if isinstance(found, Root) and found.parts:
            page = found.parts.popitem()[1]
            found.held_bytes -= page.counted_bytes
            self._older_bytes -= page.counted_bytes
            return page
        return self._take(key)

    def _make_room(self, new_bytes: int) -> None:
        """Pages of this size have come: if there are too many, others go, but none before the end of a run."""
        self._new_bytes += new_bytes
        if not self._is_running and self.used_bytes > self._memory_bytes:
            self.free(SLICE_BYTES + self._new_bytes)
            self._new_bytes = 0

    def _count(self, root: Page, page: Page) -> None:
        """`page` of this collection has come, or has changed."""
        counted = page.memory_bytes
        more, page.counted_bytes = counted - page.counted_bytes, counted
        if page is not root:
            root.held_bytes += more
        self._newer_bytes += more

    def _remove(self, root: Root, number: int) -> None:
        """A page of this collection is no more."""
        page = root.parts.pop(number)
        root.held_bytes -= page.counted_bytes
        self._newer_bytes -= page.counted_bytes

    def drop(self, key: bytes) -> None:
        """What is in memory of `key` is not needed any more."""
        root = self._take(key)
        if isinstance(root, Root):
            self._gone += root.parts, root.older
            root.parts, root.older, root.held_bytes = {}, {}, 0

    def _take(self, key: bytes) -> Page | None:
        root = self._newer.pop(key, None)
        if root is None:
            root = self._older.pop(key, None)
            if root is None:
                return None
            self._older_bytes -= root.held_bytes + root.counted_bytes
        else:
            self._newer_bytes -= root.held_bytes + root.counted_bytes
            if isinstance(root, Root):
                self._older_bytes -= root.older_bytes
                root.older_bytes = 0
        root.counted_bytes = 0
        return root

    def clear(self) -> None:
        """There are no collections any more."""
        self._gone += self._newer, self._older
        self._newer, self._older, self._aged = {}, {}, []
        self._newer_bytes = self._older_bytes = 0

    # --- reading

    def applied(self, key: bytes) -> Page | None:
        """The root of the collection that is stored under `key`; None if there is none.

        Raises:
            InDoubt: it is open.
            Damaged: it cannot be read.
        """
        engine = self._engine
        stamp = engine.stamp(key)
        if stamp is None:
            return None
        if key in self._open:
            raise InDoubt
        root = self._newer.get(key)
        if root is None and self._older:
            root = self._promoted(key)
        if root is not None and root.stamp == stamp:
            return root
        records = engine.versions(key, engine.bucket_of(key))
        if not records or records[0].type & ~PARTED not in _TYPES:
            return None
        record_type = records[0].type
        root = _root_class(record_type).load(record_type, key, records)
        root.stamp = stamp
        self._keep(key, root)
        self._make_room(root.counted_bytes)
        return root

    def holds(self, key: bytes) -> bool:
        """Whether the collection under `key` may be in memory."""
        return key in self._newer or key in self._older

    def _promoted(self, key: bytes) -> Page | None:
        """One of the older ones that is used again: its parts stay what they are."""
        root = self._take(key)
        if root is not None:
            if isinstance(root, Root):
                root.older, root.parts = root.parts, {}
                root.older_bytes, root.held_bytes = root.held_bytes, 0
                self._older_bytes += root.older_bytes
                self._aged.append(root)
            self._keep(key, root)
        return root

    def _keep(self, key: bytes, root: Page) -> None:
        if self.holds(key):
            self.drop(key)
        self._newer[key] = root
        self._newer_bytes += root.held_bytes
        self._count(root, root)

    def child(self, root: Root, order: int, node: Node, at: int) -> Page:
        """The child of `node`, in the tree of this order, at this place. Raises `Damaged`."""
        self.check()
        number = node.numbers[at]
        child = root.parts.get(number)
        if child is None:
            child = root.older.pop(number, None)
            if child is None:
                child = self._load(part_key(root.family, number), order, is_node=node.height > 0)
            else:
                root.older_bytes -= child.counted_bytes
                self._older_bytes -= child.counted_bytes
                child.counted_bytes = 0
            root.parts[number] = child
            self._count(root, child)
            self._make_room(child.counted_bytes)
        if type(child) is Part and not child.in_use:
            self._use(child)
        return child

    def _use(self, part: Part) -> None:
        """A part of a list is about to be read or changed: the one that has been in use for longest is packed."""
        part.in_use = True
        part.unpack()
        self._in_use.append(part)
        if len(self._in_use) > _IN_USE_MAX:
            oldest = self._in_use.popleft()
            oldest.in_use = False
            oldest.pack()

    def _load(self, key: bytes, order: int, *, is_node: bool) -> Page:
        records = self._engine.versions(key, self._engine.bucket_of(key))
        if not records:
            damaged = Damaged(self._engine.path, 0, "a part of a collection is not there")
            self._engine.on_damage(damaged)
            raise damaged
        record_type = records[0].type
        kind: type[Page] = Node if is_node else _page_class(record_type, order)
        return kind.load(record_type, key, records)

    def empty(self, root: Root, node: Node, at: int) -> Page:
        """Makes a page of a list empty, without reading it, and returns it."""
        number = node.numbers[at]
        page, before = Part(LIST, part_key(root.family, number), []), root.parts.get(number)
        page.counted_bytes = 0 if before is None else before.counted_bytes
        root.parts[number] = page
        return page

    # --- a run

    def begin(self) -> None:
        """A run begins."""
        self.forget()
        self._make_room(0)
        self._is_running = True

    def open(self, key: bytes, root: Page) -> None:
        """The run is about to change `root`, which is or will be what `key` has."""
        self.changed[key] = root
        if self._newer.get(key) is not root:
            self._keep(key, root)

    def outlast(self, key: bytes) -> None:
        """The run gives `key` another expiry: what is in memory of it stays right."""
        root = self._newer.get(key)
        if root is not None and root.stamp == self._engine.stamp(key):
            self._outlasting[key] = root

    def renamed(self, root: Page, key: bytes) -> Page:
        """What was `root`, to be put under another key."""
        self._take(root.key)
        renamed = root.under(key)
        renamed.was_large = root.was_large
        if isinstance(root, Root) and isinstance(renamed, Root):
            renamed.parts, renamed.held_bytes = root.parts, root.held_bytes
            self._gone.append(root.older)
            root.older = {}
        return renamed

    def forget(self) -> None:
        """What runs have changed has not come to be, or will be read anew."""
        for key in (*self._open, *self.changed):
            self.drop(key)
        self._open, self.changed, self._outlasting, self._names = {}, {}, {}, []
        self._is_running = False

    def finish(self, batch: Batch) -> None:
        """Ends the run: `batch` has a record without value for each collection that it has left, and gets the others.

        Where that is not so, the key was deleted, or has something else.
        """
        for key, root in self.changed.items():
            state = batch.changes.get(key)
            if isinstance(state, Record) and state.type == root.type:
                root = self._open[key] = self._write_root(batch, key, root, state.expire_ms)
                if root.due_ms and batch.expire_of(timer_key(key)) != root.due_ms:
                    batch.changes[timer_key(key)] = Record(TYPE, root.due_ms, b"")
            else:
                self.drop(key)
        self.changed = {}
        outlasting, changes = self._outlasting.items(), batch.changes
        self._outlasting = {key: root for key, root in outlasting if is_expiry(changes.get(key, GONE))}
        self._is_running = False

    def settle(self) -> None:
        """The run's entry is applied."""
        stamp_of = self._engine.stamp
        for key, root in (*self._open.items(), *self._outlasting.items()):
            root.stamp = stamp_of(key)
        self.new_names.update(self._names)
        self._open, self._outlasting, self._names = {}, {}, []

    def _write_root(self, batch: Batch, key: bytes, root: Page, expire_ms: int) -> Page:
        if not isinstance(root, Root):
            pieces = self._write(batch, root, root, expire_ms)
            if pieces == 1:
                return root
            self.drop(key)
            root = self._newer[key] = self._parted(batch, key, root, pieces)
        if root.stamp is None:
            name = part_key(root.family, 0)
            batch.changes[name] = Record(TYPE, 0, key)
            self._names.append(name)
        for order, top in enumerate(root.tops):
            self._finish_node(batch, root, top)
            if top.is_long:
                self._push_down(batch, root, order)
        record = root.record(expire_ms)
        if root.base_bytes > _ROOT_BYTES_MAX and any(len(top) > 1 for top in root.tops):
            for order, top in enumerate(root.tops):
                if len(top) > 1:
                    self._push_down(batch, root, order)
            record = root.record(expire_ms)
        batch.put_record(key, record)
        self._count(root, root)
        root.due_ms = root.tops[0].due_ms
        return root

    def _write(self, batch: Batch, root: Page, page: Page, expire_ms: int = 0) -> int:
        """Gives the batch the record of a page, and returns 1; or into how many pieces it has to be cut first."""
        if not page.is_long:
            record = page.record(expire_ms)
            if not page.is_heavy:
                batch.put_record(page.key, record)
                if not page.deltas:  # often enough
                    self._count(root, page)
                return 1
        return page.pieces_wanted

    def _parted(self, batch: Batch, key: bytes, page: Page, pieces: int) -> Root:
        """Makes a large collection of a small one."""
        root = Root(page.type, key, os.urandom(FAMILY_BYTES), 0, [])
        root.was_large = page.was_large
        orders: list[Page] = [page]
        if page.type == SORTED_SET:
            assert isinstance(page, Fields)
            orders.append(page.ranked(self.check))
        for each in orders:
            top = Node(page.type, b"", 0, [], [], [], [])
            top.replace(0, 0, *self._cut(batch, root, each, pieces))
            top.due_ms = each.due_ms
            root.tops.append(top)
        return root

    def _cut(self, batch: Batch, root: Root, page: Page, pieces: int) -> tuple[list[Bound], list[int], list[Page]]:
        """Writes the pieces of a page: their bounds, numbers, and they themselves."""
        bounds: list[Bound] = []
        numbers: list[int] = []
        found: list[Page] = []
        for bound, piece in page.pieces(pieces, self.check):
            self.check()
            numbers.append(root.next_number())
            bounds.append(bound)
            piece.key = part_key(root.family, numbers[-1])
            root.parts[numbers[-1]] = piece
            batch.put_record(piece.key, piece.record())
            if isinstance(piece, Part):
                piece.pack()
            self._count(root, piece)
            found.append(piece)
        return bounds, numbers, found

    def _finish_node(self, batch: Batch, root: Root, node: Node) -> None:
        """Writes what has changed below `node`; cuts, joins and removes its children."""
        expires = node.due_ms
        left = sorted(node.changed)
        while left:
            if not len(left) % _PAGES_UNCHECKED:
                self.check()
            at = left.pop()
            before, number = node.changed.pop(at), node.numbers[at]
            child = root.parts[number]
            if node.height:
                assert isinstance(child, Node)
                self._finish_node(batch, root, child)
            expires = expires or child.due_ms
            if child.is_short and (not len(child) or self._join(root, node, at, child)):
                batch.changes[child.key] = GONE
                self._remove(root, number)
                node.replace(at, 1, [], [], [])
                if at - 1 in node.changed and left[-1:] != [at - 1]:  # it has joined that one
                    left.append(at - 1)
                continue
            pieces = self._write(batch, root, child)
            if pieces > 1:
                self._remove(root, number)
                bounds, numbers, found = self._cut(batch, root, child, pieces)
                batch.changes[child.key] = GONE
                node.replace(at, 1, [node.bounds[at], *bounds[1:]], numbers, found)
            elif node.counts[at] != before or child.due_ms != node.dues[at]:
                node.tell(at, child.due_ms)
        if expires:
            node.due_ms = earliest(node.dues)

    def _join(self, root: Root, node: Node, at: int, child: Page) -> bool:
        """Moves the few items of a child to the one before, if that is in memory and has room."""
        before = root.parts.get(node.numbers[at - 1]) if at else None
        if before is None or not before.has_room(child):
            return False
        if isinstance(child, Node):
            child.bounds[0] = node.bounds[at]  # lower than its own if its first page has gone
        before.absorb(child)
        count_items([(node, at - 1)], items_in(child))
        return True

    def _push_down(self, batch: Batch, root: Root, order: int) -> None:
        """Gives the tree of this order one more level."""
        top = root.tops[order]
        higher = Node(top.type, b"", top.height + 1, [], [], [], [])
        higher.replace(0, 0, *self._cut(batch, root, top, max(2, top.pieces_wanted)))
        higher.due_ms = top.due_ms
        root.tops[order] = higher
        root.base_bytes = 0
