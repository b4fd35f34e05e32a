"""Markers: records that stand for the value of an unreadable key, so that the key can be copied with intact files.

Reading a marker raises `Damaged`, as reading the corrupt record did. The key keeps its expiry, and stays unreadable
until a base record or a deletion replaces it.

A marker's value is `MARKER_VALUE`, followed by what is known of the checksums of the records that it stands for: two
candidates of 4 bytes for each, oldest first. One is the stored checksum and one that of the stored bytes, since either
may be corrupt. They show whether the copy of a replica that lags is still the current one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from struct import Struct
from typing import Final

from respkv.storage.engine import Engine, Reader, StoredRecord
from respkv.storage.errors import Damaged
from respkv.storage.record import (
    MARKER,
    MARKER_VALUE,
    OVERHEAD_BYTES,
    TRAILER_BYTES,
    Columns,
    Record,
    encode,
    encode_all,
)

_CANDIDATES: Final = Struct("4s4s")


def marker(key: bytes, expire_ms: int, checksums: bytes = b"") -> StoredRecord:
    return StoredRecord(key, MARKER, expire_ms, len(MARKER_VALUE) + len(checksums), (MARKER_VALUE + checksums,))


def checksum_of(key: bytes, found: Record) -> bytes:
    return encode(found.type, found.expire_ms, key, found.value)[-TRAILER_BYTES:]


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
    expiry = engine.stored_expiry
    replace(engine, {key: [Record(MARKER, expiry(key) or 0, MARKER_VALUE + engine.checksums(key))] for key in keys})


def current_copies(old: Engine, new: Engine, keys: Iterable[bytes]) -> dict[bytes, list[Record]]:
    """Returns the records of `old` for which the markers of `keys` in `new` stand, as far as it has them intact."""
    copies = {}
    for key in keys:
        with suppress(Damaged):
            records, expected = old.stored_records(key), new.checksums(key)
            pairs = list(_CANDIDATES.iter_unpack(expected))
            matches = (_is_match(checksum_of(key, each), *pair) for each, pair in zip(records, pairs, strict=True))
            if records and len(records) == len(pairs) and all(matches):
                copies[key] = records
    return copies


def _is_match(checksum: bytes, stored: bytes, computed: bytes) -> bool:
    """Returns whether `checksum` is that of the record for which a marker has the candidates `stored` and `computed`.

    Corruption can turn a value into an earlier one, as one bit turns a counter's 5 into 4. The stored bytes therefore
    count only if the fault is evidently in the stored checksum: a change to any other byte alters nearly all of it.
    """
    differing_bytes = sum(first != second for first, second in zip(stored, computed, strict=True))
    return checksum == stored or (checksum == computed and differing_bytes == 1)


def replace(engine: Engine, records: Mapping[bytes, list[Record]]) -> None:
    """Appends the records of some keys, each starting with its base. The applied index stays as it is."""
    engine.is_loading = True
    try:
        engine.append(engine.applied, engine.applied_term, engine.clock_ms, columns_of(engine, records))
    finally:
        engine.is_loading = False


def columns_of(engine: Reader, records: Mapping[bytes, list[Record]]) -> Columns:
    """Encodes the records of some keys, of which there must be at least one."""
    keys = [key for key, found in records.items() for _ in found]
    types, fields, values = zip(*chain.from_iterable(records.values()), strict=True)
    # With `fields`, no replica takes them for plain SETs, which would cause keyspace notifications.
    return Columns(list(map(engine.bucket_of, keys)), keys, *encode_all(keys, types, fields, values), fields)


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
