"""Bloom filters, as commands read and change them. The module `bloom_pages` describes how they are stored."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from typing import Any, Final

from respkv.keyspace.bloom import HEADER_CURSOR, Content, Hashes, Header, Layer, hashes_of
from respkv.keyspace.collections.bloom_pages import BITS_PAGE_BYTES, Bits, FilterRoot, SmallFilter
from respkv.keyspace.collections.tree import count_items
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.system import COLLECTION_ID_BYTES
from respkv.keyspace.values import BLOOM

_PAGE_BITS: Final = 8 * BITS_PAGE_BYTES
_ZEROS: Final = bytes(BITS_PAGE_BYTES)
_PREFETCHED_ITEM_BYTES_MAX: Final = 64 << 10  # a prefetch cannot be suspended while it hashes
_DIGESTED_BYTES: Final = 8 * BITS_PAGE_BYTES


def _spans(start: int, stop: int) -> Iterator[tuple[int, int, int]]:
    """Divides the bytes `[start:stop]` of a bitmap by page. Yields each page's index, and a start and stop in it."""
    for first in range(start - start % BITS_PAGE_BYTES, stop, BITS_PAGE_BYTES):
        yield first // BITS_PAGE_BYTES, max(start - first, 0), min(stop - first, BITS_PAGE_BYTES)


