"""The pages of lists. The image is an array. An operation is a start, the number of removed items, and new items."""

from __future__ import annotations

from typing import Any, Final

from respkv.keyspace.collections.pages import (
    LIST_BYTES,
    PAGE_BYTES,
    SLOT_BYTES,
    STRING_BYTES,
    Bound,
    Page,
    cuts,
    decode_items,
    encode,
    exact_copy,
    replayed,
)
from respkv.keyspace.suspension import Check
from respkv.storage.record import Record

_WORTH_PACKING: Final = 16  # fewer items are either large or use little memory


class Items(Page):
    """A page that holds the items of a list."""

    data: list[bytes]

    def __len__(self) -> int:
        return len(self.data)

    @property
    def memory_bytes(self) -> int:
        size = PAGE_BYTES + LIST_BYTES + len(self.key) + (STRING_BYTES + SLOT_BYTES) * len(self.data)
        return size + self.base_bytes + self.delta_bytes

    def rekeyed(self, key: bytes) -> Page:
        return Items(self.type, key, self.data)

    def splice(self, start: int, removed: int, items: list[bytes], taken: list[bytes] | None) -> None:
        """Replaces `removed` items from `start` on with `items`, and appends the removed ones to `taken` if it is
        given."""
        data, end = self.data, start + removed
        if taken is not None:
            taken += data[start:end]
        data[start:end] = items
        self.note(start, removed, items)

    def image(self) -> bytes:
        return encode(self.data)

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Items:
        return replayed(cls(record_type, key, decode_items(records[0].value)), records)

    def replay(self, words: list[Any]) -> None:
        data = self.data
        for start, removed, items in zip(words[::3], words[1::3], words[2::3], strict=True):
            data[start : start + removed] = items

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Items)
        super().absorb(other)
        self.data += other.data

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Any]]:
        found: list[tuple[Bound, Any]] = []
        for start, end in cuts(len(self.data), count):
            found.append((0, ListPage(self.type, b"", self.data[start:end])))
            check()
        return found


class ListPage(Items):
    """One page of a large list. Most such pages are idle and packed, which needs a third of the memory.

    Attributes:
        packed_image: the image while the page is packed; it then holds no decoded items.
        kept_image: the image from which the page was unpacked, until its items change. A read need not encode it again.
        count: the number of items in the packed image.
        in_use: whether the page is among the few that the page cache keeps unpacked for commands. Only the cache may
            pack it then.
    """

    packed_image: bytes = b""
    kept_image: bytes = b""
    count: int = 0
    in_use: bool = False

    @classmethod
    def empty(cls, record_type: int, key: bytes) -> Page:
        return cls(record_type, key, [])

    def __len__(self) -> int:
        return self.count if self.packed_image else len(self.data)

    @property
    def memory_bytes(self) -> int:
        if self.packed_image:
            return PAGE_BYTES + LIST_BYTES + len(self.key) + len(self.packed_image)
        return super().memory_bytes + len(self.kept_image)

    def image(self) -> bytes:
        return self.packed_image or self.kept_image or encode(self.data)

    def note(self, *words: Any) -> None:
        self.kept_image = b""
        Items.note(self, *words)

    def replay(self, words: list[Any]) -> None:
        self.kept_image = b""
        super().replay(words)

    def absorb(self, other: Page) -> None:
        assert isinstance(other, ListPage)
        self.unpack()
        other.unpack()
        super().absorb(other)
        self.kept_image = b""
        if not self.in_use:
            self.pack()

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Any]]:
        self.unpack()
        return super().pieces(count, check)

    def pack(self) -> None:
        if len(self.data) >= _WORTH_PACKING:
            self.packed_image, self.kept_image = self.kept_image or exact_copy(encode(self.data)), b""
            self.count, self.data = len(self.data), []

    def unpack(self) -> None:
        """Decodes a packed page. Call this before its items are read or changed."""
        if self.packed_image:
            self.kept_image, self.packed_image = self.packed_image, b""
            self.data = decode_items(self.kept_image)
