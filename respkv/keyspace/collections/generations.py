"""The memory accounting and eviction of the page cache.

The cache has two generations. A page moves to the newer one when it is used, and eviction takes pages from the older
one. When the older generation is empty, the newer one takes its place, except for the *pinned pages*: those that the
write transaction has changed, and the ancestors of the page that is being loaded. Discarded pages are freed
incrementally, because freeing a million items at once would block the event loop.

Any load may evict other pages, also during a write transaction. Code that changes a collection must therefore:

- mark a leaf page as changed (`count_items`) before it loads another page
- not use a `Collection` again after it has changed the same key through another one
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.pages import PAGE_BYTES, Page
from respkv.keyspace.collections.tree import Root, TreeNode

SLICE_BYTES: Final = 1 << 19
"""The amount of memory to free in one step, which takes up to a millisecond."""
_STEP_BYTES_MAX: Final = 64 * SLICE_BYTES  # a step is larger after the cache has grown, so that eviction keeps up
_PINNED_GROWTH: Final = 1.25  # without it, every load would visit all pinned pages once they alone exceed the limit


class Generations:
    """The pages that a `PageCache` holds. It is a base class, because delegation would add calls to every command."""

    def __init__(self, memory_bytes: int, tunables: Tunables) -> None:
        self._memory_bytes = memory_bytes
        self._tunables = tunables
        self._newer: dict[bytes, Page] = {}  # small collections, and the roots of large ones
        self._older: dict[bytes, Page] = {}
        self._newer_bytes = self._older_bytes = 0  # including the pages below the roots
        self._checked_bytes = 0  # their sum after the last call of `_make_room`
        self._pinned_bytes = 0  # as of the last call of `_age`
        self._aged: list[Root] = []  # roots of the newer generation that have pages in the older one
        self._gone: list[dict[Any, Page]] = []  # discarded pages that have yet to be freed
        self._in_transaction = False
        self.changed: dict[bytes, Page] = {}  # roots changed by the open write transaction

    @property
    def used_bytes(self) -> int:
        """An estimate of the memory that the cached pages use."""
        return max(0, self._newer_bytes + self._older_bytes)

    @property
    def limit_bytes(self) -> int:
        return self._memory_bytes

    def holds(self, key: bytes) -> bool:
        """Whether a root page is cached for `key`. It may be out of date."""
        return key in self._newer or key in self._older

    # --- eviction

    def limit(self, memory_bytes: int) -> None:
        """Sets the size limit. Any excess is evicted incrementally."""
        self._memory_bytes = memory_bytes
        if not self._in_transaction:
            self._make_room()

    def free(self, memory_bytes: int) -> bool:
        """Frees about `memory_bytes` of discarded pages and of pages above the size limit. Returns whether more remains
        to be freed. Does nothing during a write transaction, whose suspended command may be about to change a page."""
        return self._in_transaction or self._free(memory_bytes, None, None)

    def free_all(self) -> Iterator[None]:
        """Frees the pages of a closed engine, including those of an unfinished transaction. Yields after each
        `SLICE_BYTES` freed, so that the event loop can run."""
        self._in_transaction = False
        self.clear()
        while self._gone and self.free(SLICE_BYTES):
            yield

    def _make_room(self, root: Page | None = None, parent: TreeNode | None = None) -> None:
        """Does one step of freeing, if any is needed. The caller is using `root`, and loading a child of `parent`."""
        used_bytes = self._newer_bytes + self._older_bytes
        if self._gone or used_bytes > self._memory_bytes:
            self._free(min(SLICE_BYTES + max(0, used_bytes - self._checked_bytes), _STEP_BYTES_MAX), root, parent)
            used_bytes = self._newer_bytes + self._older_bytes
        self._checked_bytes = used_bytes

    def _free(self, memory_bytes: int, root: Page | None, parent: TreeNode | None) -> bool:
        if not self._in_transaction:
            self._pinned_bytes = 0
        while memory_bytes > 0:
            page = None
            if self._gone:
                page = self._free_one_discarded()
            elif self._newer_bytes + self._older_bytes <= self._memory_bytes:
                return False
            elif self._aged or self._older:
                page = self._evict_one()
            elif self._newer_bytes > _PINNED_GROWTH * self._pinned_bytes:
                self._age(root, parent)
            else:
                return False
            memory_bytes -= PAGE_BYTES if page is None else page.counted_bytes or PAGE_BYTES
        return True

    def _free_one_discarded(self) -> Page | None:
        pages = self._gone[-1]
        if not pages:
            self._gone.pop()
            return None
        page = pages.popitem()[1]
        if isinstance(page, Root):
            self._gone += page.newer, page.older
        return page

    def _evict_one(self) -> Page | None:
        """Evicts one page of the older generation and returns it; None if this step only did bookkeeping."""
        if self._aged:
            root = self._aged[-1]
            if not root.older:
                self._aged.pop().older.clear()  # frees the dict's table
                return None
            page = root.older.popitem()[1]
            root.older_bytes -= page.counted_bytes
        else:
            key, page = self._older.popitem()
            if isinstance(page, Root) and page.newer:
                root = self._older[key] = page
                page = root.newer.popitem()[1]
                root.held_bytes -= page.counted_bytes
        self._older_bytes -= page.counted_bytes
        return page

    def _age(self, current: Page | None, parent: TreeNode | None) -> None:
        """Moves all pages but the pinned ones to the older generation, which must be empty."""
        self._older, self._newer = self._newer, {}
        self._older_bytes, self._newer_bytes = self._newer_bytes if self._older else 0, 0
        for root in (current, *self.changed.values()):
            if root is not None and self._older.get(root.key) is root:
                self._promote(root.key)
                if isinstance(root, Root):
                    for top in root.tops:
                        self._promote_pinned(root, top, parent)
        self._pinned_bytes = self._newer_bytes

    def _promote_pinned(self, root: Root, node: TreeNode, parent: TreeNode | None) -> None:
        """Moves the pinned pages below `node` back to the newer generation. Of a changed leaf page, only its delta is
        kept if that is enough to write it."""
        for at in range(len(node)) if node.height else node.changed:
            number = node.numbers[at]
            page = root.older.get(number)
            # The few nodes that have nodes as children all stay, since any of them may be an ancestor of `parent`.
            if page is None or not (at in node.changed or page is parent or node.height > 1):
                continue
            self._take_older(root, number)
            if isinstance(page, TreeNode):
                self._promote_pinned(root, page, parent)
            elif (delta := page.pending_delta(self._tunables)) is not None:
                node.keep_delta(at, delta, page.due_ms)
                self._gone.append({number: page})
                continue
            self._add(root, number, page)

    # --- accounting

    def _account(self, root: Page, page: Page) -> None:
        """Updates the memory accounting for `page`, a page of the collection `root` in the newer generation."""
        counted = page.memory_bytes
        more, page.counted_bytes = counted - page.counted_bytes, counted
        if page is not root:
            root.held_bytes += more
        self._newer_bytes += more

    def recount(self, root: Page) -> None:
        """Updates the memory accounting for a cached root page that has grown without a write, for example by being
        parsed. Like a load, this may evict other pages."""
        if self._older.get(root.key) is root:
            self._promote(root.key)
        if self._newer.get(root.key) is root:
            self._account(root, root)
            self._make_room(root)

    # --- root pages

    def _insert(self, key: bytes, root: Page) -> None:
        """Adds a root page to the newer generation, with the pages in `Root.newer`. It may have been cached before."""
        if key in self._newer or key in self._older:
            if self._older.get(key) is root:
                self._take(key)
            else:
                self.drop(key)
        self._newer[key] = root
        root.counted_bytes = root.memory_bytes
        self._newer_bytes += root.held_bytes + root.counted_bytes

    def _promote(self, key: bytes) -> Page | None:
        """Moves a root page to the newer generation and returns it. The pages below it stay in the older one."""
        root = self._take(key)
        if root is not None:
            if isinstance(root, Root):
                root.older, root.newer = root.newer, {}
                root.older_bytes, root.held_bytes = root.held_bytes, 0
                self._older_bytes += root.older_bytes
                self._aged.append(root)
            self._insert(key, root)
        return root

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
        return root

    def drop(self, key: bytes) -> None:
        """Discards all cached pages of `key`."""
        if (key in self._newer or key in self._older) and isinstance(root := self._take(key), Root):
            self._gone += root.newer, root.older
            root.newer, root.older, root.held_bytes = {}, {}, 0

    def clear(self) -> None:
        """Discards all cached pages."""
        self._gone += self._newer, self._older
        self._newer, self._older, self._aged = {}, {}, []
        self._newer_bytes = self._older_bytes = 0

    # --- the pages below a root of the newer generation

    def _add(self, root: Root, number: int, page: Page) -> None:
        root.newer[number], page.counted_bytes = page, 0
        self._account(root, page)

    def _remove(self, root: Root, number: int) -> None:
        page = root.newer.pop(number)
        root.held_bytes -= page.counted_bytes
        self._newer_bytes -= page.counted_bytes

    def _take_older(self, root: Root, number: int) -> Page | None:
        page = root.older.pop(number, None)
        if page is not None:
            root.older_bytes -= page.counted_bytes
            self._older_bytes -= page.counted_bytes
        return page
