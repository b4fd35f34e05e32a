"""Pages: what one record of a collection holds, in memory, and what has changed since it was written.

A record is an *image* of the whole page, or a delta (`respkv.storage.delta`): operations on what was there
before, in order. All of it is MessagePack.

| page     | holds                                         | image                      | operations            |
| -------- | --------------------------------------------- | -------------------------- | --------------------- |
| `Fields` | a hash or set, or the scores of a sorted set  | map, or array of members   | field, value or nil   |
| `Items`  | a list, or (`Part`) a part of a large one     | array                      | start, removed, items |
| `Ranks`  | members of a sorted set, by score and by name | scores (f64 each), members | score, member, there  |

Fields of a hash may expire. Then the image is an array of two maps, to the values and to the expiries. In operations an
integer for a value is when the field expires (0: never); a new value ends that.
"""

from __future__ import annotations

import random
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import islice, pairwise
from typing import Any, ClassVar, Final, Self, TypeVar

import msgspec

from respkv.fileio.checksum import crc32
from respkv.keyspace.suspension import Check, in_pieces, sorted_in_pieces
from respkv.keyspace.values import HASH, SET
from respkv.storage.delta import EXPIRY_MAX, flagged
from respkv.storage.record import Record

PAGE_ITEMS_MAX = 512
PAGE_BYTES_MAX = 16 << 10
"""A page with more is cut into several, unless it is a single item."""
_JOINED_ITEMS = 64
"""A page with fewer joins the one before."""
_FULL: Final = 3 / 4  # how much of that the pieces have
_SMALL_BYTES: Final = 256  # an image of this size costs no more than a delta
_DELTAS_MAX: Final = 80  # as each is read by itself
_DELTAS_READ: Final = 32  # if there are more when a page is read, it is written whole the next time
_DELTA_BYTES: Final = 40  # what a delta takes beside its value
PAGE_BYTES: Final = 300  # memory for a page without items
_WORTH_PACKING: Final = 16  # items: fewer are long ones, or take little memory

Order = tuple[float, bytes]
"""The place of a member in a sorted set."""
Bound = int | Order | bytes
"""The least that a part of a large collection may hold: a checksum of fields, a place in the order, a key of rows."""

encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(list[Any]).decode
_decode_hash: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_decode_expiring: Final = msgspec.msgpack.Decoder(tuple[dict[bytes, bytes], dict[bytes, int]]).decode
_decode_scores: Final = msgspec.msgpack.Decoder(dict[bytes, float]).decode
_decode_items: Final = msgspec.msgpack.Decoder(list[bytes]).decode
_decode_ranks: Final = msgspec.msgpack.Decoder(tuple[bytes, list[bytes]]).decode

_PAIR: Final = 0x92
"""The first byte of an array of two."""

_FEW_FIELDS: Final = 32
_NAMES_MAX: Final = 10_000
_names: dict[bytes, bytes] = {}

P = TypeVar("P", bound="Page")


def earliest(times_ms: Iterable[int]) -> int:
    """0 stands for never, and is the answer if all are that."""
    return min(filter(None, times_ms), default=0)


def shared(field: bytes) -> bytes:
    """The same object for fields with the same name, as small hashes have them over and over."""
    found = _names.get(field)
    if found is None:
        if len(_names) >= _NAMES_MAX:
            _names.clear()
        found = _names[field] = field
    return found


class _Standing(msgspec.Struct, kw_only=True, gc=False, eq=False):
    """What is known of a page beside its items.

    log            the operations of the run that is under way: `note` adds some
    due_ms         no field in or below it expires before; 0: none does ever
    counted_bytes  what `respkv.keyspace.collections.memory` counts for it

    Of the root of a collection:

    held_bytes     the same for the pages below it that were used lately
    place          where its newest record lies; -1: it has none
    was_large      whether what was removed made it large (`respkv.keyspace.collections.encodings`)
    """

    log: Sequence[Any] = ()
    due_ms: int = 0
    counted_bytes: int = 0
    held_bytes: int = 0
    stamp: int | None = None
    was_large: bool = False
    base_bytes: int = 0
    delta_bytes: int = 0
    deltas: int = 0


