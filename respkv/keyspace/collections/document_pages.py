"""The page of a JSON document. A document is one page, whatever its size, and is parsed only when that is needed.

The image is the document as compact JSON text. A delta has one line of JSON for each operation, in order:

| line                                          | operation                                       |
| --------------------------------------------- | ----------------------------------------------- |
| `[size, 0, location, value]`                  | replaces a value, or adds a member to an object |
| `[size, 1, location]`                         | removes a value                                 |
| `[size, 2, location, start, removed, items]`  | replaces a range of an array                    |
| `[size, 3, location, text]`                   | appends to a string                             |

`size` is the length of the document's text after the operation. A full chain is replaced by one joined delta
(`respkv.storage.delta`) while that is much smaller than the image, so a large document is rarely rewritten. An image is
also written once the deltas would be slow to replay: a short operation may copy a whole string or array.
"""

from __future__ import annotations

from collections.abc import Iterable
from sys import getsizeof
from typing import Any, Final

import msgspec

from respkv.documents.codec import serialize
from respkv.keyspace.collections.pages import DELTA_BYTES, DELTAS_MAX, PAGE_BYTES, SMALL_BYTES, Page
from respkv.keyspace.values import JSON
from respkv.storage.delta import EXPIRY_MAX, flagged
from respkv.storage.record import Record, make_record

PUT: Final = 0
REMOVE: Final = 1
SPLICE: Final = 2
APPEND: Final = 3

_IMAGE_BYTES_PER_DELTA: Final = 4096  # reading a delta takes less time than parsing this much
_LONG_DELTAS_MAX: Final = 512  # Bitcask copies a chain's locations whenever it grows
_JOINED_DIVISOR: Final = 16  # a joined delta is at most this fraction of the image
_SHRUNK_DIVISOR: Final = 2  # a document that shrinks below this fraction of its image is rewritten, to free the space
_COPIED_BYTES_MAX: Final = 2 << 30  # a few tenths of a second, in a replay that cannot be suspended
_POINTER_BYTES: Final = 8
_PARSED_BYTES: Final = {b",": 60, b"{": 200, b"[": 90}
"""The memory of a parsed document beyond its text, for each occurrence of these characters."""
_UNPARSED: Final = object()

_decode: Final = msgspec.json.Decoder().decode
_decode_lines: Final = msgspec.json.Decoder(list[Any]).decode_lines


