"""Pages: the in-memory form of one record of a collection, with the changes made since it was last written.

A page's record is either an image or a delta (`respkv.storage.delta`), which lists operations on the previous state in
order. Both are encoded in MessagePack. The module of each subclass of `Page` describes its image and its operations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Any, Final, Self, TypeVar

import msgspec

from respkv.constants.tunables import Tunables
from respkv.keyspace.suspension import Check
from respkv.storage.delta import EXPIRY_MAX, flagged
from respkv.storage.record import Record, make_record

_JOINED_ITEMS: Final = 64
"""A page with fewer items is merged into its left sibling."""
_SPLIT_FILL: Final = 3 / 4  # the fill factor of pages after a split
SMALL_BYTES: Final = 256  # an image of this size costs no more than a delta
DELTAS_MAX: Final = 80  # each delta needs a separate read
_DELTAS_READ: Final = 32  # a page loaded with more deltas is next written as an image
DELTA_BYTES: Final = 40  # the overhead of a delta, excluding its value
PAGE_BYTES: Final = 320  # the memory of a page object, its counters, its key object and its slot in the cache
STRING_BYTES: Final = 40  # the memory of a `bytes` object beyond its encoding, with the allocator's average padding
LIST_BYTES: Final = 72  # the memory of a list without its slots
SLOT_BYTES: Final = 9  # a pointer in a list, with its share of the spare capacity

Order = tuple[float, bytes]
"""The sort key of a sorted set member: its score and its name."""
Bound = int | Order | bytes
"""The lower bound of a page in a tree: the CRC-32 of a field, a sorted set's `Order`, or the sort key of a stream item,
such as an entry id."""
Shift = Callable[[int], int]
"""Converts an expiry to another clock."""

encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(list[Any]).decode
decode_items: Final = msgspec.msgpack.Decoder(list[bytes]).decode

P = TypeVar("P", bound="Page")


def earliest(times_ms: Iterable[int]) -> int:
    """The earliest of `times_ms`, in which 0 means never. Returns 0 if there is no other time."""
    return min(filter(None, times_ms), default=0)


class _PageState(msgspec.Struct, kw_only=True, gc=False, eq=False):
    """The state of a page other than its items: pending operations, sizes and cache accounting.

    Attributes:
        log: the operations for the next delta, added by `Page.note`.
        due_ms: no field in or below this page expires earlier; 0 if none expires.
        counted_bytes: the memory that the page cache has charged against its limit for this page.
        held_bytes: in a root, the sum of `counted_bytes` of the recently used pages below it.
        version: in a root, the record version of its newest record, by which the page cache detects a stale page;
            None if it has not been written.
        was_large: in a root, whether removed items had required Redis's large encoding (for OBJECT ENCODING).
        base_bytes: the size of the stored image; 0 forces the next record to be an image.
        delta_bytes, deltas: the size and number of the deltas stored since the image.
    """

    log: Sequence[Any] = ()
    due_ms: int = 0
    counted_bytes: int = 0
    held_bytes: int = 0
    version: int | None = None
    was_large: bool = False
    base_bytes: int = 0
    delta_bytes: int = 0
    deltas: int = 0


class Page(_PageState, gc=False, eq=False):
    """The in-memory form of the record stored under `key`.

    There may be millions of pages, and scanning them would stall the node, so the garbage collector does not track
    them. A page must therefore never be part of a reference cycle.
    """

    type: int
    key: bytes

    def note(self, *words: Any) -> None:
        """Appends one operation, given as its elements `words`, to the page's next delta."""
        if self.log:
            self.log.extend(words)  # type: ignore[attr-defined]  # it is a list
        else:
            self.log = [*words]

    def __len__(self) -> int:
        raise NotImplementedError

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Page:
        """Builds a page from `records`: an image followed by deltas."""
        raise NotImplementedError

    @classmethod
    def empty(cls, record_type: int, key: bytes) -> Page:
        """A leaf page without items, for the types that remove pages without loading them."""
        raise NotImplementedError

    def rekeyed(self, key: bytes) -> Page:
        """A new page for `key` that shares this page's items."""
        raise NotImplementedError

    def image(self) -> bytes:
        raise NotImplementedError

    def replay(self, words: list[Any]) -> None:
        """Applies the operations of a delta. `words` is its decoded value, which lists them in order."""
        raise NotImplementedError

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Self]]:
        """Splits the page into at most `count` pages, whose `key` the caller assigns, and returns each with its lower
        bound. `check` is called periodically, so that the caller can yield to the event loop."""
        raise NotImplementedError

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the page uses: its stored size plus the overhead of CPython's objects."""
        raise NotImplementedError

    def absorb(self, other: Page) -> None:
        """Appends the items of `other`, the page's right sibling. The next record will be an image."""
        self.log = ()
        self.base_bytes = 0
        self.due_ms = earliest((self.due_ms, other.due_ms))

    def loaded(self, records: list[Record]) -> Self:
        """Records the sizes of the `records` from which the page was loaded, and returns the page."""
        self.base_bytes = len(records[0].value)
        for record in records[1:]:
            self.deltas += bool(record.value)
            self.delta_bytes += len(record.value) + DELTA_BYTES
        if self.deltas > _DELTAS_READ:
            self.deltas = DELTAS_MAX
        return self

    def take_log(self) -> bytes:
        """Encodes the pending operations as the value of a delta, and clears them. Returns b"" if there are none."""
        log, self.log = self.log, ()
        return encode(log) if log else b""

    def record(self, expire_ms: int = 0) -> Record:
        """The record for the pending changes: a delta, or an image once the deltas are as large as the stored image."""
        value = self.take_log()
        if self.base_bytes > SMALL_BYTES and self.deltas < DELTAS_MAX and expire_ms <= EXPIRY_MAX:
            self.delta_bytes += len(value) + DELTA_BYTES
            if self.delta_bytes <= self.base_bytes:
                self.deltas += bool(value)
                return make_record((self.type, ~expire_ms if value else flagged(expire_ms, empty=True), value))
        value = self.image()
        self.base_bytes, self.delta_bytes, self.deltas = len(value), 0, 0
        return make_record((self.type, expire_ms, value))

    def pending_delta(self, tunables: Tunables) -> bytes | None:
        """The pending operations of a leaf page as the value of a delta. None if writing the page needs its items,
        because it is due for an image or a split, or if it has none."""
        if self.base_bytes <= SMALL_BYTES or self.deltas >= DELTAS_MAX or not self or self.split_count(tunables) > 1:
            return None
        value = exact_copy(encode(self.log)) if self.log else b""
        return value if self.delta_bytes + len(value) + DELTA_BYTES <= self.base_bytes else None

    def restore(self, delta: bytes, due_ms: int) -> None:
        """Applies the result of `pending_delta` to a reloaded page, and makes its operations pending again."""
        if delta:
            words = decode(delta)
            self.replay(words)
            self.log = words
        self.due_ms = due_ms

    @property
    def is_underfull(self) -> bool:
        """Whether the page has so few items that its left sibling should `absorb` them."""
        return len(self) < _JOINED_ITEMS

    def has_capacity(self, other: Page, tunables: Tunables) -> bool:
        """Whether the page would be at most half full after absorbing `other`."""
        if len(self) + len(other) > tunables.page_items_max // 2:
            return False
        available_bytes = tunables.page_bytes_max // 2 - self.base_bytes - self.delta_bytes
        return available_bytes > 0 and len(other.image()) <= available_bytes

    def split_count(self, tunables: Tunables) -> int:
        """The number of pages into which this one should be split; 1 if it is within the limits."""
        count = len(self)
        needed = max(_pieces(count, tunables.page_items_max), _pieces(self.base_bytes, tunables.page_bytes_max))
        return max(1, min(count, needed))


def exact_copy(encoded: bytes) -> bytes:
    """A copy of `encoded` without the encoder's spare capacity."""
    return bytes(memoryview(encoded))


def _pieces(size: int, size_max: int) -> int:
    return 1 if size <= size_max else max(2, -int(-size // (size_max * _SPLIT_FILL)))


def separator(before: bytes, after: bytes) -> bytes:
    """The shortest prefix of `after` that sorts above `before`. `before` must be less than `after`."""
    same = next((at for at, (one, other) in enumerate(zip(before, after, strict=False)) if one != other), len(before))
    return after[: same + 1]


def cuts(count: int, pieces: int) -> list[tuple[int, int]]:
    """The start and end indexes that divide `count` items into `pieces` equal slices."""
    ends = [count * number // pieces for number in range(pieces + 1)]
    return list(pairwise(ends))


def replayed(page: P, records: list[Record]) -> P:
    """Applies the deltas in `records` to `page`, which was decoded from the first record, and returns it."""
    for record in records[1:]:
        if record.value:
            page.replay(decode(record.value))
    return page.loaded(records)
