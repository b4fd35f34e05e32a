"""Recovery from corrupt or missing files: the replica quarantines them, starts empty, and is refilled by the others.

- `respkv.shard.replica.journal_opening` handles a corrupt or missing journal.
- Data files that are corrupt, missing or older than the oldest entry in the journal make that replica a learner. If
  corruption is found while running, the replica discards its data as soon as another replica leads, or immediately if
  the corruption prevents an entry from being applied.

`respkv.raft.rejoin` explains these states, and why no acknowledged write is lost. A shard with only one replica cannot
be refilled; the node then refuses to start and reports the file and offset.

A quarantined directory is renamed to `<name>.damaged-<seconds>`. Only the latest copy of each is kept, and only if the
disk has room.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import structlog

from respkv.fileio.disk import Disk, is_last
from respkv.fileio.removal import list_entries, remove_tree
from respkv.system.clock import Clock

log = structlog.get_logger()

QUARANTINE_SUFFIX = ".damaged-"
FREE_STEP_BYTES = 4 << 20
CANNOT_REPAIR = (
    "The node cannot repair its data. Keep the directory and check the disk; if no other node has the data, restore a"
    " backup."
)


class StartError(Exception):
    """The node cannot start with its data. The message explains why."""


def delete_directory(path: Path, disk: Disk, pause: Callable[[], None] = lambda: None) -> None:
    """Durably deletes the directory `path` and everything in it, if it exists. Raises OSError.

    Freeing all blocks of a large file at once stalls other syncs on the disk, so it calls `pause` after each
    `FREE_STEP_BYTES`.
    """
    if not path.exists():
        return
    for entry in list_entries(path):
        if entry.is_dir() and not entry.is_symlink():
            delete_directory(entry, disk, pause)
        elif not entry.is_symlink() and entry.stat().st_size > FREE_STEP_BYTES:
            _delete_in_steps(entry, disk, pause)
        else:
            disk.unlink(entry)
    if not path.is_symlink() and not path.is_mount():
        disk.remove_dir(path)
    disk.sync_dir(path if path.exists() else path.parent)


def _delete_in_steps(path: Path, disk: Disk, pause: Callable[[], None]) -> None:
    try:
        fd = disk.open(path)
    except OSError:  # the file is read-only, or no descriptor is free
        disk.unlink(path)
        return
    try:
        disk.unlink(path)
        size_bytes = os.fstat(fd).st_size
        while size_bytes and is_last(fd):  # an export or a hard link may still need the content
            size_bytes = max(0, size_bytes - FREE_STEP_BYTES)
            disk.truncate(fd, size_bytes)
            pause()
    finally:
        disk.close(fd)


def quarantine_directory(path: Path, headroom_bytes: int, disk: Disk, clock: Clock) -> None:
    """Quarantines the directory `path`, or deletes it if the disk has no room for a second copy.

    That room must include `headroom_bytes` of spare space. Raises OSError.
    """
    for older in path.parent.glob(f"{path.name}{QUARANTINE_SUFFIX}*"):
        remove_tree(older)
    size = sum(file.stat().st_blocks * 512 for file in path.rglob("*") if file.is_file())
    quarantined = path.with_name(f"{path.name}{QUARANTINE_SUFFIX}{int(clock.unix_s())}")
    disk.rename(path, quarantined)
    disk.sync_dir(path.parent)
    if shutil.disk_usage(path.parent).free < size + headroom_bytes:
        log.warning("damaged_files_removed", path=str(path), bytes=size, reason="no room on the disk to keep them")
        remove_tree(quarantined)
    else:
        log.warning("damaged_files_kept", path=str(quarantined), bytes=size)
