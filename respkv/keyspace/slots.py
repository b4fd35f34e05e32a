"""A shard's *slot record*, which holds its state in slot migrations, and sets of hash slots.

The keys of hidden slots are left out of everything that lists, counts, samples or expires keys.
`respkv.shard.migration` describes the protocol.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cached_property, lru_cache
from itertools import filterfalse
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.keyspace.system import (
    BUCKETS,
    DATABASES_MAX,
    RECORDS_BUCKET,
    SLOT_RECORD_KEY,
    TIMERS_BUCKET,
    bucket_of,
    buckets_of,
    client_key,
    timed_key,
)
from respkv.storage.engine import ExpiryIndex, Reader, Statistics
from respkv.storage.errors import Damaged

_DUE_KEYS_EXAMINED_MAX: Final = 20_000
_DISK_KEY_COST: Final = 4  # listing keys on disk is slower, and blocks on a cold read


class CopyAttempt(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False):
    """Identifies one copy of a migration's slots, by the source's leader in `term`. Later attempts compare greater."""

    migration: int = 0
    term: int = 0
    counter: int = 0


class SlotRecord(msgspec.Struct, array_like=True, frozen=True):
    """The replicated migration state of one shard. The defaults stand for an absent record.

    Attributes:
        epoch: the shard's slot epoch.
        handed_over: the id of the migration of its last handover.
        clock_ms: a lower bound for the shard's clock: the source's time at the last handover to this shard.
        attempt: the open copy attempt or, if `importing` is empty, the lowest one that may still be opened.
        importing: the slots that the open attempt stages.
        parts: the number of parts that it has staged, or its bitwise complement if `flushed` is not empty. That
            stored form made leaders of 0.2.0, which ignored `flushed`, refuse the attempt.
        dropping: the slots whose keys must be deleted.
        drop_id: increases whenever slots are added to `dropping`.
        flushed: the databases whose staged keys a flush has deleted, and that the source has not purged since.
    """

    epoch: int = 0
    handed_over: int = 0
    clock_ms: int = 0
    attempt: CopyAttempt = CopyAttempt()
    importing: frozenset[int] = frozenset()
    parts: int = 0
    dropping: frozenset[int] = frozenset()
    drop_id: int = 0
    flushed: frozenset[int] = frozenset()

    @property
    def part_count(self) -> int:
        """The number of staged parts. It is negative if 0.2.0 has rewritten the record without `flushed`."""
        return ~self.parts if self.flushed else self.parts

    def with_progress(self, part_count: int, flushed: frozenset[int]) -> SlotRecord:
        return replace(self, parts=~part_count if flushed else part_count, flushed=flushed)

    @property
    def hidden(self) -> frozenset[int]:
        return self.importing | self.dropping

    def with_dropping(self, slots: frozenset[int]) -> SlotRecord:
        """Returns the record in which the keys of `slots` must be deleted too."""
        return replace(self, dropping=self.dropping | slots, drop_id=self.drop_id + 1) if slots else self

    def with_import_aborted(self, lowest: CopyAttempt) -> SlotRecord:
        """Returns the record that drops the staged keys, if any, and refuses the attempts below `lowest`."""
        record = replace(self.with_dropping(self.importing), attempt=lowest, importing=frozenset())
        return record.with_progress(0, frozenset())


UNREADABLE: Final = SlotRecord(epoch=-1, importing=frozenset(range(SLOTS)))
"""Stands for a corrupt record until the replica is repaired: no epoch matches, and no key is listed or deleted."""

encode_slot_record: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(SlotRecord).decode


def decode_slot_record(value: bytes | None) -> SlotRecord:
    return SlotRecord() if value is None else _decode(value)


def load_slot_record(engine: Reader) -> SlotRecord:
    """Returns the slot record as of the last applied entry, or `UNREADABLE`."""
    try:
        record = engine.get(SLOT_RECORD_KEY, RECORDS_BUCKET)
    except Damaged:  # the engine has reported it to the replica
        return UNREADABLE
    return decode_slot_record(None if record is None else record.value)


def slot_of_stored(key: bytes) -> int:
    """Returns the slot of a stored key of any database, or of a field-expiry timer. -1 for other internal keys."""
    if (bucket := bucket_of(key)) < SLOTS:  # a shortcut for database 0
        return bucket
    hash_key = timed_key(key)
    database, name = client_key(key if hash_key is None else hash_key)
    return -1 if database < 0 else slot_of(name)


def _ranges(numbers: Iterable[int]) -> list[range]:
    """Joins consecutive numbers into ranges, in ascending order."""
    members = set(numbers)
    stops = {number + 1 for number in members}
    return list(map(range, sorted(members - stops), sorted(stops - members)))


class Buckets(NamedTuple):
    """The buckets of one database that hold only keys of a `SlotSet` (`whole`), and those that hold others too."""

    whole: list[range]
    shared: list[range]


class SlotSet:
    """A set of hash slots, with the engine's buckets that hold their keys in all databases. False if it is empty."""

    def __init__(self, slots: frozenset[int]) -> None:
        self.slots = slots
        self.whole_buckets: set[int] = set()
        self.shared_buckets: set[int] = {TIMERS_BUCKET}
        self._by_database: list[Buckets] = []
        counts: dict[int, Counter[int]] = {}  # slots per bucket, by the width of a bucket
        for buckets in map(buckets_of, range(DATABASES_MAX)):
            width = SLOTS // len(buckets)
            if width not in counts:
                counts[width] = Counter(slot // width for slot in slots)
            whole = [buckets[at] for at, count in counts[width].items() if count == width]
            shared = [buckets[at] for at, count in counts[width].items() if count < width]
            self.whole_buckets.update(whole)
            self.shared_buckets.update(shared)
            self._by_database.append(Buckets(_ranges(whole), _ranges(shared)))

    def __bool__(self) -> bool:
        return bool(self.slots)

    def covers(self, key: bytes) -> bool:
        """Whether the stored key or timer `key` belongs to one of the slots."""
        return slot_of_stored(key) in self.slots

    def exclude(self, keys: list[bytes]) -> list[bytes]:
        """Returns the stored keys that belong to none of the slots."""
        return list(filterfalse(self.covers, keys)) if self.slots else keys

    def buckets_in(self, database: int) -> Buckets:
        return self._by_database[database]

    def ranges_in(self, databases: Iterable[int]) -> list[range]:
        """Returns the buckets that hold the slots' keys in `databases`, in ascending order."""
        found = (each for database in databases for ranges in self._by_database[database] for each in ranges)
        return sorted(found, key=lambda each: each.start)

    def estimate_keys(self, engine: Statistics) -> int:
        """Counts the stored keys of the slots. Buckets that hold other slots too are assumed to be half theirs."""
        shared = sum(map(engine.bucket_size, self.shared_buckets - {TIMERS_BUCKET}))
        return sum(map(engine.bucket_size, self.whole_buckets)) + shared // 2

    def scan(self, engine: Reader, databases: Iterable[int] | None = None) -> Iterator[list[bytes]]:
        """Yields the stored keys and timers of the slots, in lists that may be empty and take a bounded time to find.

        Writes are allowed between two lists. A key that is stored throughout is yielded exactly once. With
        `databases`, only their keys are yielded, and no timers.
        """
        found: list[bytes] = []
        examined = 0
        ranges = _ranges(self.whole_buckets | self.shared_buckets) if databases is None else self.ranges_in(databases)
        for buckets in ranges:
            for bucket, keys in engine.scan(buckets):
                found += keys if bucket in self.whole_buckets else filter(self.covers, keys)
                examined += len(keys) * (1 if engine.has_keys_in_memory else _DISK_KEY_COST)
                if examined >= engine.tunables.slot_scan_step_keys:
                    yield found
                    found, examined = [], 0
        yield found

    @cached_property
    def _other_buckets(self) -> list[range]:
        edges = [0, *(edge for each in _ranges(self.whole_buckets) for edge in (each.start, each.stop)), BUCKETS]
        return list(filter(None, map(range, edges[::2], edges[1::2])))

    def other_buckets_in(self, buckets: range) -> Iterator[range]:
        """Yields the ranges of `buckets` that may hold keys of other slots."""
        for each in self._other_buckets:
            if common := range(max(each.start, buckets.start), min(each.stop, buckets.stop)):
                yield common

    def due_outside(self, deadlines: ExpiryIndex, now_ms: int, limit: int) -> list[bytes]:
        """Works like `ExpiryIndex.due`, for the keys of all other slots."""
        due = deadlines.due(now_ms, limit)
        found = self.exclude(due)
        if len(found) == len(due):
            return found
        # Expired keys of these slots stay in the index, so `due` may return nothing else for as long as they exist.
        found, examined = [], 0
        for buckets in self._other_buckets:
            for keys in deadlines.due_in(buckets, now_ms):
                found += self.exclude(keys)
                examined += len(keys) + 1
                if len(found) >= limit or examined >= _DUE_KEYS_EXAMINED_MAX:
                    return found[:limit]
        return found


slot_set: Final = lru_cache(maxsize=4)(SlotSet)
"""Returns a shared `SlotSet`. Building one takes milliseconds, and a handover needs the same set several times."""
