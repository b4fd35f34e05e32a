"""The disk of a simulated node: a `PowerLossDisk` with the faults that seeded runs inject."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import contextmanager
from pathlib import Path

from tests.support.fault_disk import Image, PowerLossDisk, ProcessDied

__all__ = ["AMPLE_BYTES", "Image", "Injected", "ProcessDied", "SimDisk", "directory"]

AMPLE_BYTES = 1 << 50
_KINDS = {kind: kind for kind in ("create", "open", "write", "sync", "sync_dir", "rename", "unlink")}
_KINDS |= {"allocate": "create", "truncate": "create"}
"""The methods at which a fault can occur, and their keys in `SimDisk.fails`."""


class Injected(OSError):
    """An injected disk error."""


def directory(fallback: Path | None = None) -> Path:
    """Returns the directory for simulated disks, on a memory file system if there is one."""
    shm = Path("/dev/shm")
    return (shm if shm.is_dir() and os.access(shm, os.W_OK) else fallback or Path("/tmp")) / f"respkv-sim-{os.getpid()}"


class SimDisk(PowerLossDisk):
    """Its faults are counters, which are cheaper than hooks, and end with the process.

    Attributes:
        dies_in: if not 0, the process dies at this call from now.
        fails: by kind, the call from now that fails: a write with ENOSPC, any other with EIO.
        has_failed: a call has failed since this process started.
        is_corrupt: stored data has been corrupted.
        reported_free_bytes: the free space. Writes do not lower it, and fail only when a fault is injected.
        capacity: if set, it decides the free space instead (`tests.sim.faults.capacity`).
        reads: the node's `DiskReads`, once any data has been evicted (`tests.sim.cold`).
        unnamed: the descriptors of the files without a name, which are those of log spools.
        can_probe: whether the file system supports `read_cached`.
    """

    def __init__(self, root, rng, page_bytes):
        super().__init__(root, rng, page_bytes)
        self.dies_in = 0
        self.fails = {}
        self.has_failed = False
        self.is_corrupt = False
        self.reported_free_bytes = AMPLE_BYTES
        self.capacity = None
        self.reads = None
        self.can_probe = True
        self.unnamed = set()

    def create_unnamed(self, directory):
        self.unnamed.add(fd := super().create_unnamed(directory))
        return fd

    def close(self, fd):
        self.unnamed.discard(fd)
        super().close(fd)

    def can_read_cached(self, fd):
        return self.can_probe

    def read_cached(self, fd, size_bytes, offset):
        if self.reads is None or (self.can_probe and self.reads.is_cached(fd, size_bytes, offset)):
            return super().read(fd, size_bytes, offset)
        return None

    def read(self, fd, size_bytes, offset):
        if self.reads is not None:
            self.reads.on_read(fd, size_bytes, offset)
        return super().read(fd, size_bytes, offset)

    def prefetch(self, fd, offset, size_bytes):
        if self.reads is not None:
            self.reads.prefetch(fd, offset, size_bytes)

    def _store(self, fd, data, offset):
        super()._store(fd, data, offset)
        if self.reads is not None:
            self.reads.on_write(fd, len(data), offset)

    def free_bytes(self, directory):
        return self.reported_free_bytes

    def damage(self, path, kind, at=0):
        self.is_corrupt = True
        super().damage(path, kind, at)

    def durable_content(self, path):
        """Returns what a power loss is certain to leave of a file."""
        file = self._names.get(str(path))
        return bytes(file.durable) if file is not None and self._durable_names.get(str(path)) is file else b""

    @contextmanager
    def sparing(self, pattern):
        """Exempts the matching directories from a power loss, because RocksDB's writes and syncs are not tracked."""
        aside = {path: self.root.with_name(f"{self.root.name}-{path.name}") for path in self.root.glob(pattern)}
        for path, spared in aside.items():
            path.rename(spared)
        yield
        for path in list(self.root.glob(pattern)):
            shutil.rmtree(path)
        for path, spared in aside.items():
            spared.rename(path)
        self.adopt_files()

    def adopt_files(self):
        """Makes all files durable as they are, after changes that have bypassed the disk."""
        self._track({path: path.read_bytes() for path in sorted(self.root.rglob("*")) if path.is_file()})

    def on_process_exit(self):
        """Closes the descriptors that the process left open and cancels pending faults."""
        self.dies_in = 0
        self.has_failed = False
        self.fails.clear()
        self.expendable_bytes = 0
        self.close_all()

    def _intercept(self, method, *call):
        if self._hooks:
            super()._intercept(method, *call)
        kind = _KINDS.get(method)
        if kind and self.dies_in:
            self.dies_in -= 1
            if not self.dies_in:
                raise ProcessDied
        if kind in self.fails:
            self.fails[kind] -= 1
            if self.fails[kind] <= 0:
                del self.fails[kind]
                self.has_failed = True
                code = errno.ENOSPC if kind == "write" else errno.EIO
                raise Injected(code, os.strerror(code))
