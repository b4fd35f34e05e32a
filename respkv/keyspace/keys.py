"""`Keys`: counts, lists and samples the keys of one database of a shard, including an open transaction's changes."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice
from typing import Final

from respkv.cluster.slots import SLOTS, slot_of
from respkv.keyspace.system import DATABASES_MAX, RESERVED, TIMERS_BUCKET, buckets_of, prefix_of
from respkv.keyspace.view import ReadView

_RANDOM_TRIES_MAX: Final = 100
_EXPIRIES_SAMPLED: Final = 5000
_KEYS_COUNTED = 50_000
_BUCKETS_PER_CHECK: Final = 16


class Keys:
    """The live keys of database `number`, under the names that clients use."""

    def __init__(self, db: ReadView, number: int) -> None:
        self._db = db
        self._buckets = buckets_of(number)
        self._prefix = prefix_of(number)
        self._slots_per_bucket = SLOTS // len(self._buckets)

    def __len__(self) -> int:
        db = self._db
        source = db.engine if db.batch is None else db.batch
        return source.key_count(self._buckets) - len(self._expired())

    def __iter__(self) -> Iterator[bytes]:
        for _, keys in self._by_bucket(0):
            yield from self._without_prefix(keys)

    def in_slot(self, slot: int) -> list[bytes]:
        at = slot // self._slots_per_bucket
        keys = next((keys for number, keys in self._by_bucket(at) if number == at), ())
        return [key for key in self._without_prefix(keys) if self._slots_per_bucket == 1 or slot_of(key) == slot]

    def by_slot(self) -> Counter[int]:
        """The number of keys in each slot."""
        if self._slots_per_bucket == 1:
            return Counter({number: len(keys) for number, keys in self._by_bucket(0)})
        return Counter(map(slot_of, self))

    def scan(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Returns the next cursor (0 at the end) and the keys of whole slots, from slot `cursor` on, until there are at
        least `count`.

        A key that exists from the first to the last call is returned exactly once, whichever replicas serve the calls.
        """
        found: list[bytes] = []
        for number, keys in self._by_bucket(-(-cursor // self._slots_per_bucket)):
            found += keys
            if len(found) >= count:
                return (number + 1) * self._slots_per_bucket % SLOTS, self._without_prefix(found)
        return 0, self._without_prefix(found)

    def random(self, rng: random.Random) -> bytes | None:
        """A uniformly random key; None if the database is empty."""
        db = self._db
        applied, changes = db.engine.key_count(self._buckets), {} if db.batch is None else db.batch.changes
        is_cleared = db.batch is not None and bool(db.batch.cleared)
        for _ in range(0 if is_cleared else _RANDOM_TRIES_MAX):
            if not applied + len(changes):
                return None
            position = rng.randrange(applied + len(changes))
            if position < applied:
                key = db.engine.key_at(self._buckets, position)
                is_candidate = key not in changes
            else:
                key = next(islice(changes, position - applied, None))
                is_candidate = db.engine.bucket_of(key) in self._buckets
            if is_candidate and db.exists(key):
                return key[len(self._prefix) :]
        left = list(self)  # nearly all keys have expired or were deleted
        return rng.choice(left) if left else None

    def expiry_figures(self) -> tuple[int, int]:
        """For INFO keyspace: the number of keys with an expiry, and the average time to live of a sample in ms.

        The count is exact if this database, or all others together, have at most `_KEYS_COUNTED` keys in the shard.
        Otherwise it is extrapolated from that many keys.
        """
        engine, now_ms = self._db.engine, self._db.now_ms
        if not engine.expiring_count:
            return 0, 0
        own = [self._buckets]
        others = [buckets for buckets in map(buckets_of, range(DATABASES_MAX)) if buckets != self._buckets]
        if sum(map(engine.key_count, others)) < engine.key_count(self._buckets):
            count = engine.expiring_count - engine.bucket_size(TIMERS_BUCKET) - self._count_expiring(others)
        else:
            count = self._count_expiring(own)
        sample = self._own(islice(engine.expiring(), _EXPIRIES_SAMPLED)) or islice(
            self._expiring(own), _EXPIRIES_SAMPLED
        )
        left_ms = [ttl_ms for ttl_ms in ((engine.expiry(key) or 0) - now_ms for key in sample) if ttl_ms > 0]
        return max(0, count), sum(left_ms) // max(1, len(left_ms))

    def _expiring(self, databases: list[range]) -> Iterator[bytes]:
        """The keys with an expiry among the first `_KEYS_COUNTED` keys in the given ranges of buckets."""
        engine = self._db.engine
        scanned = (keys for buckets in databases for _, keys in engine.scan(buckets))
        return engine.expiring(islice(chain.from_iterable(scanned), _KEYS_COUNTED))

    def _count_expiring(self, databases: list[range]) -> int:
        total = sum(map(self._db.engine.key_count, databases))
        return len(list(self._expiring(databases))) * max(total, _KEYS_COUNTED) // _KEYS_COUNTED

    def _own(self, stored: Iterable[bytes]) -> list[bytes]:
        """Selects the stored keys that belong to this database."""
        prefix = self._prefix
        if prefix:
            return [key for key in stored if key.startswith(prefix)]
        return [key for key in stored if not key.startswith(RESERVED)]

    def _without_prefix(self, stored: Iterable[bytes]) -> list[bytes]:
        """Strips the database prefix from stored keys."""
        start = len(self._prefix)
        return [key[start:] for key in stored] if start else list(stored)

    def _expired(self) -> set[bytes]:
        """The stored keys that have expired but still have a record."""
        db = self._db
        due = self._own(db.deadlines.due_keys(db.now_ms))
        if due and db.batch is not None:
            expire_of, now_ms = db.batch.expire_of, db.now_ms
            return {key for key in due if 0 < expire_of(key) <= now_ms}
        return set(due)

    def _by_bucket(self, first: int) -> Iterator[tuple[int, Collection[bytes]]]:
        """Yields the relative number and the live stored keys of each bucket that holds records, from `first` on."""
        expired = self._expired()
        check = self._db.suspender.check
        for number, keys in self._records(self._buckets[first:]):
            if number % _BUCKETS_PER_CHECK == 0:
                check()
            yield number - self._buckets.start, ([key for key in keys if key not in expired] if expired else keys)

    def _records(self, numbers: range) -> Iterator[tuple[int, Collection[bytes]]]:
        engine, batch, start = self._db.engine, self._db.batch, self._buckets.start
        changed = {} if batch is None else batch.changed_in(numbers)
        is_cleared = batch is not None and batch.is_cleared(start)
        if not changed and not is_cleared:
            yield from engine.scan(numbers)
            return
        for number in numbers:
            keys = changed.get(number)
            if keys is None and not is_cleared:
                keys = engine.keys_in(number)
            if keys:
                yield number, keys
