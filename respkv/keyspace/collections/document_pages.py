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

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from io import BytesIO
from sys import getsizeof
from typing import Any, Final
from weakref import ref

import msgspec

from respkv.documents.codec import ONE_STEP_BYTES_MAX, Printer, copy_of, decode, printer
from respkv.keyspace.collections.pages import DELTA_BYTES, DELTAS_MAX, PAGE_BYTES, SMALL_BYTES, Page, exact_copy
from respkv.keyspace.suspension import Check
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
_COPIED_BYTES_MAX: Final = 2 << 30  # a few tenths of a second in every replay
_COPIED_TEXT_BYTES_MAX: Final = 4 << 20  # copying more would delay the event loop
_POINTER_BYTES: Final = 8
_DOCUMENT_BYTES: Final = PAGE_BYTES + 100  # with its further attributes
_SAMPLES: Final = 256  # the memory of a large document is estimated from this many evenly spaced parts of its text
_SAMPLE_BYTES: Final = 1024
_NOT_STRUCTURE: Final = bytes(set(range(256)) - set(b',:"[{'))
_BACKSLASH: Final = ord("\\")
_UNPARSED: Final = object()

_decode_lines: Final = msgspec.json.Decoder(list[Any]).decode_lines


class Loan:
    """While this object exists, a parsed document stays unchanged: a command that changes it makes a copy first."""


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
        loan: the `Loan` of `value`, if there is one.
    """

    size_bytes: int
    text: bytes
    value: Any = _UNPARSED
    expansion: float = 0.0
    history: bytearray | None = None
    stored_image: bytes = b""
    copied_bytes: int = 0
    loan: ref[Loan] | None = None

    def __len__(self) -> int:
        return 1  # never empty, and never split

    @property
    def memory_bytes(self) -> int:
        size = _DOCUMENT_BYTES + len(self.key) + self.delta_bytes + int(self.size_bytes * self.expansion)
        return size + len(self.text or self.stored_image)

    def rekeyed(self, key: bytes) -> Page:
        state = self.size_bytes, self.text, self.value, self.expansion, self.history, self.stored_image
        return Document(JSON, key, *state, loan=self.loan)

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

    def parse(self, before_parsing: Callable[[int], None], earlier: Document | None = None) -> None:
        """Sets `value`, unless the document is parsed already. If `before_parsing` raises, it stays unparsed.

        `earlier` is a parsed version with the same stored image. Its value is taken over if it only lacks deltas.
        """
        if self.expansion:
            return
        text, history = (self.stored_image, self.history) if self.stored_image else (self.text, None)
        if earlier is not None and earlier.history and history and history.startswith(earlier.history):
            value, expansion, history = earlier.value, earlier.expansion, history[len(earlier.history) :]
        else:
            expansion, value = _expansion(text), decode(text, before_parsing)
        if history:
            self.copied_bytes = 0
            for _, *operation in _operations(history, len(text), before_parsing):
                value = self._apply(value, *operation)
            expansion = _blend(expansion, len(text), history)
        self.value, self.expansion, self.stored_image = value, expansion, b""

    def peek(self, before_parsing: Callable[[int], None]) -> Any:
        """Returns the parsed document of a page that is not cached. Estimating its memory would double the cost."""
        if not self.expansion and not self.stored_image:
            return decode(self.text, before_parsing)
        self.parse(before_parsing)
        return self.value

    def lend(self) -> Loan:
        """Lends the parsed document to a reader that may be suspended while commands change this page."""
        loan = (self.loan and self.loan()) or Loan()
        self.loan = ref(loan)
        return loan

    def image(self, check: Check = lambda: None) -> bytes:
        if self.stored_image:
            self.parse(lambda _text_bytes: check())
        if not self.text:
            self.text = _for_cache(printer(self.size_bytes, check)(self.value))
        return self.text

    def replace(self, text: bytes) -> None:
        """Replaces the whole document. The next record will be an image."""
        self.size_bytes, self.text, self.value, self.expansion = len(text), text, _UNPARSED, 0.0
        self.log, self.base_bytes, self.stored_image, self.loan = (), 0, b"", None

    def unshare(self, before_parsing: Callable[[int], None]) -> None:
        """Replaces `value` with a copy if it is on loan. Call this before `change`."""
        if self.loan is not None and self.loan() is not None:
            self.value = copy_of(self.value, printer(self.size_bytes, partial(before_parsing, 0)), before_parsing)
        self.loan = None

    def change(
        self, to_text: Printer, growth_bytes: int, code: int, location: Iterable[str | int], *arguments: Any
    ) -> None:
        """Applies an operation to the parsed document and logs it. `growth_bytes` is its effect on `size_bytes`."""
        size_bytes = self.size_bytes + growth_bytes
        operation: list[Any] = [size_bytes, code, [*location], *arguments]
        is_logged = self.base_bytes > max(SMALL_BYTES, growth_bytes)
        line = to_text(operation) + b"\n" if is_logged else b""  # now, because later changes modify the values
        if len(line) > SMALL_BYTES:
            self.expansion = _blend(self.expansion, self.size_bytes, line)
        self.value, self.text, self.size_bytes = self._apply(self.value, *operation[1:]), b"", size_bytes
        self.delta_bytes += len(line)
        is_compact = self.delta_bytes <= self.base_bytes <= _SHRUNK_DIVISOR * self.size_bytes
        if line and is_compact and self.copied_bytes <= _COPIED_BYTES_MAX:
            self.note(line)
        else:
            self.log, self.base_bytes = (), 0

    def _apply(self, value: Any, code: int, location: list[Any], *arguments: Any) -> Any:
        """Changes `value` in place, and returns the root after the operation."""
        parent: Any = [value]  # so that the root has a parent too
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
        return holder[0]

    def record(self, expire_ms: int = 0, check: Check = lambda: None) -> Record:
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
        image = self.text = _for_cache(self.text) if self.text else self.image(check)
        self.base_bytes, self.delta_bytes, self.deltas, self.history = len(image), 0, 0, None
        self.copied_bytes = 0
        if self.expansion:
            self.expansion = _expansion(image)
        return make_record((JSON, expire_ms, image))


def _for_cache(text: bytes) -> bytes:
    """`text` without the encoder's spare capacity, which adds up to half to its memory."""
    return exact_copy(text) if SMALL_BYTES < len(text) <= _COPIED_TEXT_BYTES_MAX else text


