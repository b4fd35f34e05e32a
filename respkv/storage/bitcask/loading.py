"""Fills a keydir from the hints of the data files.

The records are applied one bucket at a time, which avoids most CPU cache misses. They are collected in *chunks*, which
may span files. A log with more than one chunk is loaded with numpy (`respkv.storage.bitcask.bulk_loading`), if that
works on this machine.

All work is done in slices, because a call into C holds the GIL, and a snapshot is loaded beside the event loop.
"""

from __future__ import annotations

from array import array
from collections import defaultdict, deque
from collections.abc import Callable
from functools import cache
from itertools import repeat
from operator import or_
from typing import TYPE_CHECKING, Final

import structlog

from respkv.storage.bitcask.hint_rows import SLICE_ROWS, HintRows
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir
from respkv.storage.bitcask.packed_leaf import select, split_keys
from respkv.storage.record import CLEAR_FIELD
from respkv.system.imports import IMPORT_LOCK, trial_import

if TYPE_CHECKING:
    from respkv.storage.bitcask.bulk_loading import BulkLoader

log = structlog.get_logger(__name__)

_CHUNK_NAMES_BYTES_MAX: Final = 64 << 20


@cache
def _import_bulk_loader() -> type[BulkLoader] | None:
    """Returns None unless numpy is known to work: a node that has run without it must also restart without it."""
    with IMPORT_LOCK:
        if failed := trial_import(["numpy"]):
            reason = failed.cause
        else:
            try:
                from respkv.storage.bitcask.bulk_loading import BulkLoader
            except Exception as error:  # noqa: BLE001 - a library can raise anything
                reason = repr(error)
            else:
                return BulkLoader
    log.warning("numpy_not_usable", reason=reason)
    return None


class KeydirLoader:
    """Applies records to the empty `keydir`, which must not be used before `finish`.

    `pause` is called after each slice, and may sleep to limit the CPU usage.
    """

    def __init__(self, keydir: Keydir, pause: Callable[[], None]) -> None:
        self._keydir = keydir
        self._pause = pause
        self._chunk: list[HintRows] = []
        self._rows = self._names_bytes = 0  # of the chunk
        self._bulk: BulkLoader | None = None
        self._has_applied = False  # whether the keydir may have keys

    def clear(self) -> None:
        """Forgets all records so far."""
        self._chunk, self._rows, self._names_bytes, self._bulk = [], 0, 0, None
        self._clear_applied()

    def _clear_applied(self, key: bytes = b"") -> None:
        """Does `Keydir.clear` for the earlier chunks, and frees their memory."""
        if self._has_applied:
            self._keydir.clear(key)
            while self._keydir.discard():
                self._pause()

    def add(self, rows: HintRows) -> None:
        """Adds the next slice of the log."""
        self._chunk.append(rows)
        self._rows += len(rows.lengths)
        self._names_bytes += len(rows.names)
        self._pause()
        if self._rows >= self._keydir.tunables.keydir_chunk_records or self._names_bytes >= _CHUNK_NAMES_BYTES_MAX:
            if self._bulk is None and not self._has_applied and (bulk_loader := _import_bulk_loader()):
                self._bulk = bulk_loader(self._keydir, self._pause)
            self._end_chunk()

    def _end_chunk(self) -> None:
        if not self._chunk:
            return
        if self._bulk is None:
            self._apply_chunk()
            self._has_applied = True
            for _ in self._keydir.pack():
                self._pause()
        else:
            self._bulk.add(self._chunk)
        self._chunk, self._rows, self._names_bytes = [], 0, 0

    def finish(self) -> None:
        """Applies all records."""
        self._end_chunk()
        if self._bulk is not None:
            self._bulk.finish()

    def _apply_chunk(self) -> None:
        keydir, keys, locations, fields = self._keydir, list[bytes](), list[int](), array("q")
        rows_of, cleared = defaultdict[int, list[int]](list), set[range]()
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
                    group = keydir.group_of(keys[end])
                    for bucket in list(filter(group.__contains__, rows_of)):
                        del rows_of[bucket]
                    if group not in cleared:  # a log may have many clears, and each would visit all its buckets
                        cleared.add(group)
                        self._clear_applied(keys[end])
                start = end + 1
            self._pause()
        for bucket, rows in rows_of.items():
            for at in range(0, len(rows), SLICE_ROWS):
                some = rows[at : at + SLICE_ROWS]
                keydir.load_bucket(bucket, select(keys, some), select(locations, some), select(fields, some))
                self._pause()
