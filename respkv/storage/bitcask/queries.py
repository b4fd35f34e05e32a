"""The queries that a Bitcask answers from memory alone: presence, expiries, stamps, counts, scans and samples.

`respkv.storage.engine.Engine` specifies them. A stamp is the location of a record.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import accumulate, chain, compress, islice
from pathlib import Path
from sys import getsizeof
from typing import Final

from respkv.fileio.disk import Disk
from respkv.storage.bitcask.chain import CHAIN_MIN, base_of, links, newest
from respkv.storage.bitcask.deadlines import Deadlines
from respkv.storage.bitcask.keydir import Keydir
from respkv.storage.bitcask.reading import Reader
from respkv.storage.engine import ExpiryIndex

_SAMPLE_TRIES_MIN: Final = 1000


class KeydirQueries(Reader):
    """Adds keydir queries to `Reader`. Counts are cached until `applied` changes."""

    applied: int

    def __init__(self, path: Path, keydir: Keydir, disk: Disk, cache_bytes: int) -> None:
        super().__init__(path, keydir, disk, cache_bytes)
        self.expiry: Callable[[bytes], int | None] = self.expires.get
        """Maps a key to its expiry. This is the dict's own method, because most commands call it."""
        self._deadlines: Deadlines | None = None
        self._key_counts: tuple[int, dict[range | None, int]] = (-1, {})
        self._running_totals: tuple[int, range | None, list[int]] = (-1, None, [])

    # --- one key

    def has(self, key: bytes, bucket: int) -> bool:
        """Whether `key`, which belongs to `bucket`, is stored, expired or not."""
        return key in self.buckets[bucket]

    def is_live(self, key: bytes, now_ms: int) -> bool:
        """Whether `key` is stored and has not expired at `now_ms`."""
        at_ms = self.expires.get(key)
        return at_ms > now_ms if at_ms else key in self.buckets[self.bucket_of(key)]

    def stamp(self, key: bytes) -> int | None:
        """The location of the newest record of `key`; None if it is absent."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return entry if entry is None or entry < CHAIN_MIN else newest(entry)

    def value_stamp(self, key: bytes) -> int | None:
        """The location of the base of `key` if only its expiry has changed since, otherwise its whole chain."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return entry if entry is None or entry < CHAIN_MIN else base_of(entry)

    def base_stamp(self, key: bytes) -> int | None:
        """The location of the base of `key`; None if it is absent."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return None if entry is None else links(entry)[-1]

    def disk_order(self, key: bytes) -> int:
        """A sort key that orders keys by file and offset. Keys with deltas come last."""
        return self.buckets[self.bucket_of(key)].get(key, 0)

    # --- counting, listing and sampling

    @property
    def bucket_count(self) -> int:
        return len(self.buckets)

    def __len__(self) -> int:
        return self.key_count()

    def key_count(self, buckets: range | None = None) -> int:
        """The number of keys in `buckets`, or in all buckets that are not hidden."""
        if self._key_counts[0] != self.applied:
            self._key_counts = (self.applied, {})
        counts = self._key_counts[1]
        if buckets not in counts:
            counts[buckets] = (
                len(self._keydir) if buckets is None else sum(map(len, self.buckets[buckets.start : buckets.stop]))
            )
        return counts[buckets]

    def bucket_size(self, bucket: int) -> int:
        return len(self.buckets[bucket])

    def scan(self, buckets: range) -> Iterator[tuple[int, Collection[bytes]]]:
        """Yields the number and the keys of each of `buckets` that is not empty, without copying the keys."""
        tables = self.buckets
        for number in compress(buckets, islice(tables, buckets.start, buckets.stop)):
            yield number, tables[number]

    def key_at(self, buckets: range, position: int) -> bytes:
        """The key at `position` in the concatenation of `buckets`."""
        if self._running_totals[:2] != (self.applied, buckets):
            sizes = map(len, islice(self.buckets, buckets.start, buckets.stop))
            self._running_totals = (self.applied, buckets, list(accumulate(sizes)))
        totals = self._running_totals[2]
        at = bisect_right(totals, position)
        table = self.buckets[buckets.start + at]
        return next(islice(table, position - (totals[at] - len(table)), None))

    def sample(self, buckets: range, wanted: int, rng: random.Random) -> list[bytes]:
        """About `wanted` keys, collected by taking all keys of randomly chosen `buckets`."""
        count = self.key_count(buckets)
        if not count:
            return []
        found: list[bytes] = []
        tables, first, choices, pick = self.buckets, buckets.start, len(buckets), rng.random
        for _ in range(max(_SAMPLE_TRIES_MIN, 2 * wanted * choices // count)):
            found += tables[first + int(pick() * choices)]
            if len(found) >= wanted:
                return found[: 2 * wanted]
        return found or list(islice(chain.from_iterable(islice(tables, first, buckets.stop)), wanted))

    # --- expiries

    def _track_expires(self) -> None:
        """Switches to the keydir's table of expiries, which the keydir replaces when all keys are cleared."""
        if self.expires is not self._keydir.expires:
            self.expires = self._keydir.expires
            self.expiry = self.expires.get
            if self._deadlines is not None:
                self._deadlines = Deadlines(self.expires)

    @property
    def deadlines(self) -> ExpiryIndex:
        """The keys that have an expiry, ordered by time."""
        return self.index_expiries()

    def index_expiries(self) -> Deadlines:
        """Builds the index of expiries on the first call; writes update it from then on. A caller that never expires
        keys does not pay for it."""
        if self._deadlines is None:
            self._deadlines = Deadlines(self.expires)
        return self._deadlines

    @property
    def expiring_count(self) -> int:
        """The number of keys that have an expiry."""
        return len(self.expires)

    def any_expiring(self, keys: Iterable[bytes]) -> bool:
        """Whether at least one of `keys` has an expiry."""
        expires = self.expires
        return not expires.keys().isdisjoint(keys) if expires else False

    def expiring(self, keys: Iterable[bytes] | None = None) -> Iterator[bytes]:
        """Yields those of `keys`, or of all keys, that have an expiry."""
        return iter(self.expires) if keys is None else filter(self.expires.__contains__, keys)

    # --- memory

    def index_bytes(self, buckets: range | None = None) -> int:
        """The memory used by the keydir's hash tables, or by those of `buckets`, excluding the keys themselves."""
        return sum(map(getsizeof, self.buckets if buckets is None else self.buckets[buckets.start : buckets.stop]))

    @property
    def expiry_index_bytes(self) -> int:
        """The memory used by the hash table of expiries."""
        return getsizeof(self.expires)

    def key_index_bytes(self, key: bytes) -> int:
        """The memory used by `key`, including its share of its bucket and of the table of expiries."""
        usage = getsizeof(key)
        for table in (self.buckets[self.bucket_of(key)], self.expires):
            if key in table:
                usage += getsizeof(table[key]) + getsizeof(table) // len(table)
        return usage
