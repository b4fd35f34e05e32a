"""Fills a keydir from the hints of the data files.

The records are applied one bucket at a time, which avoids most CPU cache misses. They are collected in *chunks*, which
may span files. A log with more than one chunk is worth the import of numpy (`respkv.storage.bitcask.bulk_loading`).

All work is done in slices, because a call into C holds the GIL, and a snapshot is loaded beside the event loop.
"""

from __future__ import annotations

from array import array
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from itertools import islice, repeat
from operator import or_
from typing import TYPE_CHECKING, Final

from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir
from respkv.storage.bitcask.packed_leaf import select
from respkv.storage.record import CLEAR_FIELD

if TYPE_CHECKING:
    from respkv.storage.bitcask.bulk_loading import BulkLoader

LOAD_SLICE_KEYS: Final = 2000


class Chunk:
    """Consecutive records, in columns.

    Attributes:
        keys: the keys, in slices.
        extents: the locations without the file number.
        fields: each record's `expire_ms`, or `TOMBSTONE_FIELD` or `CLEAR_FIELD`.
        numbers: the file number of each slice.
    """

    def __init__(self) -> None:
        self.keys: list[list[bytes]] = []
        self.extents, self.fields = array("Q"), array("q")
        self.numbers: list[int] = []


class KeydirLoader:
    """Applies records to the empty `keydir`, which must not be used before `finish`.

    `pause` is called after each slice, and may sleep to limit the CPU usage.
    """

    def __init__(self, keydir: Keydir, pause: Callable[[], None]) -> None:
        self._keydir = keydir
        self.pause = pause
        self.clear()

    def clear(self) -> None:
        """Forgets all records so far."""
        self._chunk = Chunk()
        self._bulk: BulkLoader | None = None

    def add(self, number: int, keys: Iterator[bytes], extents: array[int], fields: array[int]) -> None:
        """Adds the records of file `number`, in log order, with the columns of a `Chunk`. `fields` is empty if all are
        0."""
        for start in range(0, len(extents), LOAD_SLICE_KEYS):
            chunk, part = self._chunk, slice(start, start + LOAD_SLICE_KEYS)
            chunk.keys.append(list(islice(keys, LOAD_SLICE_KEYS)))
            chunk.extents += extents[part]
            chunk.fields += fields[part] or array("q", [0]) * len(chunk.keys[-1])
            chunk.numbers.append(number)
            self.pause()
            if len(chunk.extents) >= self._keydir.tunables.keydir_chunk_records:
                self._stage()

    def _stage(self) -> None:
        if self._bulk is None:
            from respkv.storage.bitcask.bulk_loading import BulkLoader

            self._bulk = BulkLoader(self._keydir, self.pause)
        chunk, self._chunk = self._chunk, Chunk()
        self._bulk.stage(chunk.keys, chunk.numbers, chunk.extents, chunk.fields)

    def finish(self) -> None:
        """Applies all records."""
        if self._bulk is None:
            self._apply(self._chunk)
        else:
            self._stage()
            self._bulk.finish()
        self.clear()

    def _apply(self, chunk: Chunk) -> None:
        keydir, keys, locations = self._keydir, list[bytes](), list[int]()
        rows_of = defaultdict[int, list[int]](list)
        for number, part in zip(chunk.numbers, chunk.keys, strict=True):
            start, stop = len(keys), len(keys) + len(part)
            keys += part
            locations += map(or_, chunk.extents[start:stop], repeat(number << NUMBER_SHIFT))
            while start < stop:
                end = stop if CLEAR_FIELD not in chunk.fields[start:stop] else chunk.fields.index(CLEAR_FIELD, start)
                groups = map(rows_of.__getitem__, map(keydir.bucket_of, keys[start:end]))
                deque(map(list.append, groups, range(start, end)), maxlen=0)
                if end < stop:
                    for bucket in list(filter(keydir.group_of(keys[end]).__contains__, rows_of)):
                        del rows_of[bucket]
                start = end + 1
            self.pause()
        for bucket, rows in rows_of.items():
            for at in range(0, len(rows), LOAD_SLICE_KEYS):
                some = rows[at : at + LOAD_SLICE_KEYS]
                keydir.load_bucket(bucket, select(keys, some), select(locations, some), select(chunk.fields, some))
                self.pause()
