"""Pages: the in-memory form of one record of a collection, with the changes made since it was last written.

A page's record is either an image or a delta (`respkv.storage.delta`), which lists operations on the previous state in
order. Both are encoded in MessagePack.

| page     | contents                                       | image                      | operation              |
| -------- | ---------------------------------------------- | -------------------------- | ---------------------- |
| `Fields` | a hash, a set, or the scores of a sorted set   | map, or array of members   | field, value or nil    |
| `Items`  | a list, or one `ListPage` of a large list      | array                      | start, removed, items  |
| `Ranks`  | sorted set members, ordered by score and name  | scores (f64 each), members | score, member, present |

If a hash has field expiries, its image is an array of two maps: values and expiries. In an operation, an integer in
place of the value sets the field's expiry (0 removes it). Setting a value also removes the expiry.
"""

from __future__ import annotations

import random
import sys
from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Sequence
from itertools import islice, pairwise
from typing import Any, Final, Self, TypeVar

import msgspec

from respkv.fileio.checksum import crc32
from respkv.keyspace.suspension import Check, in_chunks, sorted_in_chunks
from respkv.keyspace.values import HASH, SET, SORTED_SET
from respkv.storage.delta import EXPIRY_MAX, flagged
from respkv.storage.record import Record, make_record
from respkv.tunables import Tunables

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
_NUMBER_BYTES: Final = 24  # the memory of a float or a time beyond its encoding
_FIELD_BYTES: Final = {  # with room for `Fields.names`
    HASH: 2 * STRING_BYTES + SLOT_BYTES,
    SET: STRING_BYTES + SLOT_BYTES,
    SORTED_SET: STRING_BYTES + _NUMBER_BYTES + SLOT_BYTES,
}
_SOONEST_MAX: Final = 32  # the length of `Fields.soonest`
_SOONEST_BYTES: Final = 64 + SLOT_BYTES  # one of its pairs
_WORTH_PACKING: Final = 16  # fewer items are either large or use little memory

Order = tuple[float, bytes]
"""The sort key of a sorted set member: its score and its name."""
Bound = int | Order | bytes
"""The lower bound of a page in a tree: the CRC-32 of a field, a sorted set's `Order`, or the sort key of a stream item,
such as an entry id."""

encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(list[Any]).decode
_decode_hash: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_decode_expiring: Final = msgspec.msgpack.Decoder(tuple[dict[bytes, bytes], dict[bytes, int]]).decode
_decode_scores: Final = msgspec.msgpack.Decoder(dict[bytes, float]).decode
_decode_items: Final = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_ranks: Final = msgspec.msgpack.Decoder(tuple[bytes, list[bytes]]).decode

_PAIR: Final = 0x92
"""The first byte of a MessagePack array of two elements."""

_INTERNED_FIELDS_MAX: Final = 32
_NAMES_MAX: Final = 10_000
_NAME_BYTES_MAX: Final = 64  # interned names outlive their pages
_names: dict[bytes, bytes] = {}
_NO_FIELDS: Final[dict[bytes, Any]] = {}  # shared by all packed pages, and never written

P = TypeVar("P", bound="Page")


def earliest(times_ms: Iterable[int]) -> int:
    """The earliest of `times_ms`, in which 0 means never. Returns 0 if there is no other time."""
    return min(filter(None, times_ms), default=0)


def intern_field(field: bytes) -> bytes:
    """Interns a field name. Many small hashes typically have the same fields."""
    if len(field) > _NAME_BYTES_MAX:
        return field
    found = _names.get(field)
    if found is None:
        if len(_names) >= _NAMES_MAX:
            _names.clear()
        found = _names[field] = field
    return found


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
        packed_image: the image while the page is packed; it then holds no decoded items.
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
    packed_image: bytes = b""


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

    def rekeyed(self, key: bytes) -> Page:
        """A new page for `key` that shares this page's items."""
        raise NotImplementedError

    def image(self) -> bytes:
        raise NotImplementedError

    def replay(self, words: list[Any]) -> None:
        """Applies the operations of a delta. `words` is its decoded value, which lists them in order."""
        raise NotImplementedError

    def unpack(self) -> None:
        """Decodes a packed page. Call this before its items are read or changed."""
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
        base, *deltas = [len(record.value) for record in records]
        self.base_bytes, self.deltas = base, sum(map(bool, deltas))
        if self.deltas > _DELTAS_READ:
            self.deltas = DELTAS_MAX
        self.delta_bytes = sum(deltas) + DELTA_BYTES * len(deltas)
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


