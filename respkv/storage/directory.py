"""The engine-neutral parts of a data directory: its lock, which engine owns it, and the replacement of its data.

| name                  | meaning                                                                        |
| --------------------- | ------------------------------------------------------------------------------ |
| `lock`                | locked while an engine has the directory open                                  |
| `*.data`, `*.hint`    | the files of Bitcask                                                           |
| `rocksdb-*/`          | the files of RocksDB                                                           |
| `installed`, `moving` | new data that is being installed                                               |
| `converting`          | the output of an unfinished conversion, removed when the directory is opened   |

Installation replaces the data in the directory `path` with that in the directory `incoming`, which may belong to
another engine. It proceeds by renames, so a crash leaves either the old data or the new, never a mixture:

1. `incoming` is synced and renamed to `path/installed`. This commits the installation.
2. The old data is removed.
3. `path/installed` is renamed to `path/moving`, which records that the old data is gone.
4. Its entries are moved into `path`, and the empty directory is removed.

After a crash, the next opening completes the remaining steps.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from respkv.fileio.disk import DIRECTORY_MODE, Disk
from respkv.fileio.removal import list_entries, remove_tree
from respkv.storage.errors import Locked, WrongEngine

BITCASK: Final = "bitcask"
ROCKSDB: Final = "rocksdb"

LOCK_NAME: Final = "lock"
INSTALLED: Final = "installed"
MOVING: Final = "moving"
CONVERTING: Final = "converting"
ROCKSDB_PREFIX: Final = "rocksdb-"
GUARD_NAME: Final = "000001.0.data"
"""The name of Bitcask's first data file. Other engines create a directory with this name, so that versions of respkv
that know only Bitcask fail to open the data. They would ignore any other name, and quarantine an invalid file."""

_BITCASK_SUFFIXES: Final = (".data", ".hint")


def engine_of(path: Path) -> str | None:
    """The name of the engine whose data or snapshot is in the directory `path`; None if it holds no data."""
    if (path / INSTALLED).exists():
        return engine_of(path / INSTALLED)
    entries = [entry for parent in (path, path / MOVING) if parent.is_dir() for entry in parent.iterdir()]
    if (path / GUARD_NAME).is_dir() or any(entry.name.startswith((ROCKSDB_PREFIX, "CURRENT")) for entry in entries):
        return ROCKSDB
    return BITCASK if any(entry.suffix in _BITCASK_SUFFIXES for entry in entries) else None


def require_engine(path: Path, engine: str) -> None:
    """Raises `WrongEngine` if the directory `path` holds the data of an engine other than `engine`."""
    found = engine_of(path)
    if found is not None and found != engine:
        raise WrongEngine(path, found, engine)


def lock(path: Path) -> int:
    """Takes the lock of a directory and returns the descriptor that holds it. Raises `Locked` if it is already held."""
    return _flock(path, os.O_RDWR | os.O_CREAT, fcntl.LOCK_EX)


@contextmanager
def shared_lock(path: Path) -> Iterator[None]:
    """Keeps engines from opening the directory, without modifying it. Raises `Locked` if one has it open."""
    if not (path / LOCK_NAME).exists():
        yield
        return
    fd = _flock(path, os.O_RDONLY, fcntl.LOCK_SH)
    try:
        yield
    finally:
        os.close(fd)


def _flock(path: Path, flags: int, operation: int) -> int:
    fd = os.open(path / LOCK_NAME, flags | os.O_CLOEXEC, 0o644)
    try:
        fcntl.flock(fd, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise Locked(path) from None
    return fd


def acquire(path: Path, engine: str, disk: Disk) -> int:
    """Prepares the directory `path` to be opened by `engine`, and returns the descriptor that holds its lock.

    Creates the directory if it is missing, completes an interrupted installation, and discards an interrupted
    conversion. Raises `Locked` or `WrongEngine`.
    """
    path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    lock_fd = lock(path)
    try:
        require_engine(path, engine)
        _finish_install(path, disk)
        if (path / CONVERTING).exists():
            remove_tree(path / CONVERTING)
    except BaseException:
        os.close(lock_fd)
        raise
    return lock_fd


def install(path: Path, incoming: Path, disk: Disk) -> None:
    """Replaces the data in the directory `path` with that in `incoming`, which is consumed and must have no lock file.

    Both must be on the same file system. Subdirectories of `incoming` must already be durable. `path` is created if it
    is missing. The call blocks until the result is durable. Raises `Locked` if an engine has `path` open.
    """
    path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    lock_fd = lock(path)
    try:
        _finish_install(path, disk)
        for file in filter(Path.is_file, list_entries(incoming)):
            fd = disk.open(file)
            try:
                disk.sync(fd)
            finally:
                disk.close(fd)
        disk.sync_dir(incoming)
        disk.rename(incoming, path / INSTALLED)
        disk.sync_dir(path)
        _finish_install(path, disk)
    finally:
        os.close(lock_fd)


def _finish_install(path: Path, disk: Disk) -> None:
    """Completes an interrupted installation, if there is one. The caller must hold the directory's lock."""
    installed, moving = path / INSTALLED, path / MOVING
    if installed.exists():
        _remove_data(path, disk)
        disk.sync_dir(path)
        disk.rename(installed, moving)
        disk.sync_dir(path)
    if moving.exists():
        for entry in list_entries(moving):
            disk.rename(entry, path / entry.name)
        disk.sync_dir(path)
        disk.sync_dir(moving)
        disk.remove_dir(moving)
        disk.sync_dir(path)


def _remove_data(path: Path, disk: Disk) -> None:
    for entry in list(path.glob(f"{ROCKSDB_PREFIX}*")):
        remove_tree(entry)
    if (path / GUARD_NAME).is_dir():
        remove_tree(path / GUARD_NAME)
    for entry in sorted(path.iterdir()):
        if entry.suffix in _BITCASK_SUFFIXES:
            disk.unlink(entry)
