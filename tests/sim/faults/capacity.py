"""Gives a simulated disk a limited capacity, so that it really fills up and writes fail with ENOSPC."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from respkv.shard.replica import store
from tests.sim.disk import SimDisk
from tests.support.fault_disk import Call

PAGE_BYTES = 4096
QUOTA_EXCEEDED = OSError(errno.EDQUOT, "Disk quota exceeded")


class Capacity:
    """Limits `disk` to what it holds now and `free_bytes` more, until `remove` is called.

    The journal's files are preallocated, and use their whole size. Other files use the pages that were written. RocksDB
    bypasses the disk, so its files use space but its writes never fail.

    Args:
        is_contended: another program takes all space that the node frees.
        is_quota: the reported free space stays the same, and writes fail with EDQUOT.
    """

    def __init__(self, disk: SimDisk, free_bytes: int, *, is_contended: bool = False, is_quota: bool = False) -> None:
        self._disk = disk
        self._is_contended = is_contended
        self._errno = errno.EDQUOT if is_quota else errno.ENOSPC
        self._size_bytes = self.used_bytes() + free_bytes
        self._free_bytes_max = free_bytes
        self._hook = disk.before("write allocate", self._check)
        remove_limit(disk)
        disk.capacity = self
        if not is_quota:
            disk.free_bytes = lambda _directory: self.free_bytes()

    def used_bytes(self) -> int:
        paths = [Path(parent, name) for parent, _, names in os.walk(self._disk.root) for name in names]
        return sum(map(_used_bytes, paths + [_path_of(fd) for fd in self._disk.unnamed]))

    def free_bytes(self) -> int:
        free_bytes = max(0, self._size_bytes - self.used_bytes())
        if self._is_contended and free_bytes > self._free_bytes_max:
            self._size_bytes -= free_bytes - self._free_bytes_max
            return self._free_bytes_max
        return free_bytes

    def remove(self) -> None:
        self._disk._hooks.remove(self._hook)
        self._disk.capacity = None
        vars(self._disk).pop("free_bytes", None)

    def _check(self, call: Call) -> None:
        """Fails a call that needs too much space. A failed write first stores the part that needs none."""
        used_bytes = _used_bytes(_path_of(call.fd) if call.fd in self._disk.unnamed else call.path)
        end = call.offset + call.size_bytes
        if end > used_bytes and end - used_bytes + -end % PAGE_BYTES > self.free_bytes():
            if call.data and used_bytes > call.offset:
                self._disk._store(call.fd, call.data[: used_bytes - call.offset], call.offset)
            raise OSError(self._errno, os.strerror(self._errno), call.path.name)


def refuse_opening(disk: SimDisk, patch: pytest.MonkeyPatch) -> None:
    """Leaves no space for opening an engine. `Capacity` cannot do that to RocksDB."""
    open_engine = store.open_engine

    def refuse(path, *args, **options):
        if path.parent == disk.root:
            raise QUOTA_EXCEEDED
        return open_engine(path, *args, **options)

    patch.setattr(store, "open_engine", refuse)


def remove_limit(disk: SimDisk) -> None:
    if disk.capacity is not None:
        disk.capacity.remove()


def _path_of(fd: int) -> Path:
    return Path(f"/proc/self/fd/{fd}")


def _used_bytes(path: Path) -> int:
    try:
        status = path.stat()
    except FileNotFoundError:  # RocksDB's threads delete files at any time
        return 0
    return status.st_size if path.parent.name == "journal" else status.st_blocks * 512