class BloomValue(Collection):
    """A Bloom filter. `Db.set_collection` creates one; no change deletes it."""

    __slots__ = ()
    type = BLOOM
    encoding_names = ("raw",)
    may_be_empty = True
    root: SmallFilter | FilterRoot

    @classmethod
    def page_of(cls, key: bytes, items: Content) -> SmallFilter | FilterRoot:
        """The bitmap may lack zeros at its end."""
        header, bitmap = items[0].copy(), items[1]
        if header.bitmap_bytes <= BITS_PAGE_BYTES:
            return SmallFilter(BLOOM, key, bytearray(bitmap).ljust(header.bitmap_bytes, b"\0"), header)
        root = FilterRoot.of(key, os.urandom(COLLECTION_ID_BYTES), header)
        for at, start in enumerate(range(0, len(bitmap), BITS_PAGE_BYTES)):
            if not _ZEROS.startswith(part := bitmap[start : start + BITS_PAGE_BYTES]):
                page = root.newer[at + 1] = Bits.empty(BLOOM, root.key_of(at))
                page.write(0, part)
                count_items([(root.tops[0], at)], 1)
        return root

    @property
    def header(self) -> Header:
        return self.root.header

    def content(self) -> Content:
        parts = self._parts(0, self.header.bitmap_bytes)
        self._db.before_parsing(self.header.bitmap_bytes)  # joining and encoding cannot be suspended
        return self.header, b"".join(parts)

    def is_larger_than(self, bytes_max: int) -> bool:
        return self.header.bitmap_bytes > bytes_max

    def digest_items(self, position: Any, count: int) -> tuple[Any, list[Any]]:
        cursor, chunk = self.chunk_after(position, _DIGESTED_BYTES)
        return cursor, [chunk]

    # --- items

    def __contains__(self, item: bytes) -> bool:
        return self._is_in(self.header.layers, hashes_of(item, self._db.pages.check))

    def _is_in(self, layers: list[Layer], hashes: Hashes) -> bool:
        for layer in reversed(layers):  # the last ones have the most items
            self._db.pages.check()
            if all(map(self.is_set, layer.positions(hashes))):
                return True
        return False

    def is_set(self, position: int) -> bool:
        return bool(self._data(position // _PAGE_BITS)[position % _PAGE_BITS >> 3] >> (position & 7) & 1)

    def add(self, item: bytes) -> bool:
        """Adds an item and returns whether it is new. Raises `FilterError` if the filter is full and cannot grow."""
        hashes, layers = hashes_of(item, self._db.pages.check), self.root.header.layers
        layer = layers[-1]
        if layer.items >= layer.capacity:
            if self._is_in(layers, hashes):
                return False
            layer = self._grow()
        elif len(layers) > 1 and self._is_in(layers[:-1], hashes):
            return False
        root, positions = self.root, layer.positions(hashes)
        is_new = self._set_in_root(root, positions) if type(root) is SmallFilter else self._set_in_pages(positions)
        layer.items += is_new
        return is_new

    def _set_in_root(self, root: SmallFilter, positions: Iterable[int]) -> bool:
        """Works like `_set_in_pages`, without looking up a page for each bit."""
        data = root.data
        if missing := [bit for bit in positions if not data[bit >> 3] >> (bit & 7) & 1]:
            self._change()
            for bit in missing:
                data[bit >> 3] |= 1 << (bit & 7)
            root.note(*missing)
        return bool(missing)

    def _set_in_pages(self, positions: Iterable[int]) -> bool:
        """Sets bits, and returns whether any was clear."""
        has_changed = False
        for position in positions:
            at, bit = position // _PAGE_BITS, position % _PAGE_BITS
            if not self._data(at)[bit >> 3] >> (bit & 7) & 1:
                page, has_changed = self._changing(at), True
                page.data[bit >> 3] |= 1 << (bit & 7)
                page.note(bit)
        return has_changed

    def _grow(self) -> Layer:
        root = self.root
        layer = root.header.next_layer()
        self._change()
        root.header.layers.append(layer)
        if isinstance(root, FilterRoot):
            root.extend()
        else:
            self.root = self.page_of(self.key, (root.header, bytes(root.data)))
            self._db.open_collection(self.key, self)
        self._db.retain(self.key, self.root.memory_bytes)
        return self.header.layers[-1]

    # --- the bitmap

    def chunk_after(self, cursor: int, bytes_max: int) -> tuple[int, bytes]:
        """Returns the next chunk's cursor and bytes. A scan starts and ends with cursor 0."""
        if not cursor:
            return HEADER_CURSOR, self.header.to_chunk()
        if (layer := self.header.layer_at(start := cursor - 1)) is None:
            return 0, b""
        stop = min(start + bytes_max, layer.stop)
        return stop + 1, self.read(start, stop)

    def read(self, start: int, stop: int) -> bytes:
        return b"".join(self._parts(start, stop))

    def _parts(self, start: int, stop: int) -> list[bytes | bytearray]:
        parts = []
        for at, first, end in _spans(start, stop):
            self._db.pages.check()
            parts.append(self._data(at)[first:end])
        return parts

    def write(self, start: int, chunk: bytes) -> None:
        """Overwrites the bitmap from offset `start` on."""
        done = 0
        for at, first, end in _spans(start, start + len(chunk)):
            self._db.pages.check()
            part = chunk[done : done + end - first]
            done += len(part)
            if self._data(at)[first:end] != part:
                self._changing(at).write(first, part)

    # --- pages

    def _data(self, at: int) -> bytes | bytearray:
        root: Any = self.root
        page: Any = root if type(root) is SmallFilter else root.newer.get(at + 1)
        if page is None:
            if not root.tops[0].counts[at]:
                return _ZEROS
            page = self._db.pages.child(root, 0, root.tops[0], at)
        data: bytearray = page.data
        return data

    def _changing(self, at: int) -> Any:
        """Returns the page with index `at`, which `_data` has just read, and marks it as changed."""
        if not self._is_open:
            self._change()
        root: Any = self.root
        if type(root) is SmallFilter:
            return root
        top = root.tops[0]
        if is_new := not top.counts[at]:
            self._db.pages.empty(root, top, at)
            self._db.retain(self.key, BITS_PAGE_BYTES)
        count_items([(top, at)], is_new)
        return root.newer[at + 1]

    def uncached_for_items(self, items: Iterable[bytes]) -> Iterator[bytes]:
        """Yields the stored keys of the pages that `items` may need, and that the page cache lacks."""

        def indexes() -> Iterator[int]:
            for hashes in (hashes_of(item) for item in items if len(item) <= _PREFETCHED_ITEM_BYTES_MAX):
                for layer in self.header.layers:
                    self._db.pages.check()
                    yield from (position // _PAGE_BITS for position in layer.positions(hashes))

        return self._uncached(indexes())

    def uncached_for_bytes(self, start: int, stop: int) -> Iterator[bytes]:
        return self._uncached(at for at, _, _ in _spans(max(start, 0), min(stop, self.header.bitmap_bytes)))

    def _uncached(self, indexes: Iterable[int]) -> Iterator[bytes]:
        root = self.root
        if isinstance(root, FilterRoot):
            for at in set(indexes):
                if root.tops[0].counts[at] and at + 1 not in root.newer and at + 1 not in root.older:
                    yield root.key_of(at)