class Page(_Standing, gc=False, eq=False):
    """One record in memory, stored under `key`.

    There may be millions. So the garbage collector, which would stop the node for as long as it looks at them, knows
    nothing of them: no page may refer to itself, whatever the way.
    """

    item_bytes: ClassVar[int]
    """Memory for an item beside its own bytes."""

    type: int
    key: bytes

    def note(self, *words: Any) -> None:
        """The run has done this operation."""
        if not self.log:
            self.log = []
        self.log.extend(words)  # type: ignore[attr-defined]  # it is a list

    def __len__(self) -> int:
        raise NotImplementedError

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Page:
        """The page that `records` tell of, a base and deltas."""
        raise NotImplementedError

    def under(self, key: bytes) -> Page:
        """A new page with the same items, which are the same objects."""
        raise NotImplementedError

    def image(self) -> bytes:
        raise NotImplementedError

    def replay(self, words: list[Any]) -> None:
        """Does the operations of a delta."""
        raise NotImplementedError

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Self]]:
        """The page in `count` pieces, or fewer, each with the least bound that it may hold; without keys. `check` is
        called now and then (`respkv.keyspace.suspension`)."""
        raise NotImplementedError

    @property
    def memory_bytes(self) -> int:
        """About what it takes in memory."""
        return PAGE_BYTES + self.base_bytes + self.delta_bytes + self.item_bytes * len(self)

    def absorb(self, other: Page) -> None:
        """Takes the items of `other`, which come behind its own. It will be written as an image."""
        self.log = ()
        self.base_bytes = 0
        self.due_ms = earliest((self.due_ms, other.due_ms))

    def loaded(self, records: list[Record]) -> Self:
        """Notes of which records it is made."""
        base, *deltas = [len(record.value) for record in records]
        self.base_bytes, self.deltas = base, sum(map(bool, deltas))
        if self.deltas > _DELTAS_READ:
            self.deltas = _DELTAS_MAX
        self.delta_bytes = sum(deltas) + _DELTA_BYTES * len(deltas)
        return self

    def take_log(self) -> bytes:
        """The value of the next delta; empty if nothing has changed."""
        log, self.log = self.log, ()
        return encode(log) if log else b""

    def record(self, expire_ms: int = 0) -> Record:
        """What is written for the changes of a run: a delta, or the image once deltas weigh as much as it does."""
        value = self.take_log()
        if self.base_bytes > _SMALL_BYTES and self.deltas < _DELTAS_MAX and expire_ms <= EXPIRY_MAX:
            self.delta_bytes += len(value) + _DELTA_BYTES
            if self.delta_bytes <= self.base_bytes:
                self.deltas += bool(value)
                return Record(self.type, ~expire_ms if value else flagged(expire_ms, empty=True), value)
        value = self.image()
        self.base_bytes, self.delta_bytes, self.deltas = len(value), 0, 0
        return Record(self.type, expire_ms, value)

    @property
    def is_long(self) -> bool:
        """Whether it has more items than a page may have."""
        return len(self) > PAGE_ITEMS_MAX

    @property
    def is_short(self) -> bool:
        """Whether it has so few that the page before it should `absorb` them."""
        return len(self) < _JOINED_ITEMS

    def has_room(self, other: Page) -> bool:
        """For the items of the short page behind it, and for as many again."""
        if len(self) + len(other) > PAGE_ITEMS_MAX // 2:
            return False
        room_bytes = PAGE_BYTES_MAX // 2 - self.base_bytes - self.delta_bytes
        return room_bytes > 0 and len(other.image()) <= room_bytes

    @property
    def is_heavy(self) -> bool:
        """Whether its image, which was written last, has more bytes than it may have, and can be cut."""
        return self.base_bytes > PAGE_BYTES_MAX and len(self) > 1

    @property
    def pieces_wanted(self) -> int:
        """Into how many pieces it is to be cut; 1 if it is not too large."""
        count = len(self)
        if count <= 1 or (count <= PAGE_ITEMS_MAX and self.base_bytes <= PAGE_BYTES_MAX):
            return 1
        return min(count, max(_pieces(count, PAGE_ITEMS_MAX), _pieces(self.base_bytes, PAGE_BYTES_MAX)))


