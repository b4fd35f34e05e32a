"""The queries that a Bitcask answers from memory alone: presence, expiries, versions, counts, scans and samples.

They are part of the interface `respkv.storage.engine.Reader`, and use the keydir. A record's location serves as its
record version.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import accumulate, chain, compress, islice
from operator import gt
from pathlib import Path
from sys import getsizeof
from typing import Final, TypeVar

from respkv.constants.tunables import Tunables
from respkv.fileio.disk import Disk
from respkv.storage.bitcask.bulk_reader import BulkReader
from respkv.storage.bitcask.chain import CHAIN_MIN, base_of, links, newest, oldest
from respkv.storage.bitcask.frozen import FrozenView
from respkv.storage.bitcask.keydir import Keydir, offset_of
from respkv.storage.bitcask.packed import LeafExpiries
from respkv.storage.bitcask.reading import BitcaskReader
from respkv.storage.bitcask.table import Positions, walk
from respkv.storage.columns import SIZE_MASK
from respkv.storage.engine import SCAN_KEYS_MAX, StoredRecord
from respkv.storage.errors import OnDamage
from respkv.storage.fetching import Pool

_NO_EXPIRIES: Final[dict[bytes, int]] = {}
_COUNTED_BUCKETS: Final = 512
_PREFETCHED_KEYS: Final = 64
_T = TypeVar("_T")


def _rotated(items: Sequence[_T], rng: random.Random) -> list[_T]:
    first = rng.randrange(len(items) or 1)
    return [*items[first:], *items[:first]]


class KeydirQueries(BitcaskReader):
    """Adds keydir queries to `BitcaskReader`, the read path."""

    applied: int

    def __init__(
        self, path: Path, keydir: Keydir, disk: Disk, cache_bytes: int, tunables: Tunables, on_damage: OnDamage
    ) -> None:
        super().__init__(path, keydir, disk, cache_bytes, tunables, on_damage)
        self._pool: Pool | None = None
        self.deadlines = keydir.deadlines
        self.expiring_count = 0
        """The number of keys that have an expiry."""
        self.expiry: Callable[[bytes], int | None] = _NO_EXPIRIES.get
        """Maps a key to its expiry. Most commands call it, so it computes no bucket while no key has an expiry."""
        tables, bucket_of = self._expiries, self.bucket_of
        self._look_up_expiry: Callable[[bytes], int | None] = lambda key: tables[bucket_of(key)].get(key)
        self._positions: tuple[int, range, Positions] | None = None

    # --- one key

    def has(self, key: bytes, bucket: int) -> bool:
        """Whether `key`, which belongs to `bucket`, is stored, expired or not."""
        return key in self.buckets[bucket]

    def is_live(self, key: bytes, now_ms: int) -> bool:
        """Whether `key` is stored and has not expired at `now_ms`."""
        bucket = self.bucket_of(key)
        return key in self.buckets[bucket] and not 0 < self._expiries[bucket].get(key, 0) <= now_ms

    def stored_expiry(self, key: bytes) -> int | None:
        """The expiry of `key`, even if it has passed; 0 if it has none, and None if it is absent."""
        bucket = self.bucket_of(key)
        return self._expiries[bucket].get(key, 0) if key in self.buckets[bucket] else None

    def record_version(self, key: bytes) -> int | None:
        """The location of the newest record of `key`; None if it is absent."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return entry if entry is None or entry < CHAIN_MIN else newest(entry)

    def live_version(self, key: bytes, now_ms: int) -> int | None:
        """Like `record_version`, but also None if `key` has expired at `now_ms`."""
        bucket = self.bucket_of(key)
        entry = self.buckets[bucket].get(key)
        if entry is None or 0 < self._expiries[bucket].get(key, 0) <= now_ms:
            return None
        return entry if entry < CHAIN_MIN else newest(entry)

    def value_version(self, key: bytes) -> int | None:
        """The location of the base of `key` if only its expiry has changed since, otherwise its whole chain."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return entry if entry is None or entry < CHAIN_MIN else base_of(entry)

    def base_version(self, key: bytes) -> int | None:
        """The location of the base of `key`; None if it is absent."""
        entry = self.buckets[self.bucket_of(key)].get(key)
        return None if entry is None else oldest(entry)

    def in_disk_order(self, buckets: range) -> Iterator[bytes]:
        """Yields the keys of `buckets` by the locations of their base records, and prefetches their deltas."""

        def entry_of(key: bytes) -> int:
            return self.buckets[self.bucket_of(key)].get(key, 0)

        keys = [key for _, part in self.scan(buckets) for key in part]
        keys.sort(key=lambda key: oldest(entry_of(key)))
        for start in range(0, len(keys), _PREFETCHED_KEYS):
            window = keys[start : start + _PREFETCHED_KEYS]
            for entry in filter(CHAIN_MIN.__le__, map(entry_of, window)):
                for location in links(entry)[:-1]:
                    file = self._file_of(location)
                    self.disk.prefetch(file.fd, offset_of(location), file.sizes.bound(location))
            yield from window

    # --- counting, listing and sampling

    @property
    def bucket_count(self) -> int:
        return len(self.buckets)

    def __len__(self) -> int:
        return self.key_count()

    def key_count(self, buckets: range | None = None) -> int:
        """The number of keys in `buckets`, or in all buckets that are not hidden."""
        count = self._keydir.key_counts.over
        return count(range(len(self.buckets))) - count(self.hidden) if buckets is None else count(buckets)

    def bucket_size(self, bucket: int) -> int:
        return len(self.buckets[bucket])

    def estimate_bytes(self, buckets: Sequence[int]) -> Iterator[int]:
        """Yields the size of the records of each leaf of `buckets`, or slightly more."""
        for bucket in filter(self.buckets.__getitem__, buckets):
            table = self.buckets[bucket]
            for leaf in walk(table):
                if self.buckets[bucket] is not table:  # it was cleared, so its files may be gone
                    break
                sizes = [entry & SIZE_MASK for entry in leaf.values()]
                if SIZE_MASK in sizes:
                    sizes = [self._file_of(at).sizes.bound(at) for entry in leaf.values() for at in links(entry)]
                yield sum(sizes)

    def scan(self, buckets: range, first_hash: int = 0, joined_max: int = 0) -> Iterator[tuple[int, Collection[bytes]]]:
        """Yields (bucket, keys) for each non-empty bucket. A large bucket is yielded in ascending ranges of key hashes,
        starting with the range that contains `first_hash`. A dict is not copied."""
        tables = self.buckets
        for part in self._keydir.key_counts.occupied(buckets, min(joined_max, SCAN_KEYS_MAX // 4)):
            start = part.start
            if joined_max:
                start = part.stop
                joined = list(filter(None, tables[part.start : part.stop]))
                size, size_max = sum(map(len, joined)), min(joined_max, SCAN_KEYS_MAX)
                joined_max -= size
                if size > size_max:  # join those that fit, and no others
                    fitting = bisect_right(list(accumulate(map(len, joined))), size_max)
                    start, joined_max = self.bucket_of(next(iter(joined[fitting]))), 0
                    del joined[fitting:]
                if joined:
                    yield start - 1, list(chain.from_iterable(joined))
            for number in filter(tables.__getitem__, range(start, part.stop)):
                table = tables[number]
                if isinstance(table, dict):
                    yield number, table
                else:
                    yield from ((number, list(leaf)) for leaf in walk(table, first_hash) if leaf)

    def freeze(self, buckets: range) -> FrozenView:
        """A point-in-time view of `buckets`. It holds up to 8 bytes per key and a descriptor per data file."""
        files = filter(None, self.numbered)
        return FrozenView(
            self._keydir.freeze(buckets),
            files,
            self._read,
            self._corruption_at,
            self.on_damage,
            fetcher=self.fetcher,
            pool=self._pool,
            is_whole=len(buckets) == self.bucket_count,
        )

    def bulk_reader(self) -> BulkReader:
        """A reader of many keys in file order. It holds about 8 bytes per key and a descriptor per data file."""
        return BulkReader(self, partial(self._read_cached, BulkReader), self._pool)

    def export(self) -> Iterator[StoredRecord]:
        """Yields the live records of all keys: each base, followed by its deltas."""
        with closing(self.freeze(range(self.bucket_count))) as view:
            yield from view.records()

    def live_keys(
        self, buckets: range, now_ms: int, rng: random.Random, check: Callable[[], None]
    ) -> Iterator[list[bytes]]:
        """Yields the unexpired keys of each leaf of `buckets`, from a random one on."""
        for start in _rotated(buckets[::_COUNTED_BUCKETS], rng):
            check()
            some = range(start, min(start + _COUNTED_BUCKETS, buckets.stop))
            due = self.deadlines.count_due_by_bucket(some, now_ms, check)
            sizes = map(len, self.buckets[start : some.stop])
            for bucket in _rotated(list(compress(some, map(gt, sizes, due))), rng):
                for leaf in _rotated(list(walk(self.buckets[bucket])), rng):
                    if isinstance(leaf, dict):
                        yield [key for key in leaf if not 0 < self._expiries[bucket].get(key, 0) <= now_ms]
                    elif leaf.expiring < len(leaf) or max(leaf.expiries, default=0) > now_ms:
                        expired = LeafExpiries(leaf).before(now_ms + 1)
                        yield [key for key in leaf if key not in expired]
                    check()

    def key_at(self, buckets: range, position: int) -> bytes:
        """The key at `position` in the concatenation of `buckets`."""
        part, position = self._keydir.key_counts.locate(buckets.start, position)
        for table in self.buckets[part.start : part.stop]:
            if position < (size := len(table)):
                break
            position -= size
        return next(islice(table, position, None)) if isinstance(table, dict) else Positions([table]).key_at(position)

    def sample(self, buckets: range, sample_size: int, rng: random.Random) -> list[bytes]:
        """`sample_size` random keys of `buckets`, or all of them if there are fewer."""
        if self._positions is None or self._positions[:2] != (self.applied, buckets):
            self._positions = (self.applied, buckets, Positions(self.buckets[buckets.start : buckets.stop]))
        return self._positions[2].sample(sample_size, rng)

    # --- expiries

    def _track_expiries(self) -> None:
        """After the keydir has changed, updates the count of keys with an expiry and rebinds `expiry`, the function
        that looks up a key's expiry, to a cheaper one while that count is 0."""
        self.expiring_count = self.deadlines.count
        self.expiry = self._look_up_expiry if self.expiring_count else _NO_EXPIRIES.get

    @property
    def expires(self) -> Mapping[bytes, int]:
        """A read-only view of the expiry times in Unix milliseconds, by key. It reflects later writes."""
        return _Expiries(self)

    def expiring_count_in(self, buckets: range) -> int:
        """The number of keys in `buckets` that have an expiry."""
        return self._keydir.expiry_counts.over(buckets) if self.expiring_count else 0

    def expiring(self, buckets: range) -> Iterator[bytes]:
        """Yields the keys of `buckets` that have an expiry."""
        parts = self._keydir.expiry_counts.occupied(buckets)
        return chain.from_iterable(table for part in parts for table in self._expiries[part.start : part.stop])

    # --- memory

    def index_bytes(self, buckets: range | None = None) -> int:
        """The memory used by the keydir's non-empty tables, or by those of `buckets`, excluding the keys themselves."""
        return self._keydir.table_bytes.over(range(len(self.buckets)) if buckets is None else buckets)

    @property
    def expiry_index_bytes(self) -> int:
        """The memory used by the hash tables of expiries."""
        return self._keydir.expiry_bytes.over(range(len(self.buckets)))

    def key_index_bytes(self, key: bytes) -> int:
        """The memory used by `key`, including its share of its bucket and of the table of expiries."""
        bucket = self.bucket_of(key)
        has_objects = isinstance(self.buckets[bucket], dict)
        usage = getsizeof(key) if has_objects else len(key)
        for table in (self.buckets[bucket], self._expiries[bucket]):
            if key in table:
                usage += has_objects * getsizeof(table[key]) + getsizeof(table) // len(table)
        return usage


class _Expiries(Mapping[bytes, int]):
    """Presents the expiry tables of all buckets as one mapping."""

    def __init__(self, cask: KeydirQueries) -> None:
        self._cask = cask

    def __getitem__(self, key: bytes) -> int:
        at_ms = self._cask.expiry(key)
        if at_ms is None:
            raise KeyError(key)
        return at_ms

    def __iter__(self) -> Iterator[bytes]:
        return self._cask.expiring(range(len(self._cask.buckets)))

    def __len__(self) -> int:
        return self._cask.expiring_count
