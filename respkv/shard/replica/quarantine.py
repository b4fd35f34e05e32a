"""Creates and lists quarantines, which are named `<name>.damaged-<seconds>`, and deletes directories.

`respkv.shard.replica.discard` decides when a quarantine may be deleted.
"""

from __future__ import annotations

import filecmp
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import structlog

from respkv.fileio.disk import Disk, is_last, make_directory
from respkv.fileio.removal import list_entries
from respkv.system.clock import Clock

log = structlog.get_logger()

QUARANTINE_SUFFIX = ".damaged-"
KEPT_SUFFIX = "-kept"
INDEX_SUFFIX = ".index"
FREE_STEP_BYTES = 4 << 20
DELETE_PAUSE_S = 0.01  # between the steps in which a running node frees files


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
            delete_in_steps(entry, disk, pause)
        else:
            disk.unlink(entry)
    if not path.is_symlink() and not path.is_mount():
        disk.remove_dir(path)
    disk.sync_dir(path if path.exists() else path.parent)


def delete_in_steps(path: Path, disk: Disk, pause: Callable[[], None]) -> None:
    """Deletes one file as `delete_directory` does, without a sync. Its name is gone before the first `pause`."""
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


def index_files_in(path: Path) -> set[Path]:
    """Returns the index files in the replica directory `path`, also temporary ones. They hold no data worth keeping."""
    return set(path.glob(f"*{INDEX_SUFFIX}*"))


def quarantine_directory(path: Path, disk: Disk, clock: Clock) -> None:
    """Turns the directory `path` into a quarantine. Raises OSError."""
    for file in sorted(index_files_in(path)):
        with suppress(OSError):
            disk.unlink(file)
    quarantine = set_aside(path, disk, clock)
    log.warning("damaged_files_kept", path=str(quarantine), bytes=size_of(quarantine))


def set_aside(path: Path, disk: Disk, clock: Clock) -> Path:
    """Like `quarantine_directory`, but logs nothing, for files that are about to be deleted. Returns the quarantine."""
    quarantine = _new_path(path, clock)
    disk.rename(path, quarantine)
    disk.sync_dir(path.parent)
    return quarantine


def quarantine_files(path: Path, files: Iterable[Path], disk: Disk, clock: Clock) -> None:
    """Keeps `files`, which are below the directory `path`, in a quarantine, and leaves them in place too.

    They are linked if the file system allows it, and copied otherwise. A repair that fails and is repeated must not
    fill the disk, so the newest quarantine is reused if it has these files, and an incomplete one is deleted. Raises
    OSError.
    """
    caches = index_files_in(path)
    names = [file.relative_to(path) for file in files if file not in caches and file.exists()]
    newest = quarantines_of(path)[-1:]
    if newest and all(_is_same(path / name, newest[0] / name) for name in names):
        quarantine = newest[0]
    else:
        quarantine = _new_path(path, clock)
        _link_all(path, quarantine, names, disk)
    for parent in sorted({(quarantine / name).parent for name in names}):
        disk.sync_dir(parent)
    log.warning("damaged_files_kept", path=str(quarantine), bytes=size_of(quarantine))


def _is_same(file: Path, kept: Path) -> bool:
    try:
        return file.samefile(kept) or filecmp.cmp(file, kept, shallow=False)
    except OSError:
        return False


def _link_all(path: Path, quarantine: Path, names: list[Path], disk: Disk) -> None:
    try:
        for name in names:
            make_directory((quarantine / name).parent, disk)
            disk.link(path / name, quarantine / name)
    except OSError:
        with suppress(OSError):
            delete_directory(quarantine, disk)
        raise


def quarantines_of(path: Path) -> list[Path]:
    """Returns the quarantines of the directory `path`, oldest first."""
    prefix = f"{path.name}{QUARANTINE_SUFFIX}"
    found = (each for each in path.parent.glob(f"{prefix}*") if each.name.removeprefix(prefix).isdecimal())
    return sorted(found, key=_seconds_of)


def keep_quarantines(path: Path, disk: Disk) -> None:
    """Renames the quarantines of the directory `path`, so that no node deletes them. Raises OSError."""
    for quarantine in quarantines_of(path):
        kept = quarantine.with_name(quarantine.name + KEPT_SUFFIX)
        while kept.exists():
            kept = kept.with_name(kept.name + KEPT_SUFFIX)
        disk.rename(quarantine, kept)
        disk.sync_dir(path.parent)


def size_of(path: Path, *, counts_links: bool = True) -> int:
    """Returns the disk space that the files below the directory `path` use, in bytes.

    Without `counts_links`, it omits the files that have other names too, whose deletion would free nothing.
    """
    total_bytes = 0
    for file in path.rglob("*"):
        with suppress(FileNotFoundError):
            status = file.stat()
            total_bytes += status.st_blocks * 512 if counts_links or status.st_nlink == 1 else 0
    return total_bytes


def _new_path(path: Path, clock: Clock) -> Path:
    """Returns the path of the next quarantine of `path`. It sorts last, even if the clock was set back."""
    seconds = max([int(clock.unix_s()), *(_seconds_of(each) + 1 for each in quarantines_of(path))])
    return path.with_name(f"{path.name}{QUARANTINE_SUFFIX}{seconds}")


def _seconds_of(quarantine: Path) -> int:
    return int(quarantine.name.rpartition(QUARANTINE_SUFFIX)[2])
