"""Offline verification of the RocksDB engine's data. It modifies nothing."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from pathlib import Path
from typing import Final

from respkv.fileio import checkedfile
from respkv.fileio.finding import Finding
from respkv.storage import record
from respkv.storage.directory import shared_lock
from respkv.storage.engine import LogPosition, SnapshotFile
from respkv.storage.errors import Damaged
from respkv.storage.rocksdb import files, maintenance, restoring, rows, snapshot
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.metadata import Metadata, stored_index
from respkv.storage.rocksdb.rows import Head, Layout
from respkv.storage.rocksdb.values import FrozenView, Values

_PROGRESS_KEYS: Final = 10_000


def check(path: Path, layout: Layout, progress: Callable[[int, int], None]) -> list[Finding]:
    """Verifies the checksums of all rows, and that heads, values, indexes and counts agree.

    It stops at the first corruption, because RocksDB cannot read past a corrupt block. `progress` receives the number
    of keys checked and their total. Raises `Locked` or `NewerFormat`.
    """
    findings: list[Finding] = []
    with shared_lock(path):
        try:
            with _read_only(path) as (database, restorable):
                if restorable is not None:
                    findings.append(_finding(restorable, "; the next start repairs it, and nothing is lost"))
                if database is not None:
                    findings += checkedfile.check(database.reported_path / files.STATE_NAME)
                    for _ in maintenance.verify(database):
                        pass
                    _check_keys(database, layout, progress)
        except Damaged as corruption:
            findings.append(_finding(corruption))
    return findings


def _finding(corruption: Damaged, outcome: str = "") -> Finding:
    return Finding(corruption.file, corruption.offset, "damage", corruption.reason + outcome)


def verify_snapshot(snapshot_files: Sequence[SnapshotFile], position: LogPosition | None) -> Iterator[None]:
    """Implements `respkv.storage.opening.verify_snapshot`."""
    name = Path()  # errors name the files without the temporary directory

    def refuse_marker(key: bytes) -> None:
        raise Damaged(name, 0, "a key is lost", key)

    with snapshot.linked(snapshot_files) as (path, entries):
        if position is not None and entries.index != position.index:
            raise Damaged(name, 0, f"the snapshot does not end at index {position.index}")
        database = Database(path, read_only=True, open_files_max=maintenance.OPEN_FILES_MAX, reported_path=name)
        with closing(database):
            restoring.require_synced(database, entries.synced)
            yield from maintenance.verify(database, refuse_marker)


def last_index(path: Path) -> int:
    """The index at which the data directory `path` would open. Raises `Damaged` or `NewerFormat`."""
    with _read_only(path) as (database, _):
        return 0 if database is None else stored_index(database)


def _read_only(path: Path) -> AbstractContextManager[tuple[Database | None, Damaged | None]]:
    """Works like `restoring.read_only` on the data directory `path`. Its database is None if it was never created."""
    if not files.is_new(path):
        store, synced = files.read_state(path)
        if files.is_created(store, synced):
            return restoring.read_only(store, synced)
    return nullcontext((None, None))


def _check_keys(database: Database, layout: Layout, progress: Callable[[int, int], None]) -> None:
    metadata = Metadata(database, layout)
    keys, expiring, data_bytes = [0] * layout.bucket_count, [0] * layout.bucket_count, 0
    with closing(FrozenView(database, range(layout.bucket_count))) as view:
        for count, (key, head) in enumerate(view.heads()):
            if count % _PROGRESS_KEYS == 0:
                progress(count, metadata.keys.total)
            bucket = layout.bucket_of(key)
            keys[bucket] += 1
            data_bytes += head.stored_bytes(key)
            if head.expire_ms:
                expiring[bucket] += 1
                deadline = rows.deadline_row(layout.section_of[bucket], head.expire_ms, bucket, key)
                if None in database.get_all([deadline, rows.expiring_row(rows.head_row(bucket, key))]):
                    raise database.corruption(f"key {key!r:.60} is missing from the expiry index")
            if not _is_consistent(view.values, key, head):
                raise database.corruption(f"the value of key {key!r:.60} does not match its length or checksum")
    counted = metadata.keys.by_bucket, metadata.expiring.by_bucket, sum(metadata.last.data_bytes)
    if (keys, expiring, data_bytes) != counted:
        raise database.corruption("the stored counts do not match the keys")
    for table in (rows.EXPIRING, rows.DEADLINES):
        with database.cursor(table + rows.END + rows.END) as cursor:
            if sum(1 for _ in cursor.rows(table)) != metadata.expiring.total:
                raise database.corruption("the expiry index lists keys that have no expiry")
    progress(metadata.keys.total, metadata.keys.total)


def _is_consistent(values: Values, key: bytes, head: Head) -> bool:
    chain = head.chain
    if chain is None:
        return True
    if chain.has_deltas:
        length = sum(map(len, values.contents(key, head)))
        return head.type != record.STRING or length == chain.length
    parts = record.encode_in_parts(head.type, head.expire_ms, key, chain.base_bytes, values.base(head))
    return int.from_bytes(deque(parts, maxlen=1)[0], "little") == chain.base_crc
