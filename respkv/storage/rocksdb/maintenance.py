"""Manual compaction and verification. RocksDB runs its regular flushes and compactions in its own threads."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from typing import Final

from respkv.storage.errors import Damaged
from respkv.storage.record import MARKER
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Database, TableFile
from respkv.storage.rocksdb.files import linked

_WAIT_S: Final = 0.02
_VERIFY_SLICE_BYTES: Final = 512 << 10
_FILES_PER_SLICE: Final = 8
OPEN_FILES_MAX: Final = 20  # RocksDB's minimum, of which it uses half for table files
_NOT_CORRUPTION: Final = (errno.ENOENT, errno.EMFILE, errno.ENFILE)
_ROW_COST_BYTES: Final = 200  # the bytes that take as long to read as stepping to the next row
_MARKER_HEAD: Final = rows.encode(rows.Head(MARKER, 0, 0, 0, b""))[:3]  # the array header and the type

_Range = tuple[bytes | None, bytes | None]


class Compaction:
    """A manual compaction of the whole database, one file of its last level at a time to limit the space needed.

    A step can take seconds, so it runs in a thread of its own. The caller's jobs only wait for it briefly, which leaves
    the caller free to sync or close the engine.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        files = database.table_files()
        last_level = max((file.level for file in files), default=0)
        ends = sorted(file.last for file in files if file.level == last_level and last_level)[:-1]
        self._ranges: list[_Range] = list(pairwise([None, *ends, None]))[::-1]
        self._thread: threading.Thread | None = None

    def run(self, has_room: Callable[[int], bool]) -> Iterator[Callable[[], None]]:
        """Yields jobs until the compaction is complete; if the iterator is dropped, the next call resumes. A key range
        is skipped if `has_room` returns False for the total size of its files."""
        while True:
            while self._thread is not None and self._thread.is_alive():
                yield partial(self._thread.join, _WAIT_S)
            if not self._ranges:
                return
            first, last = self._ranges.pop()
            if has_room(sum(file.size_bytes for file in self._database.table_files() if _overlaps(file, first, last))):
                self._thread = threading.Thread(
                    target=self._database.compact, args=(first, last), name="compaction", daemon=True
                )
                self._thread.start()

    def wait(self) -> None:
        """Blocks until the running step has ended."""
        if self._thread is not None:
            self._thread.join()


def _overlaps(file: TableFile, first: bytes | None, last: bytes | None) -> bool:
    return (first is None or file.last >= first) and (last is None or file.first <= last)


def verify(database: Database, on_marker: Callable[[bytes], object] = lambda _key: None) -> Iterator[None]:
    """Reads all rows from disk, in slices of about 2 ms, plus the time to step over any tombstones. Reports and raises
    `Damaged` if a file is missing, truncated or corrupt. Calls `on_marker` with the key of each marker."""
    try:
        _verify_sizes(database)
        database.verify_manifest()
        yield from _verify_listed(database)
    except Damaged as corruption:
        database.report(corruption)
        raise
    database.drop_cache()
    start: bytes | None = b""
    while start is not None:
        yield
        start = _verify_slice(database, start, on_marker)
    yield from _verify_openable(database)


def _verify_sizes(database: Database) -> None:
    """RocksDB keeps its files open, so reads would not notice that one was deleted."""
    for file in database.table_files():
        path = database.path / file.name
        try:
            size_bytes = path.stat().st_size
        except FileNotFoundError:
            if any(other.name == file.name for other in database.table_files()):  # not just compacted
                raise Damaged(path, 0, "it is missing") from None
        else:
            if size_bytes != file.size_bytes:
                raise Damaged(path, size_bytes, f"it was written with {file.size_bytes} bytes")


def _verify_listed(database: Database) -> Iterator[None]:
    """Raises `Damaged` if the MANIFEST lacks a live SST file, as it does after a truncation.

    RocksDB records a file before it uses it, so a file that is live before and after the read must be listed.
    """
    files, manifest = database.table_files(), database.read_manifest()
    if manifest is None:  # RocksDB has just replaced it
        return
    for count, file in enumerate(files, 1):
        is_listed = manifest.lists(file.name, file.size_bytes)
        if not is_listed and any(other.name == file.name for other in database.table_files()):
            raise Damaged(manifest.path, manifest.size_bytes, f"it was truncated, and does not list {file.name}")
        if count % _FILES_PER_SLICE == 0:
            yield


def _verify_openable(database: Database) -> Iterator[None]:
    """Reports and raises `Damaged` if a footer or other metadata of a live SST file is corrupt.

    RocksDB reads these only when it opens the file, so this opens each one again, in a second, read-only database.
    Otherwise they could decay on all replicas, and then keep them from restarting. An error of the operating system
    ends this step: a compaction may have deleted the file, or the node may lack descriptors or temporary space.
    """
    open_again = partial(Database, read_only=True, open_files_max=OPEN_FILES_MAX, reported_path=database.reported_path)
    with suppress(OSError), linked(database.path) as links:
        try:
            with closing(open_again(links)) as reader:
                for file in reader.table_files():
                    yield
                    reader.keys(file.first, rows.END, 1)
                    reader.get_all([file.first + b"\0", file.last[:-1]])  # see `_verify_slice`
        except Damaged as corruption:
            if not any(os.strerror(code) in corruption.reason for code in _NOT_CORRUPTION):
                database.report(corruption)
                raise


def _verify_slice(database: Database, start: bytes, on_marker: Callable[[bytes], object]) -> bytes | None:
    """Reads some rows from `start` on, and returns where to continue; None at the end."""
    cost = 0
    database.get(start)  # an absent row, whose lookup reads a part of each file's filter, unlike a cursor
    with database.cursor(rows.END) as cursor:
        for row_key, value in cursor.rows(start):
            if value.startswith(_MARKER_HEAD) and row_key.startswith(rows.HEADS):
                on_marker(row_key[rows.KEY_AT :])
            cost += _ROW_COST_BYTES + len(value)
            if cost >= _VERIFY_SLICE_BYTES:
                return row_key + b"\0"
    return None
