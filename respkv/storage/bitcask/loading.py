"""Fills a keydir from the hints of the data files.

The records are applied one bucket at a time, which avoids most CPU cache misses. They are collected in *chunks*, which
may span files. A log with more than one chunk is worth the import of numpy (`respkv.storage.bitcask.bulk_loading`).

All work is done in slices, because a call into C holds the GIL, and a snapshot is loaded beside the event loop.
"""

from __future__ import annotations

from array import array
from collections import defaultdict, deque
from collections.abc import Callable
from itertools import repeat
from operator import or_
from typing import TYPE_CHECKING, Final

from respkv.storage.bitcask.hint_rows import SLICE_ROWS, HintRows
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir
from respkv.storage.bitcask.packed_leaf import select, split_keys
from respkv.storage.record import CLEAR_FIELD

if TYPE_CHECKING:
    from respkv.storage.bitcask.bulk_loading import BulkLoader

_CHUNK_NAMES_BYTES_MAX: Final = 64 << 20


class KeydirLoader:
    """Applies records to the empty `keydir`, which must not be used before `finish`.

    `pause` is called after each slice, and may sleep to limit the CPU usage.
    """

    def __init__(self, keydir: Keydir, pause: Callable[[], None]) -> None:
        self._keydir = keydir
        self._pause = pause
        self.clear()

    def clear(self) -> None:
        """Forgets all records so far."""
        self._chunk: list[HintRows] = []
        self._rows = self._names_bytes = 0  # of the chunk
        self._bulk: BulkLoader | None = None

    def add(self, rows: HintRows) -> None:
        """Adds the next slice of the log."""
        self._chunk.append(rows)
        self._rows += len(rows.lengths)
        self._names_bytes += len(rows.names)
        self._pause()
        if self._rows >= self._keydir.tunables.keydir_chunk_records or self._names_bytes >= _CHUNK_NAMES_BYTES_MAX:
            self._end_chunk()

    def _end_chunk(self) -> None:
        if self._bulk is None:
            from respkv.storage.bitcask.bulk_loading import BulkLoader

            self._bulk = BulkLoader(self._keydir, self._pause)
        if self._chunk:
            self._bulk.add(self._chunk)
        self._chunk, self._rows, self._names_bytes = [], 0, 0

    def finish(self) -> None:
        """Applies all records."""
        if self._bulk is None:
            self._apply_chunk()
        else:
            self._end_chunk()
            self._bulk.finish()
        self.clear()

    def _apply_chunk(self) -> None:
        keydir, keys, locations, fields = self._keydir, list[bytes](), list[int](), array("q")
        rows_of = defaultdict[int, list[int]](list)
        for part in self._chunk:
            start = len(keys)
            keys += split_keys(part.names, part.lengths)
            locations += map(or_, part.extents, repeat(part.number << NUMBER_SHIFT))
            fields += part.fields
            while start < len(keys):
                end = fields.index(CLEAR_FIELD, start) if CLEAR_FIELD in fields[start:] else len(keys)
                groups = map(rows_of.__getitem__, map(keydir.bucket_of, keys[start:end]))
                deque(map(list.append, groups, range(start, end)), maxlen=0)
                if end < len(keys):
                    for bucket in list(filter(keydir.group_of(keys[end]).__contains__, rows_of)):
                        del rows_of[bucket]
                start = end + 1
            self._pause()
        for bucket, rows in rows_of.items():
            for at in range(0, len(rows), SLICE_ROWS):
                some = rows[at : at + SLICE_ROWS]
                keydir.load_bucket(bucket, select(keys, some), select(locations, some), select(fields, some))
                self._pause()
