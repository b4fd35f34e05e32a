"""A disk on real files whose calls a test can record, intercept or fail.

disk = FaultDisk()
writes = disk.record("write sync")
with disk.fail("create", errno.ENOSPC, when=lambda call: call.path.suffix == ".hint") as fault:
    ...
assert fault.hits == 1
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from respkv.fileio.disk import Disk

CHANGES = "create allocate write truncate sync sync_dir rename unlink remove_dir"
"""The methods that modify the disk."""
_METHODS = {*CHANGES.split(), "open", "close", "read", "free_bytes"}


class Call(NamedTuple):
    """One call of a `Disk` method. `path` is the file or directory, also if the call names it by its descriptor."""

    method: str
    path: Path
    fd: int | None = None
    offset: int = 0
    size_bytes: int = 0
    data: bytes = b""


@dataclass(eq=False)
class Hook:
    """An action that runs before the matching calls while `active` is set. Leaving a `with` block clears that."""

    methods: set[str]
    action: Callable[[Call], object]
    when: Callable[[Call], object]
    skip: int
    times: int | None
    active: bool = True
    hits: int = 0

    def __call__(self, call):
        if not self.active or self.hits == self.times or not self.when(call):
            return
        if self.skip:
            self.skip -= 1
            return
        self.hits += 1
        self.action(call)

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        self.active = False


class FaultDisk(Disk):
    """Skips syncs unless `real_syncs` is set; hooks see them either way.

    Attributes:
        free: what `free_bytes` reports: a number, a function of the directory, or None for the real free space.
        descriptors: those that were created or opened, and not yet closed.
    """

    def __init__(self, *, real_syncs=False, free=None):
        self.free = free
        self.descriptors = set()
        self._real_syncs = real_syncs
        self._hooks = []

    def before(self, methods, action, *, when=lambda _call: True, skip=0, times=None):
        """Runs `action(call)` before each call of the space-separated `methods` for which `when(call)` is true.

        The first `skip` such calls are left alone, and so are those after the next `times`. If the action raises, the
        call is not made. Returns the `Hook`.
        """
        hook = Hook(set(methods.split()), action, when, skip, times)
        assert hook.methods <= _METHODS, methods
        self._hooks.append(hook)
        return hook

    def fail(self, methods, error=errno.EIO, *, torn=False, **matching):
        """Like `before`, but raises `error`, an errno or an exception. A `torn` write first stores half of its data."""

        def action(call):
            if torn and call.data:
                Disk.write(self, call.fd, call.data[: len(call.data) // 2], call.offset)
            raise OSError(error, os.strerror(error), str(call.path)) if isinstance(error, int) else error

        return self.before(methods, action, **matching)

    def record(self, methods=CHANGES, **matching):
        """Like `before`, but returns a list that collects the calls."""
        calls = []
        self.before(methods, calls.append, **matching)
        return calls

    def _intercept(self, method, file, offset=0, size_bytes=0, data=b""):
        if hooks := [hook for hook in self._hooks if method in hook.methods]:
            fd = file if isinstance(file, int) else None
            path = Path(file) if fd is None else Path(f"/proc/self/fd/{fd}").readlink()
            call = Call(method, path, fd, offset, size_bytes, bytes(data))
            for hook in hooks:
                hook(call)

    def create(self, path, size_bytes=0, mode=0o644):
        self._intercept("create", path, 0, size_bytes)
        self.descriptors.add(fd := super().create(path, size_bytes, mode))
        return fd

    def open(self, path):
        self._intercept("open", path)
        self.descriptors.add(fd := super().open(path))
        return fd

    def close(self, fd):
        self._intercept("close", fd)
        self.descriptors.discard(fd)
        super().close(fd)

    def free_bytes(self, directory):
        self._intercept("free_bytes", directory)
        if self.free is None:
            return super().free_bytes(directory)
        return self.free(directory) if callable(self.free) else self.free

    def read(self, fd, size_bytes, offset):
        self._intercept("read", fd, offset, size_bytes)
        return super().read(fd, size_bytes, offset)

    def allocate(self, fd, size_bytes):
        self._intercept("allocate", fd, 0, size_bytes)
        super().allocate(fd, size_bytes)

    def write(self, fd, data, offset):
        self._intercept("write", fd, offset, len(data), data)
        super().write(fd, data, offset)

    def truncate(self, fd, size_bytes):
        self._intercept("truncate", fd, 0, size_bytes)
        super().truncate(fd, size_bytes)

    def sync(self, fd):
        self._intercept("sync", fd)
        if self._real_syncs:
            super().sync(fd)

    def sync_dir(self, path):
        self._intercept("sync_dir", path)
        if self._real_syncs:
            super().sync_dir(path)

    def rename(self, old, new):
        self._intercept("rename", old)
        super().rename(old, new)

    def unlink(self, path):
        self._intercept("unlink", path)
        super().unlink(path)

    def remove_dir(self, path):
        self._intercept("remove_dir", path)
        super().remove_dir(path)