class Document(Page):
    """The page of a JSON document.

    Attributes:
        size_bytes: the length of the document's current text.
        text: the text, or b"" if the document has changed since it was last serialized.
        stored_image: the stored image while `history` has yet to be applied to it, which parsing does; otherwise b"".
        value: the parsed document, or `_UNPARSED`.
        expansion: the estimated memory of `value` for each byte of text; 0 while it is not parsed.
        history: the operations of all stored deltas, from which a joined delta is built; None if there are none.
        copied_bytes: the memory that the operations since the stored image have copied, and a replay copies again.
    """

    size_bytes: int
    text: bytes
    value: Any = _UNPARSED
    expansion: float = 0.0
    history: bytearray | None = None
    stored_image: bytes = b""
    copied_bytes: int = 0

    def __len__(self) -> int:
        return 1  # never empty, and never split

    @property
    def memory_bytes(self) -> int:
        return (
            PAGE_BYTES + len(self.text or self.stored_image) + self.delta_bytes + int(self.size_bytes * self.expansion)
        )

    def rekeyed(self, key: bytes) -> Page:
        return Document(
            JSON, key, self.size_bytes, self.text, self.value, self.expansion, self.history, self.stored_image
        )

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Document:
        text, deltas = records[0].value, [record.value for record in records[1:] if record.value]
        page = cls(JSON, key, len(text), text, base_bytes=len(text))
        if deltas:
            history = page.history = bytearray().join(deltas)
            page.deltas, page.delta_bytes = len(deltas), len(history) + DELTA_BYTES * len(deltas)
            start = history.rfind(b"\n", 0, -1) + len(b"\n[")
            page.size_bytes = int(history[start : history.index(b",", start)])
            page.text, page.stored_image = b"", text
        return page

    def parse(self, earlier: Document | None = None) -> None:
        """Sets `value`, unless the document is parsed already.

        `earlier` is a parsed version with the same stored image. Its value is taken over if it only lacks deltas.
        """
        if self.expansion:
            return
        text, history = (self.stored_image, self.history) if self.stored_image else (self.text, None)
        if earlier is not None and earlier.history and history and history.startswith(earlier.history):
            self.value, self.expansion, history = earlier.value, earlier.expansion, history[len(earlier.history) :]
        else:
            self.value, self.expansion = _decode(text), _expansion(text)
        self.stored_image = b""
        for operation in _decode_lines(history) if history else ():
            self._apply(*operation)

    def image(self) -> bytes:
        if self.stored_image:
            self.parse()
        if not self.text:
            self.text = serialize(self.value)
        return self.text

    def replace(self, text: bytes) -> None:
        """Replaces the whole document. The next record will be an image."""
        self.size_bytes, self.text, self.value, self.expansion = len(text), text, _UNPARSED, 0.0
        self.log, self.base_bytes, self.stored_image = (), 0, b""

    def change(self, growth_bytes: int, code: int, location: Iterable[str | int], *arguments: Any) -> None:
        """Applies an operation to the parsed document and logs it. `growth_bytes` is its effect on `size_bytes`."""
        operation: list[Any] = [self.size_bytes + growth_bytes, code, [*location], *arguments]
        line = serialize(operation) + b"\n" if self.base_bytes > SMALL_BYTES else b""  # later changes modify the values
        self._apply(*operation)
        self.delta_bytes += len(line)
        is_compact = self.delta_bytes <= self.base_bytes <= _SHRUNK_DIVISOR * self.size_bytes
        if line and is_compact and self.copied_bytes <= _COPIED_BYTES_MAX:
            self.note(line)
        else:
            self.log, self.base_bytes = (), 0

    def _apply(self, size_bytes: int, code: int, location: list[Any], *arguments: Any) -> None:
        parent: Any = [self.value]  # so that the root has a parent too
        holder, step = parent, 0
        for following in location:
            parent, step = parent[step], following
        if code == PUT:
            parent[step] = arguments[0]
        elif code == REMOVE:
            del parent[step]
            if type(parent) is list:
                self.copied_bytes += _POINTER_BYTES * (len(parent) - step)
        elif code == SPLICE:
            start, removed, items = arguments
            self.copied_bytes += _POINTER_BYTES * max(0, len(parent[step]) - start - removed)
            parent[step][start : start + removed] = items
        else:
            self.copied_bytes += getsizeof(parent[step])
            parent[step] += arguments[0]
        self.value, self.text, self.size_bytes = holder[0], b"", size_bytes

    def record(self, expire_ms: int = 0) -> Record:
        """The record for the pending changes: a delta, a joined delta or an image."""
        value, self.log = b"".join(self.log), ()
        if self.base_bytes > SMALL_BYTES and expire_ms <= EXPIRY_MAX:
            if not value:
                return make_record((JSON, flagged(expire_ms, empty=True), b""))
            history = self.history = self.history or bytearray()
            history += value
            if self.deltas < min(max(DELTAS_MAX, self.base_bytes // _IMAGE_BYTES_PER_DELTA), _LONG_DELTAS_MAX):
                self.deltas += 1
                self.delta_bytes += DELTA_BYTES
                return make_record((JSON, flagged(expire_ms), value))
            if len(history) <= self.base_bytes // _JOINED_DIVISOR:
                self.deltas, self.delta_bytes = 1, len(history) + DELTA_BYTES
                return make_record((JSON, flagged(expire_ms, joined=True), bytes(history)))
        image = self.image()
        self.base_bytes, self.delta_bytes, self.deltas, self.history = len(image), 0, 0, None
        self.copied_bytes = 0
        if self.expansion:
            self.expansion = _expansion(image)
        return make_record((JSON, expire_ms, image))


def _expansion(text: bytes) -> float:
    return 1 + sum(text.count(character) * cost for character, cost in _PARSED_BYTES.items()) / len(text)