def _operations(history: bytearray, image_bytes: int, before_parsing: Callable[[int], None]) -> Iterator[Any]:
    if image_bytes + len(history) <= ONE_STEP_BYTES_MAX:
        yield from _decode_lines(history)
        return
    for line in BytesIO(history):
        before_parsing(0)
        yield decode(line, before_parsing)


def _blend(expansion: float, size_bytes: int, added: bytes | bytearray) -> float:
    """The expansion of a document after the operations in `added`, whose values may have another shape."""
    return (expansion * size_bytes + _expansion(added) * len(added)) / (size_bytes + len(added))


def _expansion(text: bytes | bytearray) -> float:
    """Estimates the memory of a parsed value for each byte of its text, from the sizes of CPython's objects."""
    if len(text) > _SAMPLES * _SAMPLE_BYTES:
        starts = range(0, len(text), len(text) // _SAMPLES)
        return sum(_expansion(text[at : at + _SAMPLE_BYTES]) for at in starts) / len(starts)
    marks = text.translate(None, _NOT_STRUCTURE)
    count = marks.count
    values, members, arrays, objects = count(b",") + 1, count(b":"), count(b"["), count(b"{")
    strings = max(0, (count(b'"') - (text.count(b'\\"') if _BACKSLASH in text else 0)) // 2 - members)
    empty_arrays, empty_objects = arrays and text.count(b"[]"), objects and text.count(b"{}")
    numbers = max(0, values - strings - empty_arrays - empty_objects)
    numbers = min(numbers, (len(text) - len(marks)) // 3)  # small integers are shared
    # The parser shares the names that recur. Those of a wide object may be ids, which do not.
    member_bytes = 80 if members > (8 if objects == 1 else 32 * objects) else 12
    container_bytes = 88 * arrays - 32 * empty_arrays + 176 * objects - 112 * empty_objects
    object_bytes = 9 * values + 32 * numbers + 60 * strings + member_bytes * members + container_bytes
    return (1 if text.isascii() else 4 if b"\xf0" in text else 2) + object_bytes / len(text)
