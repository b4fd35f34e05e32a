"""Markers: records that stand for the value of an unreadable key, so that the key can be copied with intact files.

Reading a marker raises `Damaged`, as reading the corrupt record did. The key keeps its expiry, and stays unreadable
until a base record or a deletion replaces it.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from respkv.storage.batch import Batch
from respkv.storage.engine import Engine, Reader, StoredRecord
from respkv.storage.errors import Damaged
from respkv.storage.record import MARKER, MARKER_VALUE, OVERHEAD_BYTES, Columns, Record


def marker(key: bytes, expire_ms: int) -> StoredRecord:
    return StoredRecord(key, MARKER, expire_ms, len(MARKER_VALUE), (MARKER_VALUE,))


def marker_error(directory: Path, key: bytes) -> Damaged:
    """The error for reading the marker of `key` in the data directory `directory`."""
    return Damaged(directory, 0, "the key is lost", key)


def is_marker_error(engine: Reader, error: Damaged) -> bool:
    return error.key is not None and error.file == engine.path


def report_markers(engine: Reader, columns: Columns) -> None:
    """Passes the markers among the records `columns`, which were just appended, to the engine's `on_damage`."""
    for key, size in zip(columns.keys, columns.sizes, strict=True):
        if size == OVERHEAD_BYTES + len(key) + len(MARKER_VALUE):
            is_readable(engine, key)


def mark(engine: Engine, keys: Iterable[bytes]) -> None:
    """Replaces the records of `keys`, which must be stored, with markers. The applied index stays as it is."""
    batch = Batch(engine)
    for key in keys:
        batch.put(key, MARKER_VALUE, MARKER, engine.stored_expiry(key) or 0)
    engine.is_loading = True
    try:
        engine.append(engine.applied, engine.applied_term, engine.clock_ms, batch.columns())
    finally:
        engine.is_loading = False


def records_of(engine: Reader, key: bytes) -> list[Record]:
    """Reads records from disk that reproduce `key` when they are appended; none if it is absent. Raises `Damaged`."""
    if records := engine.versions(key, engine.bucket_of(key)):
        return records
    string = engine.get(key)
    return [] if string is None else [string]


def is_readable(engine: Reader, key: bytes) -> bool:
    """Returns whether `key` is absent or intact on disk."""
    try:
        records_of(engine, key)
    except Damaged:
        return False
    return True


def is_corrupt(engine: Reader, key: bytes) -> bool:
    """Returns whether `key` is unreadable, and has no marker."""
    try:
        records_of(engine, key)
    except Damaged as corruption:
        return not is_marker_error(engine, corruption)
    return False
