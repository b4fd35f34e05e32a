"""Lists the keys for index builds. Builds that begin together, as after a start, share one listing.

RocksDB lists keys in the order in which it stores them. Bitcask does not, so while it is cold, its keys are *set aside*
until all are listed, and then returned by location. The kernel can then read ahead. They take less memory than their
documents will in the index.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from heapq import heappop, heappush
from itertools import chain
from typing import Final

from respkv.keyspace.system import buckets_of
from respkv.search.prefixes import PrefixTable
from respkv.storage.engine import Reader, hash_of

_RELEASE_STEP_KEYS: Final = 10_000


class KeyScan:
    """The keys of database 0 that have one of `prefixes`. `listing` must not have begun."""

    def __init__(self, listing: Listing, prefixes: tuple[bytes, ...]) -> None:
        self.listed: deque[bytes] = deque()
        self.set_aside: list[tuple[int, bytes]] = []  # a heap, which needs no long step for sorting
        self._listing = listing
        listing.scans[self] = prefixes

    @property
    def is_done(self) -> bool:
        return self._listing.is_done and not self.listed and not self.set_aside

    @property
    def keys_left(self) -> int:
        """An estimate, because keys are written meanwhile."""
        return self._listing.keys_left + len(self.listed) + len(self.set_aside)

    def advance(self, found: dict[bytes, int], count: int) -> None:
        """Examines about `count` keys, and adds some to `found`, to be read from its end."""
        if not self.listed and self._listing.is_done:
            keys = [heappop(self.set_aside)[1] for _ in range(min(count, len(self.set_aside)))]
            found.update(dict.fromkeys(reversed(keys), 0))
            return
        if not self.listed:
            self._listing.advance(count)
        found.update((self.listed.popleft(), 0) for _ in range(min(count, len(self.listed))))

    def release(self) -> Iterator[None]:
        """Frees the memory in small steps."""
        self._listing.remove(self)
        for keys in (self.listed, self.set_aside):
            while keys:
                for _ in range(min(_RELEASE_STEP_KEYS, len(keys))):
                    keys.pop()
                yield


class Listing:
    """One pass over database 0, which gives each key to the `scans` that have a prefix of it.

    Unlike a generator, it continues after an exception. It may then repeat some keys.
    """

    def __init__(self, engine: Reader) -> None:
        self.scans: dict[KeyScan, tuple[bytes, ...]] = {}
        self.has_begun = self.is_done = self._sets_aside = False
        self._listed = 0
        self._engine = engine
        self._table: PrefixTable[KeyScan] | None = None
        self._parts: Iterator[tuple[int, Collection[bytes]]] | None = None
        self._last: bytes | None = None  # a key of the last part

    @property
    def keys_left(self) -> int:
        return 0 if self.is_done else max(0, self._engine.key_count(buckets_of(0)) - self._listed)

    def remove(self, scan: KeyScan) -> None:
        del self.scans[scan]
        self._table = None
        if not self.scans:
            self._parts = None  # an iterator of RocksDB keeps files from being deleted

    def advance(self, count: int) -> None:
        """Lists about `count` keys."""
        engine, key, until = self._engine, self._last, self._listed + count
        self.has_begun = True
        table = self._table = self._table or PrefixTable(self.scans)
        self._sets_aside |= not engine.reads_when_writing and engine.fetcher.is_cold
        parts, self._parts = self._parts or self._rest(), None
        for _, keys in parts:
            for key in keys:
                for scan in table.covering(key):
                    if self._sets_aside:  # in Bitcask, a version is a location
                        heappush(scan.set_aside, (engine.base_version(key) or 0, key))
                    else:
                        scan.listed.append(key)
            self._last = key
            self._listed += len(keys)
            if self._listed >= until:
                self._parts = parts
                return
        self.is_done = True

    def _rest(self) -> Iterator[tuple[int, Collection[bytes]]]:
        engine, buckets = self._engine, buckets_of(0)
        if self._last is None:
            return engine.scan(buckets)
        bucket = engine.bucket_of(self._last)
        return chain(
            engine.scan(range(bucket, bucket + 1), hash_of(self._last)), engine.scan(range(bucket + 1, buckets.stop))
        )
