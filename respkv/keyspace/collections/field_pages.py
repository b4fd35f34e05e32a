"""The page that holds a hash, a set, or the scores of a sorted set.

The image is a map, or for a set an array of members. An operation is a field and its value, or nil to remove it.

If a hash has field expiries, its image is an array of two maps: values and expiries. In an operation, an integer in
place of the value sets the field's expiry (0 removes it). Setting a value also removes the expiry.
"""

from __future__ import annotations

import random
from array import array
from bisect import insort
from typing import Any, Final

import msgspec

from respkv.fileio.checksum import crc32
from respkv.keyspace.collections.pages import (
    PAGE_BYTES,
    SLOT_BYTES,
    SMALL_BYTES,
    STRING_BYTES,
    Bound,
    Page,
    Shift,
    decode_items,
    earliest,
    encode,
    replayed,
)
from respkv.keyspace.collections.rank_pages import Ranks
from respkv.keyspace.suspension import Check, in_chunks, sorted_in_chunks
from respkv.keyspace.values import HASH, SET, SORTED_SET
from respkv.storage.record import Record

_NUMBER_BYTES: Final = 24  # the memory of a float or a time beyond its encoding
_FIELD_BYTES: Final = {  # with room for `Fields.names`
    HASH: 2 * STRING_BYTES + SLOT_BYTES,
    SET: STRING_BYTES + SLOT_BYTES,
    SORTED_SET: STRING_BYTES + _NUMBER_BYTES + SLOT_BYTES,
}
_SOONEST_MAX: Final = 32  # the length of `Fields.soonest`
_SOONEST_BYTES: Final = 64 + SLOT_BYTES  # one of its pairs

_decode_hash: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_decode_expiring: Final = msgspec.msgpack.Decoder(tuple[dict[bytes, bytes], dict[bytes, int]]).decode
_decode_scores: Final = msgspec.msgpack.Decoder(dict[bytes, float]).decode

_PAIR: Final = 0x92
"""The first byte of a MessagePack array of two elements."""

_INTERNED_FIELDS_MAX: Final = 32
_NAMES_MAX: Final = 10_000
_NAME_BYTES_MAX: Final = 64  # interned names outlive their pages
_names: dict[bytes, bytes] = {}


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


def _decode_fields(record_type: int, image: bytes) -> dict[bytes, Any]:
    """Decodes the image of a `Fields` page without expiries."""
    if record_type == SET:
        return dict.fromkeys(decode_items(image), True)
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
            page = cls(record_type, key, *_decode_expiring(value))
        else:
            page = cls(record_type, key, _decode_fields(record_type, value))
        replayed(page, records)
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


def shifted_fields(content: Any, shift: Shift, *, is_delta: bool) -> Any:
    """The decoded image or delta of a hash's leaf page, with `shift` applied to its expiries."""
    if is_delta:
        return [shift(word) if type(word) is int else word for word in content]
    if isinstance(content, dict):  # no field has an expiry
        return content
    values, expiries = content
    return values, {field: shift(at_ms) for field, at_ms in expiries.items()}


def plain_hash(key: bytes, records: list[Record]) -> dict[bytes, bytes] | None:
    """The fields in the `records` of `key`, if it is a hash of one page and no field has an expiry; otherwise None."""
    if records[0].type != HASH:
        return None
    if len(records) == 1 and records[0].value[0] != _PAIR:
        return _decode_hash(records[0].value)
    page = Fields.load(HASH, key, records)
    return None if page.expiries else page.data