def cuts(count: int, pieces: int) -> list[tuple[int, int]]:
    """The start and end indexes that divide `count` items into `pieces` equal slices."""
    ends = [count * number // pieces for number in range(pieces + 1)]
    return list(pairwise(ends))


def _decode_fields(record_type: int, image: bytes) -> dict[bytes, Any]:
    """Decodes the image of a `Fields` page without expiries."""
    if record_type == SET:
        return dict.fromkeys(_decode_items(image), True)
    if record_type != HASH:
        return _decode_scores(image)
    data = _decode_hash(image)
    if len(data) > _INTERNED_FIELDS_MAX:
        return data
    return {_names.get(field) or intern_field(field): value for field, value in data.items()}


class Fields(Page):
    """A page that holds a dict: the values of a hash, the scores of a sorted set, or `True` for each member of a set.

    Attributes:
        expiries: the expiry in ms of each field that has one.
        order: the score order of a small sorted set, built on first use.
        names: a list of the fields for random picks. It is built by `pick`, and dropped when any field but the last one
            picked is removed.
        soonest: the earliest expiries with their fields, in order, so that `remove_due` rarely scans the page. No other
            field expires before the last of them. A pair is out of date if its field's expiry has changed.
    """

    data: dict[bytes, Any]
    expiries: dict[bytes, int] | None = None
    order: Ranks | None = None
    names: list[bytes] | None = None
    soonest: list[tuple[int, bytes]] | None = None

    def __post_init__(self) -> None:
        if self.expiries:
            self.due_ms = min(self.expiries.values())

    def __len__(self) -> int:
        return len(self.data)

    @property
    def memory_bytes(self) -> int:
        data = self.data
        size = PAGE_BYTES + len(self.key) + self.base_bytes + self.delta_bytes
        size += data.__sizeof__() + _FIELD_BYTES[self.type] * len(data)
        if self.expiries is not None:
            size += self.expiries.__sizeof__() + (STRING_BYTES + _NUMBER_BYTES) * len(self.expiries)
            size += _SOONEST_BYTES * len(self.soonest or ())
        if self.order is not None:  # a member whose score has changed is a second object there
            size += self.order.memory_bytes + self.base_bytes
        return size

    def rekeyed(self, key: bytes) -> Page:
        return Fields(self.type, key, self.data, self.expiries)

    def put(self, field: bytes, value: bytes | float) -> None:
        data = self.data
        if field not in data:
            if len(data) < _INTERNED_FIELDS_MAX and self.type == HASH:
                field = _names.get(field) or intern_field(field)
            if self.names:
                self.names.append(field)
        data[field] = value
        if self.base_bytes > SMALL_BYTES:  # otherwise the next record is an image
            self.note(field, value)
        if self.expiries:
            self.expiries.pop(field, None)

    def pick(self, rng: random.Random) -> bytes:
        """A uniformly random field. It is moved to the end of `names`, so that removing it next keeps that list
        valid."""
        names = self.names = self.names or list(self.data)
        at = int(rng.random() * len(names))
        names[at], names[-1] = names[-1], names[at]
        return names[-1]

    def pop(self, field: bytes) -> None:
        if self.names and self.names.pop() != field:
            self.names = None
        del self.data[field]
        self.note(field, None)
        if self.expiries:
            self.expiries.pop(field, None)

    def expire(self, field: bytes, at_ms: int) -> None:
        """Sets the expiry of a field; 0 removes it."""
        self.note(field, at_ms)
        self._expire(field, at_ms)
        if at_ms:
            if at_ms < self.due_ms and not self.soonest and len(self.data) > _SOONEST_MAX:
                self.soonest = [(self.due_ms, b"")]  # only a bound for the other fields, which spares the first scan
            self.due_ms = earliest((self.due_ms, at_ms))
            if self.soonest and at_ms < self.soonest[-1][0]:
                insort(self.soonest, (at_ms, field))
                del self.soonest[_SOONEST_MAX:]

    def _expire(self, field: bytes, at_ms: int) -> None:
        if self.expiries is None:
            self.expiries = {}
        if at_ms:
            self.expiries[field] = at_ms
        else:
            self.expiries.pop(field, None)

    def remove_due(self, now_ms: int) -> tuple[int, int]:
        """Removes the expired fields. Returns their number, and the number of fields examined."""
        expiries, count = self.expiries or {}, len(self.data)
        soonest = self.soonest or []
        for examined, (at_ms, field) in enumerate(soonest):
            is_current = expiries.get(field) == at_ms
            if at_ms <= now_ms:
                if is_current:
                    self.pop(field)
            elif is_current or (expiries and not field):  # see `expire`
                self.due_ms = at_ms
                del soonest[:examined]
                return count - len(self.data), examined
        due = [field for field, at_ms in expiries.items() if at_ms <= now_ms]
        if len(due) == len(self.data):  # the page will be removed or rewritten
            self.data, self.names, self.log, self.base_bytes = {}, None, (), 0
            expiries.clear()
        for field in due if self.data else ():
            self.pop(field)
        fields = sorted(expiries, key=expiries.__getitem__)[:_SOONEST_MAX]
        self.due_ms = expiries[fields[0]] if fields else 0
        self.soonest = [(expiries[field], field) for field in fields] if len(expiries) > _SOONEST_MAX else None
        return count - len(self.data), count

    def image(self) -> bytes:
        if self.expiries:
            return encode((self.data, self.expiries))
        return encode(list(self.data) if self.type == SET else self.data)

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Fields:
        value = records[0].value
        if record_type == HASH and value[0] == _PAIR:
            data, expiries = _decode_expiring(value)
        else:
            data, expiries = _decode_fields(record_type, value), {}
        page = replayed(cls(record_type, key, data, expiries or None), records)
        if page.expiries:
            page.due_ms = min(page.expiries.values())
        return page

    def pack(self) -> None:
        """Replaces the items with their image, unless fields have expiries. The page must have no pending changes."""
        if not self.expiries:
            self.packed_image = exact_copy(self.image())
            self.data, self.order, self.names = _NO_FIELDS, None, None

    def unpack(self) -> None:
        self.data, self.packed_image = _decode_fields(self.type, self.packed_image), b""

    def replay(self, words: list[Any]) -> None:
        data = self.data
        for field, value in zip(words[::2], words[1::2], strict=True):
            if type(value) is int:
                self._expire(field, value)
                continue
            if value is None:
                del data[field]
            else:
                data[field] = value
            if self.expiries:
                self.expiries.pop(field, None)

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Fields]]:
        """Splits the page by dividing the range of its fields' checksums into `count` equal ranges."""
        checksums = [checksum for fields in in_chunks(self.data, check) for checksum in map(crc32, fields)]
        least = min(checksums)
        width = max(checksums) - least + 1
        parts: list[dict[bytes, Any]] = [{} for _ in range(count)]
        for rows in in_chunks(zip(checksums, self.data.items(), strict=True), check):
            for checksum, (field, value) in rows:
                parts[(checksum - least) * count // width][field] = value
        bounds = [least - (-number * width // count) for number in range(count)]
        expiries: list[dict[bytes, int]] = [{} for _ in range(count)]
        for timed in in_chunks((self.expiries or {}).items(), check):
            for field, at_ms in timed:
                expiries[(crc32(field) - least) * count // width][field] = at_ms
        pages = zip(bounds, parts, expiries, strict=True)
        return [(bound, Fields(self.type, b"", part, times or None)) for bound, part, times in pages if part]

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Fields)
        super().absorb(other)
        self.data.update(other.data)
        self.names = self.soonest = None
        if other.expiries:
            self.expiries = (self.expiries or {}) | other.expiries

    def ranked(self, check: Check = lambda: None) -> Ranks:
        """The members of a single-page sorted set, ordered by score. The result is cached in `order`, which the caller
        must update whenever it changes the sorted set."""
        if self.order is None:
            rows = sorted_in_chunks(list(zip(self.data.values(), self.data, strict=True)), check)
            scores = array("d", [score for score, _ in rows])
            self.order = Ranks(self.type, b"", scores, [member for _, member in rows])
        return self.order


class Items(Page):
    """A page that holds the items of a list."""

    data: list[bytes]

    def __len__(self) -> int:
        return len(self.data)

    @property
    def memory_bytes(self) -> int:
        size = PAGE_BYTES + LIST_BYTES + len(self.key) + (STRING_BYTES + SLOT_BYTES) * len(self.data)
        return size + (len(self.packed_image) or self.base_bytes + self.delta_bytes)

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
        return replayed(cls(record_type, key, _decode_items(records[0].value)), records)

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
        count: the number of items in the packed image.
        in_use: whether the page is among the few that the page cache keeps unpacked for commands. Only the cache may
            pack it then.
    """

    count: int = 0
    in_use: bool = False

    def __len__(self) -> int:
        return self.count if self.packed_image else len(self.data)

    def image(self) -> bytes:
        return self.packed_image or encode(self.data)

    def absorb(self, other: Page) -> None:
        assert isinstance(other, ListPage)
        self.unpack()
        other.unpack()
        super().absorb(other)
        if not self.in_use:
            self.pack()

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Any]]:
        self.unpack()
        return super().pieces(count, check)

    def pack(self) -> None:
        if len(self.data) >= _WORTH_PACKING:
            self.packed_image, self.count, self.data = exact_copy(encode(self.data)), len(self.data), []

    def unpack(self) -> None:
        if self.packed_image:
            self.data, self.packed_image = _decode_items(self.packed_image), b""


class Ranks(Page):
    """A page that holds sorted set members, ordered by score and then by name."""

    scores: array[float]
    members: list[bytes]

    def __len__(self) -> int:
        return len(self.members)

    @property
    def memory_bytes(self) -> int:
        size = PAGE_BYTES + 2 * LIST_BYTES + self.base_bytes + self.delta_bytes
        return size + (STRING_BYTES + SLOT_BYTES) * len(self.members)

    def rank_of(self, order: Order) -> int:
        """The number of members in this page that sort before `order`, a pair of score and member."""
        score, member = order
        scores, members = self.scores, self.members
        start = bisect_left(scores, score)
        if start == len(scores) or scores[start] != score or members[start] >= member:
            return start
        return bisect_left(members, member, start, bisect_right(scores, score, start))

    def surrounds(self, score: float) -> bool:
        """Whether the page has members with both lower and higher scores than `score`."""
        scores = self.scores
        return bool(scores) and scores[0] < score < scores[-1]

    def add(self, order: Order) -> None:
        at, (score, member) = self.rank_of(order), order
        self.scores.insert(at, score)
        self.members.insert(at, member)
        self.note(score, member, True)

    def take(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Removes the members `[start:stop]` and returns them with their scores."""
        found = list(zip(self.members[start:stop], self.scores[start:stop], strict=True))
        del self.members[start:stop], self.scores[start:stop]
        for member, score in found:
            self.note(score, member, False)
        return found

    def remove(self, order: Order) -> None:
        at = self.rank_of(order)
        del self.scores[at], self.members[at]
        self.note(order[0], order[1], False)

    def image(self) -> bytes:
        scores = self.scores
        if sys.byteorder == "big":
            scores = scores[:]
            scores.byteswap()
        return encode((scores.tobytes(), self.members))

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Ranks:
        encoded, members = _decode_ranks(records[0].value)
        scores = array("d", encoded)
        if sys.byteorder == "big":
            scores.byteswap()
        return replayed(cls(record_type, key, scores, members), records)

    def replay(self, words: list[Any]) -> None:
        for score, member, present in zip(words[::3], words[1::3], words[2::3], strict=True):
            (self.add if present else self.remove)((score, member))
        self.log = ()

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Ranks)
        super().absorb(other)
        self.scores += other.scores
        self.members += other.members

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Ranks]]:
        """Splits the page evenly. Each lower bound is a score and the shortest member prefix that separates the new
        page from the previous one."""
        found: list[tuple[Bound, Ranks]] = []
        for start, end in cuts(len(self.members), count):
            member = self.members[start]
            if start and self.scores[start - 1] == self.scores[start]:
                member = _separator(self.members[start - 1], member)
            elif start:
                member = b""
            piece = Ranks(self.type, b"", self.scores[start:end], self.members[start:end])
            found.append(((piece.scores[0], member), piece))
        return found


def _separator(before: bytes, after: bytes) -> bytes:
    """The shortest prefix of `after` that sorts above `before`. `before` must be less than `after`."""
    same = next((at for at, (one, other) in enumerate(zip(before, after, strict=False)) if one != other), len(before))
    return after[: same + 1]


def plain_hash(key: bytes, records: list[Record]) -> dict[bytes, bytes] | None:
    """The fields in the `records` of `key`, if it is a hash of one page and no field has an expiry; otherwise None."""
    if records[0].type != HASH:
        return None
    if len(records) == 1 and records[0].value[0] != _PAIR:
        return _decode_hash(records[0].value)
    page = Fields.load(HASH, key, records)
    return None if page.expiries else page.data


def replayed(page: P, records: list[Record]) -> P:
    """Applies the deltas in `records` to `page`, which was decoded from the first record, and returns it."""
    for record in islice(records, 1, None):
        if record.value:
            page.replay(decode(record.value))
    return page.loaded(records)
