"""Lists and samples keys by bucket, and finds the keys that are due to expire."""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable, Iterator
from itertools import accumulate, compress, groupby, islice
from operator import ne
from typing import Final

from respkv.storage.engine import SCAN_KEYS_MAX
from respkv.storage.errors import Damaged
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.metadata import Counts, Metadata
from respkv.storage.rocksdb.rows import DEADLINE_KEY_AT, KEY_AT, Layout

_READ_MIN: Final = 64
_READ_MAX: Final = 1024  # rows; reading them takes about a millisecond
_COLD_READ_MAX: Final = 256  # heads include short values, so this is at most 1 MiB
_READ_BUCKETS_MAX: Final = 32
_SAMPLE_WINDOW: Final = 64
_ESTIMATE_SAMPLES: Final = 100
_COLD_ESTIMATE_SAMPLES: Final = 32
_RANGE_FLOORS_MAX: Final = 32
_HASHES: Final = 1 << 64


class KeyTable:
    """The keys in `table`, which is `HEADS` or `EXPIRING`, ordered by bucket and hash. `counts` counts them.

    No cursor stays open across a yield, because a suspended caller would keep the database and its files alive.
    """

    def __init__(self, database: Database, metadata: Metadata, table: bytes, counts: Counts) -> None:
        self._database = database
        self._metadata = metadata
        self._table = table
        self._counts = counts
        self._ends: tuple[int, range, list[int]] = (-1, range(0), [])  # sequence, buckets and their cumulative counts

    def scan(self, buckets: range, first_hash: int = 0) -> Iterator[tuple[int, list[bytes]]]:
        """Implements `Reader.scan`.

        RocksDB steps over tombstones one by one, with the GIL held. Each read is therefore limited to a few buckets,
        and buckets that are empty, as after a slot migration or a mass deletion, are skipped by their counts.
        """
        if not self._counts.within(buckets):
            return
        has_keys = self._counts.by_bucket.__getitem__
        while (first := next(filter(has_keys, buckets), None)) is not None:
            last = next(filter(has_keys, reversed(range(first, buckets.stop)[:_READ_BUCKETS_MAX])))
            yield from self._read(rows.position(self._table, first, first_hash), rows.position(self._table, last + 1))
            buckets, first_hash = range(last + 1, buckets.stop), 0

    def _read(self, start: bytes, stop: bytes) -> Iterator[tuple[int, list[bytes]]]:
        """Yields the keys with row keys from `start` up to, but excluding, `stop`, grouped by bucket."""
        limit, is_complete = _READ_MIN, False
        while not is_complete:
            read_at, found = self._metadata.last, self._database.keys(start, stop, limit)
            parts = [(bucket, list(part)) for bucket, part in groupby(found, rows.bucket_in)]
            limit_max = _COLD_READ_MAX if self._database.fetcher.is_cold else _READ_MAX
            is_complete, limit = len(found) < limit, min(2 * limit, limit_max)
            if not is_complete and len(parts) > 1:
                parts.pop()  # the next read may return this bucket whole
            for bucket, part in parts:
                if self._metadata.last is not read_at:  # a write has outdated the remaining parts
                    limit, is_complete = _READ_MIN, False
                    break
                start = part[-1] + b"\0"
                yield bucket, [row_key[KEY_AT:] for row_key in part]

    def keys(self, buckets: range) -> Iterator[bytes]:
        for _, keys in self.scan(buckets):
            yield from keys

    def without(self, subset: KeyTable, buckets: range, rng: random.Random) -> Iterator[list[bytes]]:
        """Yields the keys that `subset` lacks, from a random bucket on. It skips the buckets with equal counts."""
        span = slice(buckets.start, buckets.stop)
        differing = list(compress(buckets, map(ne, self._counts.by_bucket[span], subset._counts.by_bucket[span])))
        first = rng.randrange(len(differing) or 1)
        for bucket in differing[first:] + differing[:first]:
            one = range(bucket, bucket + 1)
            excluded = subset.keys(one)  # in the same order
            following = next(excluded, None)
            for _, keys in self.scan(one):
                found = []
                for key in keys:
                    if key == following:
                        following = next(excluded, None)
                    else:
                        found.append(key)
                yield found

    def key_at(self, buckets: range, position: int) -> bytes:
        """Implements `Reader.key_at`. In a large bucket it estimates where the position lies from the uniform
        distribution of hashes, instead of counting keys."""
        bucket, offset = self._locate(buckets, position)
        size = self._counts.by_bucket[bucket]
        skipped = offset if size <= SCAN_KEYS_MAX else offset % _READ_MAX
        return self._key_after(bucket, (offset - skipped) * _HASHES // size, skipped)

    def sample(self, buckets: range, sample_size: int, rng: random.Random) -> list[bytes]:
        """Implements `Reader.sample`.

        The first key after a random hash would favor keys that follow a large gap. Skipping a random number of keys
        averages that bias over `_SAMPLE_WINDOW` gaps.
        """
        count = self._counts.within(buckets)
        if count <= 2 * sample_size:
            keys = list(self.keys(buckets))
            return rng.sample(keys, min(sample_size, len(keys)))
        found: dict[bytes, None] = {}
        while len(found) < sample_size:
            bucket, offset = self._locate(buckets, rng.randrange(count))
            if self._counts.by_bucket[bucket] <= _SAMPLE_WINDOW:
                found[self._key_after(bucket, 0, offset)] = None
            else:
                found[self._key_after(bucket, rng.randrange(_HASHES), rng.randrange(_SAMPLE_WINDOW))] = None
        return list(found)

    def _locate(self, buckets: range, position: int) -> tuple[int, int]:
        """The bucket that holds the key at `position` of `buckets`, and the key's position in that bucket."""
        sequence = self._metadata.last.sequence
        if self._ends[:2] != (sequence, buckets):
            self._ends = sequence, buckets, list(accumulate(self._counts.by_bucket[buckets.start : buckets.stop]))
        ends = self._ends[2]
        number = bisect_right(ends, position)
        return buckets[number], position - (ends[number - 1] if number else 0)

    def _key_after(self, bucket: int, first_hash: int, skipped: int) -> bytes:
        """The key that is `skipped` keys after `first_hash`, wrapping around at the end of the bucket."""
        with self._database.cursor(rows.position(self._table, bucket + 1), fill_cache=True) as cursor:
            found = cursor.keys(rows.position(self._table, bucket, first_hash), skipped + 1)
            if len(found) <= skipped and first_hash:
                found += cursor.keys(rows.position(self._table, bucket), skipped + 1 - len(found))
        if len(found) <= skipped:
            raise self._database.corruption(f"bucket {bucket} has fewer keys than were counted")
        return found[skipped][KEY_AT:]


class Deadlines:
    """Implements `respkv.storage.engine.ExpiryIndex`. `expiry` looks up the expiry of a key.

    Removed keys leave tombstones at the start of the index until they are compacted. Each section therefore has a
    *floor*, a row key below which it has no rows, and searches start there.

    The expired keys of slots that are being migrated stay in the index, and searches for the other slots would read
    them again and again. A range of buckets whose search has skipped many rows therefore gets a floor of its own.

    A section in which many keys were due has a *tally*: a row key and the number of rows below it. Writes keep it
    exact, so that a count reads only the rows that have become due since the last one.
    """

    def __init__(
        self, database: Database, layout: Layout, metadata: Metadata, expiry: Callable[[bytes], int | None]
    ) -> None:
        self.table = KeyTable(database, metadata, rows.EXPIRING, metadata.expiring)
        self._database = database
        self._layout = layout
        self._counts = metadata.expiring
        self._expiry = expiry
        self._floors = [rows.deadline_row(section) for section in range(len(layout.sections))]
        self._range_floors: dict[tuple[int, range], bytes] = {}  # by section and buckets
        self._tallies: dict[int, tuple[bytes, int]] = {}  # by section
        self._first_section = 0

    def changed(self, cleared: list[int], added: list[bytes], removed: list[bytes]) -> None:
        """Takes note of an entry that has cleared sections, and then added and removed rows of the index."""
        for section in cleared:
            self._tallies.pop(section, None)
        for section, (end, count) in self._tallies.items():
            start = rows.deadline_row(section)
            change = sum(start <= row < end for row in added) - sum(start <= row < end for row in removed)
            self._tallies[section] = end, count + change
        if added:
            self._lower_floors(added)

    def _lower_floors(self, row_keys: list[bytes]) -> None:
        floors = self._floors
        for row_key in row_keys:
            floors[row_key[1]] = min(row_key, floors[row_key[1]])
        for (section, buckets), floor in self._range_floors.items():
            for row_key in filter(floor.__gt__, row_keys):
                if row_key[1] == section and rows.bucket_in_deadline(row_key) in buckets:
                    self._range_floors[section, buckets] = min(row_key, self._range_floors[section, buckets])

    def raise_floors(self, now_ms: int) -> None:
        """Skips the tombstones up to `now_ms`, so that they do not accumulate on a replica that never calls `due`."""
        for section in range(len(self._floors)):
            if not self._first_due(section, now_ms, 1):
                self._tallies.pop(section, None)
        self._range_floors = {key: floor for key, floor in self._range_floors.items() if floor > self._floors[key[0]]}

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        found: list[bytes] = []
        count = len(self._floors)
        self._first_section += 1  # so that a busy section does not starve the others
        for section in range(self._first_section, self._first_section + count):
            if len(found) < limit:
                found += self._first_due(section % count, now_ms, limit - len(found))
        return [row_key[DEADLINE_KEY_AT:] for row_key in found]

    def due_in(self, buckets: range, now_ms: int) -> Iterator[list[bytes]]:
        for section in self._layout.sections_of(buckets):
            if not self._first_due(section, now_ms, 1):
                continue
            start = max(self._floors[section], self._range_floors.get((section, buckets), b""))
            stop, has_matched = rows.deadline_row(section, now_ms + 1), False
            while start < stop:
                found = self._database.keys(start, stop, _READ_MAX)
                keys = [row_key[DEADLINE_KEY_AT:] for row_key in found if rows.bucket_in_deadline(row_key) in buckets]
                start = found[-1] + b"\0" if len(found) == _READ_MAX else stop
                has_matched = has_matched or bool(keys)
                if not has_matched and len(found) == _READ_MAX:
                    if len(self._range_floors) >= _RANGE_FLOORS_MAX:
                        self._range_floors.clear()
                    self._range_floors[section, buckets] = start
                yield keys

    def count_due(self, buckets: range, now_ms: int, check: Callable[[], None]) -> int:
        if buckets in self._layout.sections:
            return self._count_section(self._layout.section_of[buckets.start], now_ms, check)
        count = 0
        for keys in self.due_in(buckets, now_ms):
            count += len(keys)
            check()
        return count

    def _count_section(self, section: int, now_ms: int, check: Callable[[], None]) -> int:
        """Counts the due rows and the later ones in turns. Their sum is known, so the fewer decide the cost."""
        if (count := len(self._first_due(section, now_ms, _READ_MAX))) < _READ_MAX:
            return count
        stop = rows.deadline_row(section, now_ms + 1)
        start, count = max(self._tallies.get(section, (b"", 0)), (self._floors[section], 0))
        for found in self._rows(stop, start):  # the last count was for a later time
            count -= len(found)
            check()
        later, rest = self._rows(stop, rows.deadline_row(section + 1)), self._counts.by_section[section]
        for found in self._rows(start, stop):
            count += len(found)
            if len(found) < _READ_MAX:
                break
            rest -= (step := len(next(later)))
            if step < _READ_MAX:
                count = rest
                break
            check()
        self._tallies[section] = stop, count
        return count

    def later_in(self, buckets: range, now_ms: int) -> Iterator[list[bytes]]:
        """Yields the keys of the group `buckets` that expire after `now_ms`, earliest first."""
        for section in self._layout.sections_of(buckets):
            for found in self._rows(rows.deadline_row(section, now_ms + 1), rows.deadline_row(section + 1)):
                yield [row_key[DEADLINE_KEY_AT:] for row_key in found]

    def _rows(self, start: bytes, stop: bytes) -> Iterator[list[bytes]]:
        """Yields the row keys of a half-open range. Only the last list has fewer than `_READ_MAX`."""
        while start < stop:
            found = self._database.keys(start, stop, _READ_MAX)
            start = found[-1] + b"\0" if len(found) == _READ_MAX else stop
            yield found

    def estimate_due(self, buckets: range, now_ms: int) -> int:
        try:
            return self._estimate_due(buckets, now_ms)
        except Damaged:
            return 0

    def _estimate_due(self, buckets: range, now_ms: int) -> int:
        counted = 0
        for section in self._layout.sections_of(buckets):
            found = self._first_due(section, now_ms, _READ_MAX)
            counted += sum(rows.bucket_in_deadline(row_key) in buckets for row_key in found)
            if len(found) == _READ_MAX:
                sample = self._estimate_sample(buckets, random.Random(now_ms))
                due = sum((self._expiry(key) or 0) <= now_ms for key in sample)
                return max(counted, self._counts.within(buckets) * due // max(1, len(sample)))
        return counted

    def _estimate_sample(self, buckets: range, rng: random.Random) -> list[bytes]:
        """Each random key costs a seek, so a cold engine takes adjacent keys, which are in hash order."""
        for key in self.table.sample(buckets, 1, rng):
            self._expiry(key)  # finds out whether the engine is cold
        if self._database.fetcher.is_cold:
            return list(islice(self.table.keys(buckets), _COLD_ESTIMATE_SAMPLES))
        return self.table.sample(buckets, _ESTIMATE_SAMPLES, rng)

    def sample(self, sample_size: int, rng: random.Random) -> list[bytes]:
        return self.table.sample(range(self._layout.bucket_count), sample_size, rng)

    def _first_due(self, section: int, now_ms: int, limit: int) -> list[bytes]:
        """The first `limit` row keys of `section` that are due. Raises its floor."""
        stop = rows.deadline_row(section, now_ms + 1)
        if self._floors[section] >= stop:
            return []
        found = self._database.keys(self._floors[section], stop, limit) if self._counts.by_section[section] else []
        self._floors[section] = found[0] if found else stop
        return found
