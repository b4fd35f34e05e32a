"""The pages of Bloom filters (`respkv.keyspace.bloom`).

A filter whose bitmap fits into `BITS_PAGE_BYTES` is one page. A larger one has a flat tree, whose child `at` is page
number `at + 1` and holds the bitmap from `at * BITS_PAGE_BYTES` on. A page is stored only once it has a set bit. The
root lists the stored pages, so that a lost page is an error and not a page of zeros.

| record        | image                                             | operations                                   |
| ------------- | ------------------------------------------------- | -------------------------------------------- |
| `Bits`        | the operations to apply to a page of zeros        | a bit to set, or `[offset, bytes]` to write  |
| `SmallFilter` | `[header, bitmap]`                                | items, then those of `Bits`                  |
| `FilterRoot`  | `[id, last number, header, a bit for each page]`  | last number, items, children that are stored |

`items` is the item count of the last layer. A new layer is written as an image.
"""

from __future__ import annotations

from typing import Any, ClassVar, Final, cast

import msgspec

from respkv.keyspace.bloom import Header
from respkv.keyspace.collections.pages import PAGE_BYTES, Page, decode, encode, replayed
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.system import page_key
from respkv.keyspace.values import BLOOM
from respkv.storage.record import Record

BITS_PAGE_BYTES: Final = 4096
_HEADER_BYTES: Final = 200  # of memory
_LAYER_BYTES: Final = 250
_TO_DIGITS: Final = bytes.maketrans(b"\0\1", b"01")
_FROM_DIGITS: Final = bytes.maketrans(b"01", b"\0\1")
_decode_small: Final = msgspec.msgpack.Decoder(tuple[Header, bytearray]).decode
_decode_root: Final = msgspec.msgpack.Decoder(tuple[bytes, int, Header, bytes]).decode


class _BitmapPage(Page):
    data: bytearray

    def __len__(self) -> int:
        return 1

    def write(self, offset: int, part: bytes) -> None:
        self.note((offset, part))
        self.data[offset : offset + len(part)] = part

    def replay(self, words: list[Any]) -> None:
        data = self.data
        for word in words:
            if type(word) is int:
                data[word >> 3] |= 1 << (word & 7)
            else:
                offset, part = word
                data[offset : offset + len(part)] = part


class Bits(_BitmapPage):
    """A page of a large filter's bitmap."""

    is_underfull: ClassVar[bool] = False
    memory_bytes: ClassVar[int] = PAGE_BYTES + BITS_PAGE_BYTES

    @classmethod
    def empty(cls, record_type: int, key: bytes) -> Bits:
        return cls(record_type, key, bytearray(BITS_PAGE_BYTES))

    def image(self) -> bytes:
        return encode([(0, self.data)])

    def record(self, expire_ms: int = 0) -> Record:
        """A new page's image is its operations. It counts as a whole page, since that is what a rewrite would cost."""
        if self.base_bytes or len(value := self.take_log()) > BITS_PAGE_BYTES:
            return Page.record(self)
        self.base_bytes = BITS_PAGE_BYTES
        return Record(BLOOM, 0, value)

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Bits:
        page = cls.empty(record_type, key)
        page.replay(decode(records[0].value))
        replayed(page, records).base_bytes = BITS_PAGE_BYTES
        return page


class SmallFilter(_BitmapPage):
    """A filter in one page."""

    header: Header

    @property
    def memory_bytes(self) -> int:
        return PAGE_BYTES + _HEADER_BYTES + _LAYER_BYTES * len(self.header.layers) + len(self.key) + len(self.data)

    def rekeyed(self, key: bytes) -> SmallFilter:
        return SmallFilter(BLOOM, key, self.data, self.header)

    def image(self) -> bytes:
        return encode((self.header, self.data))

    def take_log(self) -> bytes:
        log, self.log = self.log, ()
        return encode([self.header.layers[-1].items, *log]) if log else b""

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> SmallFilter:
        header, data = _decode_small(records[0].value)
        return replayed(cls(BLOOM, key, data, header), records)

    def replay(self, words: list[Any]) -> None:
        self.header.layers[-1].items = words[0]
        super().replay(words[1:])


class FilterRoot(Root, kw_only=True):
    """The root page of a large filter. In its only node, a stored page has the count 1, and a page of zeros 0."""

    is_flat: ClassVar[bool] = True
    header: Header

    @classmethod
    def of(cls, key: bytes, collection_id: bytes, header: Header) -> FilterRoot:
        """A root without stored pages."""
        # A node with lists would take 100 bytes for each child, and milliseconds to load.
        counts, child_due_ms = cast("list[list[int]]", [bytearray(), bytearray()])
        root = cls(BLOOM, key, collection_id, 0, [TreeNode(BLOOM, b"", 0, [], [], counts, child_due_ms)], header=header)
        root.extend()
        return root

    def extend(self) -> None:
        """Appends pages of zeros up to the end of the bitmap."""
        top, count = self.tops[0], -(-self.header.bitmap_bytes // BITS_PAGE_BYTES)
        top.counts += bytes(count - self.last)
        top.child_due_ms += bytes(count - self.last)
        top.numbers, top.ends = cast("list[int]", range(1, count + 1)), []
        self.last, self.base_bytes = count, 0

    def key_of(self, at: int) -> bytes:
        """The stored key of child number `at`."""
        return page_key(self.collection_id, at + 1)

    @property
    def memory_bytes(self) -> int:
        return 4 * PAGE_BYTES + _HEADER_BYTES + _LAYER_BYTES * len(self.header.layers) + len(self.key) + 2 * self.last

    def rekeyed(self, key: bytes) -> FilterRoot:
        return FilterRoot(BLOOM, key, self.collection_id, self.last, self.tops, header=self.header)

    def image(self) -> bytes:
        stored = int(bytes(self.tops[0].counts).translate(_TO_DIGITS), 2).to_bytes(-(-self.last // 8))
        return encode([self.collection_id, self.last, self.header, stored])

    def take_log(self) -> bytes:
        top = self.tops[0]
        log, top.log = top.log, ()
        return encode([self.last, self.header.layers[-1].items, *[at for at, _count, _due_ms in log]])

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> FilterRoot:
        collection_id, last, header, stored = _decode_root(records[0].value)
        root = cls.of(key, collection_id, header)
        top = root.tops[0]
        top.counts[:] = f"{int.from_bytes(stored):0{last}b}".encode().translate(_FROM_DIGITS)
        replayed(root, records)
        top.items = top.counts.count(1)
        return root

    def replay(self, words: list[Any]) -> None:
        _, self.header.layers[-1].items, *stored = words
        for at in stored:
            self.tops[0].counts[at] = 1
