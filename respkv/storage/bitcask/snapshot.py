"""Takes and installs snapshots. A snapshot is a Bitcask's state at one Raft index, as a set of files.

A snapshot consists of all data files, each up to its current length, and their existing hint files. It holds its own
descriptors, so later merges and writes do not change what it reads.

`respkv.storage.directory` describes how installation replaces the data atomically.
"""

from __future__ import annotations

import os
from pathlib import Path

from respkv.fileio.disk import Disk
from respkv.fileio.removal import list_entries
from respkv.storage import directory
from respkv.storage.bitcask.datafile import KEY_LOG_SUFFIX, Name, list_directory
from respkv.storage.bitcask.log import Log
from respkv.storage.engine import Snapshot, SnapshotFile


def take(cask: Log) -> Snapshot:
    """Opens the data and hint files of the Bitcask `cask` as a snapshot at its last applied Raft index. Raises
    `OSError` if file descriptors run out."""
    snapshot = Snapshot(cask.applied, cask.applied_term, cask.clock_ms, [])
    try:
        for file in cask.files:
            snapshot.files.append(SnapshotFile(file.path.name, file.open_again(cask.on_damage), file.length))
            if file.hinted and file.hint_path.exists():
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
    names = [entry.name for entry in list_entries(incoming)]
    unexpected = [name for name in names if Name.parse(name) is None and not name.endswith(KEY_LOG_SUFFIX)]
    if unexpected or not list_directory(incoming).names:
        raise ValueError(f"{incoming} does not hold a snapshot but {unexpected or 'nothing'}")
    directory.install(path, incoming, disk)
