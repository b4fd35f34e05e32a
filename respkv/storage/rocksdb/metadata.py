"""The applied index and the key counts, stored so that they match the keys after any crash and load without a scan.

RocksDB may flush after any write batch, so each batch includes a `Summary` of its entry: the index, and the buckets
that gained or lost keys. The counts of all buckets are too large for that. They are written once every `SUMMARIES_MAX`
entries, and the following summaries then overwrite the earlier ones. Opening replays the summaries after the counts.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from respkv.storage.errors import StorageError
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Database, WriteBatch
from respkv.storage.rocksdb.rows import Layout

SUMMARIES_MAX: Final = 4096
_CHANGES_MAX: Final = 200_000  # limits the replay when entries are large


class Summary(msgspec.Struct, array_like=True, gc=False):
    """The state after one entry, and the entry's effect on the key counts."""

    sequence: int  # counts the entries that this store has applied; also the version of their records
    index: int
    term: int
    clock_ms: int
    next_id: int  # the counter for value ids
    data_bytes: list[int]  # the size of the live records, by section
    cleared: list[int] = []  # sections
    added: list[int] = []  # one bucket per key, like the following fields
    removed: list[int] = []
    expiry_added: list[int] = []
    expiry_removed: list[int] = []


class _StoredCounts(msgspec.Struct, array_like=True):
    sequence: int
    edges: list[int]
    keys: list[int]
    expiring: list[int]


class Counts:
    """A number of keys per bucket, per section and in total."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self.reset([0] * layout.bucket_count)

    def reset(self, by_bucket: list[int]) -> None:
        self.by_bucket = by_bucket
        self.by_section = [sum(by_bucket[section.start : section.stop]) for section in self._layout.sections]
        self.total = sum(self.by_section)

    def add(self, buckets: list[int], step: int) -> None:
        by_bucket, by_section, section_of = self.by_bucket, self.by_section, self._layout.section_of
        for bucket in buckets:
            by_bucket[bucket] += step
            by_section[section_of[bucket]] += step
        self.total += step * len(buckets)

    def clear(self, sections: Iterable[int]) -> None:
        for number in sections:
            buckets = self._layout.sections[number]
            self.by_bucket[buckets.start : buckets.stop] = [0] * len(buckets)
            self.total -= self.by_section[number]
            self.by_section[number] = 0

    def within(self, buckets: range) -> int:
        count = 0
        for number in self._layout.sections_of(buckets):
            section = self._layout.sections[number]
            start, stop = max(section.start, buckets.start), min(section.stop, buckets.stop)
            count += self.by_section[number] if stop - start == len(section) else sum(self.by_bucket[start:stop])
        return count


class Metadata:
    """The summary of the `last` applied entry, and the counts of all `keys` and of the `expiring` ones.

    Loads them from `database`. Raises `Damaged`, or `StorageError` if the data was written with another layout.
    """

    def __init__(self, database: Database, layout: Layout) -> None:
        self.keys, self.expiring = Counts(layout), Counts(layout)
        self.last = Summary(0, 0, 0, 0, 1, [0] * len(layout.sections))
        self._edges = layout.edges
        self._position = self._changes = 0  # since the counts were stored
        stored = database.get(rows.COUNTS)
        if stored is None:
            return
        counts = msgspec.msgpack.decode(stored, type=_StoredCounts)
        if counts.edges != layout.edges:
            raise StorageError(f"{database.path} was written with other buckets or groups; open it with the same ones")
        self.keys.reset(counts.keys)
        self.expiring.reset(counts.expiring)
        for summary in _summaries_after(database, counts.sequence):
            self.advance(summary)

    def write(self, batch: WriteBatch, summary: Summary) -> None:
        """Adds the rows for the next entry to its `batch`. Call `advance` once that is written."""
        if not self._position:
            counts = _StoredCounts(self.last.sequence, self._edges, self.keys.by_bucket, self.expiring.by_bucket)
            batch.put(rows.COUNTS, rows.encode(counts))
        batch.put(rows.SUMMARIES + self._position.to_bytes(2), rows.encode(summary))

    def advance(self, summary: Summary) -> None:
        self.last = summary
        if summary.cleared:
            self.keys.clear(summary.cleared)
            self.expiring.clear(summary.cleared)
        for counts, buckets, step in (
            (self.keys, summary.added, 1),
            (self.keys, summary.removed, -1),
            (self.expiring, summary.expiry_added, 1),
            (self.expiring, summary.expiry_removed, -1),
        ):
            if buckets:
                counts.add(buckets, step)
                self._changes += len(buckets)
        self._position += 1
        if self._position == SUMMARIES_MAX or self._changes >= _CHANGES_MAX:
            self._position = self._changes = 0


def stored_index(database: Database) -> int:
    """The index of the last entry in `database`, or 0 if there is none. Raises `Damaged`."""
    stored = database.get(rows.COUNTS)
    if stored is None:
        return 0
    return _summaries_after(database, msgspec.msgpack.decode(stored, type=_StoredCounts).sequence)[-1].index


def _summaries_after(database: Database, sequence: int) -> list[Summary]:
    found: list[Summary] = []
    decode = msgspec.msgpack.Decoder(Summary).decode
    with database.cursor(rows.SUMMARIES + rows.END) as cursor:
        for _, value in cursor.rows(rows.SUMMARIES):
            summary = decode(value)
            if summary.sequence != sequence + len(found) + 1:
                break
            found.append(summary)
    if not found:
        raise database.corruption("the summary of the last entry is missing")
    return found