def _pieces(size: int, size_max: int) -> int:
    return 1 if size <= size_max else max(2, -int(-size // (size_max * _FULL)))


def cuts(count: int, pieces: int) -> list[tuple[int, int]]:
    """Start and end of `pieces` equal parts of `count` items."""
    ends = [count * number // pieces for number in range(pieces + 1)]
    return list(pairwise(ends))


class Fields(Page):
    """A dict: values of a hash, scores of a sorted set, `True` for each member of a set.

    expiries  of the fields that have one, in ms
    order     of a small sorted set, from when it is first wanted
    names     the fields once more, in any order: from when one is picked at random, to when another one is removed
    """

    item_bytes = 100  # of a set 70, of a hash 115

    data: dict[bytes, Any]
    expiries: dict[bytes, int] | None = None
    order: Ranks | None = None
    names: list[bytes] | None = None

    def __post_init__(self) -> None:
        if self.expiries:
            self.due_ms = min(self.expiries.values())

    def __len__(self) -> int:
        return len(self.data)

    def under(self, key: bytes) -> Page:
        return Fields(self.type, key, self.data, self.expiries)

    def put(self, field: bytes, value: bytes | float) -> None:
        data = self.data
        if field not in data:
            if len(data) < _FEW_FIELDS and self.type == HASH:
                field = shared(field)
            if self.names:
                self.names.append(field)
        data[field] = value
        self.note(field, value)
        if self.expiries:
            self.expiries.pop(field, None)

    def pick(self, rng: random.Random) -> bytes:
        """A field, each equally likely. It is put at the end of `names`, where `pop` looks for it."""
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
        """Lets a field expire; at 0: never."""
        self.note(field, at_ms)
        self._expire(field, at_ms)
        if at_ms:
            self.due_ms = earliest((self.due_ms, at_ms))

    def _expire(self, field: bytes, at_ms: int) -> None:
        if self.expiries is None:
            self.expiries = {}
        if at_ms:
            self.expiries[field] = at_ms
        else:
            self.expiries.pop(field, None)

    def remove_due(self, now_ms: int) -> int:
        """Removes the fields that have expired, and returns how many."""
        expiries = self.expiries or {}
        due = [field for field, at_ms in expiries.items() if at_ms <= now_ms]
        if len(due) == len(self.data):  # the page will go, or be written anew
            self.data, self.names, self.log, self.base_bytes = {}, None, (), 0
            expiries.clear()
        for field in due if self.data else ():
            self.pop(field)
        self.due_ms = min(expiries.values(), default=0)
        return len(due)

    def image(self) -> bytes:
        if self.expiries:
            return encode((self.data, self.expiries))
        return encode(list(self.data) if self.type == SET else self.data)

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Fields:
        value = records[0].value
        data: dict[bytes, Any]
        expiries: dict[bytes, int] = {}
        if record_type == HASH and value[0] == _PAIR:
            data, expiries = _decode_expiring(value)
        elif record_type == HASH:
            data = _decode_hash(value)
            if len(data) <= _FEW_FIELDS:
                data = dict(zip(map(shared, data), data.values(), strict=True))
        elif record_type == SET:
            data = dict.fromkeys(_decode_items(value), True)
        else:
            data = _decode_scores(value)
        page = _replayed(cls(record_type, key, data, expiries or None), records)
        if page.expiries:
            page.due_ms = min(page.expiries.values())
        return page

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
        """By the checksum of the fields, whose range is cut into equal ones."""
        marks = [mark for fields in in_pieces(self.data, check) for mark in map(crc32, fields)]
        least = min(marks)
        width = max(marks) - least + 1
        parts: list[dict[bytes, Any]] = [{} for _ in range(count)]
        for rows in in_pieces(zip(marks, self.data.items(), strict=True), check):
            for mark, (field, value) in rows:
                parts[(mark - least) * count // width][field] = value
        bounds = [least - (-number * width // count) for number in range(count)]
        expiries: list[dict[bytes, int]] = [{} for _ in range(count)]
        if self.expiries:
            expiries = [{field: self.expiries[field] for field in part if field in self.expiries} for part in parts]
        pages = zip(bounds, parts, expiries, strict=True)
        return [(bound, Fields(self.type, b"", part, times)) for bound, part, times in pages if part]

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Fields)
        super().absorb(other)
        self.data.update(other.data)
        self.names = None
        if other.expiries:
            self.expiries = (self.expiries or {}) | other.expiries

    def ranked(self, check: Check = lambda: None) -> Ranks:
        """The order of a small sorted set. It is kept up to date by `SortedSetValue`."""
        if self.order is None:
            rows = sorted_in_pieces(list(zip(self.data.values(), self.data, strict=True)), check)
            scores = array("d", [score for score, _ in rows])
            self.order = Ranks(self.type, b"", scores, [member for _, member in rows])
        return self.order


class Items(Page):
    """A list."""

    item_bytes = 40

    data: list[bytes]

    def __len__(self) -> int:
        return len(self.data)

    def under(self, key: bytes) -> Page:
        return Items(self.type, key, self.data)

    def splice(self, start: int, removed: int, items: list[bytes], taken: list[bytes] | None) -> None:
        """Puts `items` in the place of so many from `start` on. `taken` gets these."""
        data, end = self.data, start + removed
        if taken is not None:
            taken += data[start:end]
        data[start:end] = items
        self.note(start, removed, items)

    def image(self) -> bytes:
        return encode(self.data)

    @classmethod
    def load(cls, record_type: int, key: bytes, records: list[Record]) -> Items:
        return _replayed(cls(record_type, key, _decode_items(records[0].value)), records)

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
            found.append((0, Part(self.type, b"", self.data[start:end])))
            check()
        return found


class Part(Items):
    """A part of a large list. Most of these are not in use, and *packed*: then they have their image alone, which takes
    a third of the memory.

    image_held  that, while it is packed; `data` is empty then
    count       how many items there are in it
    in_use      whether it is to stay unpacked, until `respkv.keyspace.collections.memory` packs it
    """

    item_bytes = 0  # beside those of the image

    image_held: bytes = b""
    count: int = 0
    in_use: bool = False

    def __len__(self) -> int:
        return self.count if self.image_held else len(self.data)

    def image(self) -> bytes:
        return self.image_held or encode(self.data)

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Part)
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
            self.image_held, self.count, self.data = encode(self.data), len(self.data), []

    def unpack(self) -> None:
        """To be called before `data` is read or changed."""
        if self.image_held:
            self.data, self.image_held = _decode_items(self.image_held), b""


class Ranks(Page):
    """Members of a sorted set, by score and then by name."""

    item_bytes = 60

    scores: array[float]
    members: list[bytes]

    def __len__(self) -> int:
        return len(self.members)

    def place_of(self, order: Order) -> int:
        """How many come before."""
        score, member = order
        scores, members = self.scores, self.members
        start = bisect_left(scores, score)
        if start == len(scores) or scores[start] != score or members[start] >= member:
            return start
        return bisect_left(members, member, start, bisect_right(scores, score, start))

    def surrounds(self, score: float) -> bool:
        """Whether there are members both with lower and with higher scores."""
        scores = self.scores
        return bool(scores) and scores[0] < score < scores[-1]

    def add(self, order: Order) -> None:
        at, (score, member) = self.place_of(order), order
        self.scores.insert(at, score)
        self.members.insert(at, member)
        self.note(score, member, True)

    def take(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Removes the members from `start` to before `stop`, and returns them with their scores."""
        found = list(zip(self.members[start:stop], self.scores[start:stop], strict=True))
        del self.members[start:stop], self.scores[start:stop]
        for member, score in found:
            self.note(score, member, False)
        return found

    def remove(self, order: Order) -> None:
        at = self.place_of(order)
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
        return _replayed(cls(record_type, key, scores, members), records)

    def replay(self, words: list[Any]) -> None:
        for score, member, there in zip(words[::3], words[1::3], words[2::3], strict=True):
            (self.add if there else self.remove)((score, member))
        self.log = ()

    def absorb(self, other: Page) -> None:
        assert isinstance(other, Ranks)
        super().absorb(other)
        self.scores += other.scores
        self.members += other.members

    def pieces(self, count: int, check: Check) -> list[tuple[Bound, Ranks]]:
        """The bounds are no longer than they have to be to tell a piece from the one before."""
        found: list[tuple[Bound, Ranks]] = []
        for start, end in cuts(len(self.members), count):
            member = self.members[start]
            if start and self.scores[start - 1] == self.scores[start]:
                member = _separator(self.members[start - 1], member)
            elif start:
                member = b""
            part = Ranks(self.type, b"", self.scores[start:end], self.members[start:end])
            found.append(((part.scores[0], member), part))
        return found


def _separator(before: bytes, after: bytes) -> bytes:
    """The shortest beginning of `after` that is above `before`, which is less."""
    same = next((at for at, (one, other) in enumerate(zip(before, after, strict=False)) if one != other), len(before))
    return after[: same + 1]


def _replayed(page: P, records: list[Record]) -> P:
    for record in islice(records, 1, None):
        if record.value:
            page.replay(decode(record.value))
    return page.loaded(records)
