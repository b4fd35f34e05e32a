"""Takes and installs snapshots. A snapshot is a Bitcask's state at one Raft index, as a set of files.

A snapshot consists of all data files, each up to its current length, and their existing hint files. It holds its own
descriptors, so later merges and writes do not change what it reads.

Installation replaces the data in the directory `path` with the snapshot files in the directory `incoming`. It proceeds
by renames, so a crash leaves either the old data or the new, never a mixture:

1. `incoming` is synced and renamed to `path/installed`. This commits the installation.
2. The old files are removed.
3. `path/installed` is renamed to `path/moving`, which records that the old files are gone.
4. Its files are moved into `path`, and the empty directory is removed.

After a crash, the next opening completes the remaining steps.
"""

from __future__ import annotations

import os
from pathlib import Path

from respkv.fileio.disk import DIRECTORY_MODE, Disk
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX, Name, list_directory, lock
from respkv.storage.bitcask.log import Log
from respkv.storage.engine import Snapshot, SnapshotFile

_INSTALLED = "installed"
_MOVING = "moving"


def take(cask: Log) -> Snapshot:
    """Opens the data and hint files of the Bitcask `cask` as a snapshot at its last applied Raft index. Raises
    `OSError` if file descriptors run out."""
    snapshot = Snapshot(cask.applied, cask.applied_term, cask.clock_ms, [])
    try:
        for file in cask.files:
            fd = os.open(file.path, os.O_RDONLY | os.O_CLOEXEC)
            snapshot.files.append(SnapshotFile(file.path.name, fd, file.length))
            if file.hinted:
                fd = os.open(file.hint_path, os.O_RDONLY | os.O_CLOEXEC)
                snapshot.files.append(SnapshotFile(file.hint_path.name, fd, os.fstat(fd).st_size))
    except BaseException:
        snapshot.close()
        raise
    return snapshot


def install(path: Path, incoming: Path, disk: Disk) -> None:
    """Replaces the data in the directory `path` with the snapshot files in `incoming`, which is consumed.

    Both must be on the same file system. `path` is created if it is missing. Raises `Locked` if a Bitcask has `path`
    open, `ValueError` if `incoming` holds anything but data and hint files, and `Damaged` if a data file is missing;
    the contents are verified when the directory is opened. The call blocks until the result is durable. After a crash
    or an `OSError`, the next opening finds either the old data or the new.
    """
    names = sorted(entry.name for entry in incoming.iterdir())
    unexpected = [name for name in names if Name.parse(name) is None]
    if unexpected or not list_directory(incoming).names:
        raise ValueError(f"{incoming} does not hold a snapshot but {unexpected or 'nothing'}")
    path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    lock_fd = lock(path)
    try:
        finish_install(path, disk)
        for name in names:
            fd = disk.open(incoming / name)
            try:
                disk.sync(fd)
            finally:
                disk.close(fd)
        disk.sync_dir(incoming)
        disk.rename(incoming, path / _INSTALLED)
        disk.sync_dir(path)
        finish_install(path, disk)
    finally:
        os.close(lock_fd)


def finish_install(path: Path, disk: Disk) -> None:
    """Completes an interrupted installation, if there is one. The caller must hold the directory's lock."""
    installed, moving = path / _INSTALLED, path / _MOVING
    if installed.exists():
        for entry in sorted(path.iterdir()):
            if entry.suffix in (DATA_SUFFIX, HINT_SUFFIX):
                disk.unlink(entry)
        disk.sync_dir(path)
        disk.rename(installed, moving)
        disk.sync_dir(path)
    if moving.exists():
        for entry in sorted(moving.iterdir()):
            disk.rename(entry, path / entry.name)
        disk.sync_dir(path)
        disk.sync_dir(moving)
        disk.remove_dir(moving)
        disk.sync_dir(path)
