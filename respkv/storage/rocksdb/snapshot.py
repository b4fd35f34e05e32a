"""Takes and unpacks snapshots of the RocksDB engine.

A RocksDB checkpoint flushes the memtable while holding the GIL. A snapshot instead consists of the files that are
already on disk, and an *entries file* with the entries since the last sync, which the receiver applies again.

The entries file has the name of Bitcask's first data file, so that older versions reject the snapshot rather than treat
it as empty. It holds a 60-byte header, a CRC-32 of the rest, and `Entries` in MessagePack.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk
from respkv.fileio.reader import Contents
from respkv.storage.directory import GUARD_NAME
from respkv.storage.engine import Snapshot, SnapshotFile
from respkv.storage.errors import Damaged
from respkv.storage.record import Columns
from respkv.storage.rocksdb import files, rows

ENTRIES_NAME: Final = "entries"
UNSYNCED_BYTES_MAX: Final = 64 << 20
_HEADER: Final = (files.SNAPSHOT_MAGIC + b" a snapshot of respkv's RocksDB engine").ljust(60)
_ENTRY_OVERHEAD_BYTES: Final = 130
_ATTEMPTS: Final = 10

Entry = tuple[int, int, int, Columns]
"""The index, term, timestamp and records of an entry."""


class Entries(msgspec.Struct, array_like=True):
    """The entries of a snapshot at `index`, whose other files include at least the entries up to `synced`."""

    index: int
    synced: int
    entries: list[Entry]


class EntriesHead(msgspec.Struct, array_like=True):
    """`Entries`, without the time and memory that decoding them all takes."""

    index: int
    synced: int


E = TypeVar("E", Entries, EntriesHead)


class UnsyncedEntries:
    """Buffers the entries since the last sync for snapshots, and discards them if they exceed `UNSYNCED_BYTES_MAX`.

    The buffer holds all entries with an index above `starts_after`.
    """

    def __init__(self) -> None:
        self.starts_after = 0
        self._entries: deque[tuple[int, bytes]] = deque()
        self._bytes = 0

    def add(self, entry: Entry) -> None:
        encoded = rows.encode(entry)
        self._entries.append((entry[0], encoded))
        self._bytes += len(encoded) + _ENTRY_OVERHEAD_BYTES
        if self._bytes > UNSYNCED_BYTES_MAX:
            self.discard_through(entry[0])

    def discard_through(self, index: int) -> None:
        self.starts_after = max(self.starts_after, index)
        while self._entries and self._entries[0][0] <= index:
            self._bytes -= len(self._entries.popleft()[1]) + _ENTRY_OVERHEAD_BYTES

    def encode(self, index: int, synced: int) -> bytes:
        """Encodes `Entries`."""
        return rows.encode((index, synced, [msgspec.Raw(encoded) for _, encoded in self._entries]))


def take(store: Path, index: int, term: int, clock_ms: int, entries: bytes) -> Snapshot:
    """Opens the files of the running database in `store`, and adds an entries file. Raises `OSError`."""
    for _ in range(_ATTEMPTS):
        snapshot = Snapshot(index, term, clock_ms, [])
        try:
            if _open_files(store, snapshot.files):
                with tempfile.TemporaryFile(dir=store) as file:
                    file.write(_HEADER + crc32(entries).to_bytes(4, "little"))
                    file.write(entries)
                    file.flush()
                    snapshot.files.append(SnapshotFile(GUARD_NAME, os.dup(file.fileno()), file.tell()))
                return snapshot
        except BaseException:
            snapshot.close()
            raise
        snapshot.close()
    raise OSError(errno.EAGAIN, "its files are missing or keep changing", str(store))


def _open_files(store: Path, opened: list[SnapshotFile]) -> bool:
    """Adds the database's files to `opened`, and returns whether they are consistent.

    RocksDB deletes an SST file only after recording that in the MANIFEST. If the MANIFEST has not changed meanwhile,
    every file that it lists was therefore opened. The receiver's RocksDB deletes any others.
    """

    def add(name: str) -> SnapshotFile:
        fd = os.open(store / name, os.O_RDONLY | os.O_CLOEXEC)
        opened.append(SnapshotFile(name, fd, os.fstat(fd).st_size))
        return opened[-1]

    current = add("CURRENT")
    pointer = os.pread(current.fd, current.length, 0)
    try:
        manifest = add(pointer.decode(errors="replace").strip())
    except (FileNotFoundError, ValueError):
        return False
    for file in sorted(store.glob("*.sst")):
        with suppress(FileNotFoundError):
            add(file.name)
    return os.fstat(manifest.fd).st_size == manifest.length and (store / "CURRENT").read_bytes() == pointer


def unpack(path: Path, disk: Disk) -> None:
    """If the directory `path` holds the files of a snapshot, moves them into a store. Raises `Damaged`."""
    entries_file = path / GUARD_NAME
    if not entries_file.is_file():
        if (path / "CURRENT").exists():
            raise Damaged(entries_file, 0, "it is missing from the snapshot")
        return
    synced = _read(entries_file, EntriesHead).synced
    store = files.make_store(path, disk)
    for file in files.database_files(path):
        disk.rename(file, store / file.name)
    files.write_state(store, synced, disk)
    disk.rename(entries_file, store / ENTRIES_NAME)
    disk.sync_dir(store)


@contextmanager
def linked(snapshot_files: Sequence[SnapshotFile]) -> Iterator[tuple[Path, EntriesHead]]:
    """Provides a temporary directory with a snapshot's database, and the head of its entries.

    The files may have been deleted, so they are linked by their descriptors. The MANIFEST is copied, because it may
    have grown. Raises `Damaged` or `OSError`.
    """
    with tempfile.TemporaryDirectory(prefix="respkv-check-") as directory:
        for file in snapshot_files:
            path = Path(directory, file.name)
            if path.suffix == ".sst" or file.name == GUARD_NAME:
                path.symlink_to(f"/dev/fd/{file.fd}")
                path.stat()  # a system without /dev/fd must not pass for corruption
            else:
                path.write_bytes(Contents(path, file.fd, file.length, Damaged)[0 : file.length])
        yield Path(directory), _read(Path(directory, GUARD_NAME), EntriesHead)


def read_entries(file: Path) -> Entries:
    return _read(file, Entries)


def _read(file: Path, kind: type[E]) -> E:
    data = memoryview(files.read(file))
    header, crc, body = data[: len(_HEADER)], data[len(_HEADER) : len(_HEADER) + 4], data[len(_HEADER) + 4 :]
    if header != _HEADER or crc != crc32(body).to_bytes(4, "little"):
        raise Damaged(file, 0, "the snapshot's entries are corrupt")
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.DecodeError as error:
        raise Damaged(file, 0, f"the snapshot's entries are invalid: {error}") from None
