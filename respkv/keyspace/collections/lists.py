"""The interface through which commands read and change lists.

A small list is stored as one page of items, and a large one as a B+ tree of pages.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from operator import indexOf
from typing import Any, Final

from respkv.keyspace.collections.list_pages import Items
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.tree import Path, Root, count_items
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.values import LIST
from respkv.replies.reply_limit import Meter

_REBUILD_RATIO: Final = 64  # a trim that keeps less than 1/64 of a list rebuilds it, which loads all that it keeps
_SPLICE_GAP_MAX: Final = 16  # items at most this far apart are removed with one splice
_REWRITTEN_BYTES_MAX: Final = 128  # the items between them that such a splice may write again, per removed item


def _leading_zeros(counts: Iterable[int]) -> int:
    return indexOf(map(bool, counts), True)


class ListValue(Collection):
    """A list. Positions count from 0."""

    __slots__ = ()
    type = LIST
    encoding_names = ("quicklist",)

    @classmethod
    def page_of(cls, key: bytes, items: Any) -> Page:
        return Items(cls.type, key, list(items))

    def content(self) -> Any:
        return self

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        stop = position + count
        return stop if stop < len(self) else 0, self.slice(position, stop)

    def splice(self, start: int, removed: int, items: list[bytes], taken: list[bytes] | None = None) -> None:
        """Replaces `removed` existing items, from position `start` on, with `items`.

        If `taken` is given, the removed items are appended to it for a reply, and RespError is raised at the reply size
        limit.
        """
        self._change()
        meter = None
        pages, root, left = self._db.pages, self.root, removed
        page: Any = root
        while left or items:
            offset, here = start, left
            if type(root) is Root:
                path, offset = self.path_to(root, 0, start)
                node, at = path[-1]
                here = min(left, node.counts[at] - offset)
                is_gone = here == node.counts[at] and not items and taken is None
                page = pages.empty(root, node, at) if is_gone else pages.child(root, 0, node, at)
                count_items(path, len(items) - here)
            page.splice(offset, here, items, taken)
            if taken and here < removed:  # the removed items span pages
                meter = meter or Meter(self._db.tunables)
                meter.add_strings(taken[len(taken) - here :])
            start, left, items = start + len(items), left - here, []
        if removed and not page.data:
            self._removed()

    def push(self, items: list[bytes], *, left: bool) -> int:
        """Pushes `items` one by one onto the head or the tail, and returns the new length."""
        if not self._is_open:
            self._change()
        path, page = self._end(left)
        if left:
            at, items = 0, items[::-1]
        else:
            at = len(page.data)
        page.data[at:at] = items
        page.note(at, 0, items)
        if not path:
            return len(page.data)
        count_items(path, len(items))
        return path[0][0].items

    def pop(self, *, left: bool) -> bytes:
        """Removes and returns the first or the last item."""
        if not self._is_open:
            self._change()
        path, page = self._end(left)
        at = 0 if left else len(page.data) - 1
        item = page.data.pop(at)
        page.note(at, 1, ())
        count_items(path, -1)
        if not page.data:
            self._removed()
        return item

    def _end(self, left: bool) -> tuple[Path, Items]:
        """The path to the page with the first or the last item, and that page."""
        root: Any = self.root
        path: Path = []
        if type(root) is not Root:
            return path, root
        node = root.tops[0]
        while True:
            counts = node.counts
            at = 0 if left else len(counts) - 1
            if not counts[at]:  # emptied pages stay until the write transaction ends
                at = _leading_zeros(counts) if left else at - _leading_zeros(reversed(counts))
            path.append((node, at))
            child: Any = root.newer.get(node.numbers[at])
            if child is None or not (node.height or child.in_use):
                child = self._db.pages.child(root, 0, node, at)
            if not node.height:
                return path, child
            node = child

    def take(self, start: int, count: int) -> list[bytes]:
        """Removes and returns up to `count` items from position `start` on."""
        found: list[bytes] = []
        self.splice(start, min(count, len(self) - start), [], found)
        return found

    def keep(self, start: int, stop: int) -> None:
        """Trims the list to the slice `[start:stop]`. This object must not be used afterwards."""
        if (stop - start) * _REBUILD_RATIO < len(self):
            rest, at_ms = self.slice(start, stop), self._db.expire_at_ms(self.key)
            self._db.set_collection(ListValue, self.key, rest, at_ms)
            return
        self.splice(stop, len(self) - stop, [])
        if start:
            self.splice(0, start, [])

    def remove(self, positions: list[int]) -> None:
        """Removes the items at `positions`, which are in descending order."""
        done, root = 0, self.root
        while done < len(positions):
            last = first = positions[done]
            page_start = last - self.path_to(root, 0, last)[1] if isinstance(root, Root) else 0
            lowest, end = max(page_start, last - self._db.tunables.page_items_max), done + 1
            while end < len(positions) and lowest <= positions[end] >= first - _SPLICE_GAP_MAX:
                first = positions[end]
                end += 1
            kept = self.slice(first, last + 1)
            for position in positions[done:end]:
                del kept[position - first]
            if sum(map(len, kept)) <= _REWRITTEN_BYTES_MAX * (end - done):
                self.splice(first, last + 1 - first, kept)
            else:
                for position in positions[done:end]:
                    self.splice(position, 1, [])
            done = end

    def find(self, item: bytes, count: int, *, backwards: bool = False) -> Iterator[int]:
        """Yields the positions of the items equal to `item` among the first `count` items or, if `backwards`, among the
        last `count` in reverse. The list must not change meanwhile."""
        for start, data in self._items_by_page_from_end() if backwards else self._items_by_page():
            at, end = -1, min(len(data), count)
            with suppress(ValueError):
                while True:
                    at = data.index(item, at + 1, end)
                    yield start - at if backwards else start + at
            count -= end
            if not count:
                return

    def _items_by_page(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yields the items page by page, each page with the position of its first item."""
        root, start = self.root, 0
        if not isinstance(root, Root):
            assert isinstance(root, Items)
            yield 0, root.data
            return
        for page, _ in self._pages(root, 0):
            yield start, page.data
            start += len(page)

    def _items_by_page_from_end(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yields the pages from last to first: the list position of each page's last item, and its items reversed."""
        root, last = self.root, len(self) - 1
        if not isinstance(root, Root):
            assert isinstance(root, Items)
            yield last, root.data[::-1]
            return
        while last >= 0:
            path, offset = self.path_to(root, 0, last)
            page: Any = self._db.pages.child(root, 0, *path[-1])
            yield last, page.data[offset::-1]
            last -= offset + 1

    def slice(self, start: int, stop: int, meter: Meter | None = None) -> list[bytes]:
        """The items `[start:stop]`. `meter` checks the items of a large list against the reply size limit before each
        further page is loaded."""
        root = self.root
        if not isinstance(root, Root):
            assert isinstance(root, Items)
            return root.data[start:stop]
        found: list[bytes] = []
        if start < min(stop, len(root)):
            for page, offset in self._pages(root, 0, start):
                items = page.data[offset : offset + stop - start - len(found)]
                found += items
                if len(found) >= stop - start:
                    break
                if meter is not None:
                    meter.add_strings(items)
        return found

    def __iter__(self) -> Iterator[bytes]:
        """Yields all items. The list must not change meanwhile."""
        return chain.from_iterable(data for _, data in self._items_by_page())
