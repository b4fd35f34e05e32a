"""A simulated disk on which writes are readable immediately and durable only after a sync.

Real files (in memory, see `directory`) act as the page cache, so every reader sees every write. In addition the disk
tracks what would survive a power loss: each file's synced content and the writes since, and the directory entries as of
their last sync and the changes since. A power loss keeps a prefix of the writes to each page, the last of which may be
torn. It keeps a prefix of the directory changes, as a journaling file system does; `sync_dir` makes all changes durable
up to the last one in that directory. Killing the process loses nothing.

Faults can be injected: the process dies at the n-th call from now, or a call fails with ENOSPC or EIO. After a failed
sync the written pages count as clean, as in Linux: they stay readable, and no later sync writes them.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Iterable
from pathlib import Path

from respkv.fileio.disk import Disk

FOREVER = float("inf")
AMPLE_BYTES = 1 << 50
Image = dict[str, bytes]  # the content of each file, by relative path


class ProcessDied(SystemExit):
    """Ends the simulated process. As a `SystemExit`, it is caught neither by the code under test nor by a task."""


class Injected(OSError):
    """An injected disk error."""


def directory(fallback: Path | None = None) -> Path:
    """Returns the directory for simulated disks, on a memory file system if there is one."""
    shm = Path("/dev/shm")
    return (shm if shm.is_dir() and os.access(shm, os.W_OK) else fallback or Path("/tmp")) / f"respkv-sim-{os.getpid()}"


class _File:
    """One file's durable content and its unsynced changes: (number, offset, data) or (number, new size, None)."""

    __slots__ = ("durable", "pending")

    def __init__(self) -> None:
        self.durable = bytearray()
        self.pending: list[tuple[int, int, bytes | None]] = []

    def mark_durable(self, up_to: int) -> None:
        """Makes all changes up to number `up_to` durable."""
        count = 0
        for number, at, data in self.pending:
            if number > up_to:
                break
            _do(self.durable, at, data)
            count += 1
        del self.pending[:count]

    def after_power_loss(self, rng: random.Random, page_bytes: int) -> bytes:
        """Returns the content after a power loss. Pages are written back independently; sizes change in order."""
        content, keep = bytearray(self.durable), rng.choice((0.0, 0.5, 0.5, 0.9, 1.0))
        sizes = [number for number, _, data in self.pending if data is None]
        size_until = sizes[: rng.randint(0, len(sizes))][-1:] or [-1]
        until: dict[int, float] = {}
        for number, at, data in self.pending:
            if data is None:
                if number <= size_until[0]:
                    _do(content, at, None)
                continue
            for start in range(at - at % page_bytes, at + len(data), page_bytes):
                page = start // page_bytes
                if page not in until:
                    until[page] = FOREVER if rng.random() < keep else rng.choice(self._numbers(page, page_bytes))
                part = data[max(0, start - at) : start + page_bytes - at]
                if number < until[page]:
                    _do(content, max(at, start), part)
                elif number == until[page] and rng.random() < 0.5:
                    _do(content, max(at, start), part[: rng.randrange(len(part) + 1)])
        return bytes(content)

    def _numbers(self, page: int, page_bytes: int) -> list[int]:
        start, end = page * page_bytes, (page + 1) * page_bytes
        return [n for n, at, data in self.pending if data is not None and at < end and at + len(data) > start]


def _do(content: bytearray, at: int, data: bytes | None) -> None:
    if data is None:
        if at < len(content):
            del content[at:]
        else:
            content.extend(bytes(at - len(content)))
        return
    if at > len(content):
        content.extend(bytes(at - len(content)))
    content[at : at + len(data)] = data


Change = tuple[str, str, object]  # ("set", path, file), ("rename", old, new), ("unlink", path, None)


class SimDisk(Disk):
    """The disk of one node, stored under `root`."""

    def __init__(self, root: Path, rng: random.Random, page_bytes: int = 4096) -> None:
        self.root = root
        self.dies_in = 0
        self.fails: dict[str, int] = {}
        self.has_failed = False  # a call has failed since this process started
        self.is_corrupt = False  # stored data has been corrupted
        self._rng = rng
        self._page_bytes = page_bytes
        self._number = 0
        self.reported_free_bytes = AMPLE_BYTES
        self._fds: dict[int, _File] = {}
        self._names: dict[str, _File] = {}
        self._durable_names: dict[str, _File] = {}
        self._changes: list[Change] = []
        root.mkdir(parents=True, exist_ok=True)

    def free_bytes(self, directory: Path) -> int:
        """Returns `reported_free_bytes`. Writes do not lower it, and fail only when a fault is injected."""
        return self.reported_free_bytes

    # -- faults

    def _step(self, kind: str) -> None:
        if self.dies_in:
            self.dies_in -= 1
            if not self.dies_in:
                raise ProcessDied
        left = self.fails.get(kind)
        if left is not None:
            if left <= 1:
                del self.fails[kind]
                self.has_failed = True
                code = errno.ENOSPC if kind == "write" else errno.EIO
                raise Injected(code, os.strerror(code))
            self.fails[kind] = left - 1

    def flip_bit(self, path: Path, at: int) -> None:
        """Silently flips one bit of a file."""
        self.is_corrupt = True
        with path.open("r+b") as file:
            file.seek(at)
            (byte,) = file.read(1)
            file.seek(at)
            file.write(bytes((byte ^ 4,)))
        durable = self._names[str(path)].durable
        if at < len(durable):
            durable[at] ^= 4

    def on_process_exit(self) -> None:
        """Closes the descriptors that the process left open and cancels pending faults."""
        self.dies_in = 0
        self.has_failed = False
        self.fails.clear()
        for fd in list(self._fds):
            self.close(fd)

    def lose_power(self, *, keeps_some: bool = True) -> None:
        """Replaces the real files with what a power loss leaves. The process must have ended.

        With `keeps_some`, a random part of the unsynced changes survives.
        """
        rng = self._rng
        if not keeps_some:
            self._changes = []
            for file in self._durable_names.values():
                file.pending = []
        kept = rng.choice((0, len(self._changes), rng.randint(0, len(self._changes))))
        self._persist_names(self._changes[:kept])
        self._changes = []
        shutil.rmtree(self.root)
        self.root.mkdir(parents=True)
        self._names = dict(self._durable_names)
        contents = {id(file): file.after_power_loss(rng, self._page_bytes) for file in self._names.values()}
        for name, file in self._names.items():
            path = Path(name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(contents[id(file)])
            file.durable = bytearray(contents[id(file)])
            file.pending = []

    def image(self) -> Image:
        """Returns a copy of all files. The process must have ended."""
        return {
            os.path.relpath(name, self.root): Path(name).read_bytes() for name in self._names if Path(name).exists()
        }

    def install(self, image: Image) -> None:
        """Durably replaces all files with those of `image`. The process must have ended."""
        for child in self.root.iterdir():
            shutil.rmtree(child) if child.is_dir() else child.unlink()
        self._names, self._changes = {}, []
        for name, content in image.items():
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            file = self._names[str(path)] = _File()
            file.durable = bytearray(content)
        self._durable_names = dict(self._names)

    # -- directory entries

    def _change(self, change: Change) -> None:
        self._changes.append(change)
        _rename(self._names, [change])

    def _persist_names(self, changes: Iterable[Change]) -> None:
        _rename(self._durable_names, changes)

    # -- Disk

    def create(self, path: Path, size_bytes: int = 0, mode: int = 0o644) -> int:
        self._step("create")
        fd = super().create(path, size_bytes, mode)
        file = self._fds[fd] = _File()
        self._change(("set", str(path), file))
        if size_bytes:
            self._note(fd, size_bytes, None)
        return fd

    def open(self, path: Path) -> int:
        self._step("open")
        fd = super().open(path)
        self._fds[fd] = self._names[str(path)]
        return fd

    def allocate(self, fd: int, size_bytes: int) -> None:
        self._step("create")
        super().truncate(fd, size_bytes)
        self._note(fd, size_bytes, None)

    def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
        self._step("write")
        super().write(fd, data, offset)
        self._note(fd, offset, bytes(data))

    def truncate(self, fd: int, size_bytes: int) -> None:
        self._step("create")
        super().truncate(fd, size_bytes)
        self._note(fd, size_bytes, None)

    def _note(self, fd: int, at: int, data: bytes | None) -> None:
        self._number += 1
        self._fds[fd].pending.append((self._number, at, data))

    def begin_sync(self) -> int:
        """Marks the start of an fdatasync, which need not cover later writes."""
        return self._number

    def sync(self, fd: int, begun: int | None = None) -> None:
        """Completes an fdatasync of the writes made before `begin_sync` returned `begun` (default: all writes)."""
        file = self._fds.get(fd)
        if file is None:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        try:
            self._step("sync")
        except Injected:
            file.pending = [change for change in file.pending if change[2] is None]
            raise
        file.mark_durable(self._number if begun is None else begun)

    def sync_dir(self, path: Path) -> None:
        self._step("sync_dir")
        inside = str(path) + "/"
        last = 0
        for position, (_, one, other) in enumerate(self._changes):
            if one.startswith(inside) or (isinstance(other, str) and other.startswith(inside)):
                last = position + 1
        self._persist_names(self._changes[:last])
        del self._changes[:last]

    def rename(self, old: Path, new: Path) -> None:
        self._step("rename")
        self._note_removed_trees(old, new)
        super().rename(old, new)
        self._change(("rename", str(old), str(new)))

    def _note_removed_trees(self, *directories: Path) -> None:
        """Records the files that `remove_tree` has deleted, so that they cannot reappear in a renamed directory."""
        prefixes = tuple(f"{each}/" for each in directories)
        for name in [name for name in self._names if name.startswith(prefixes) and not Path(name).exists()]:
            self._change(("unlink", name, None))

    def unlink(self, path: Path) -> None:
        self._step("unlink")
        super().unlink(path)
        self._change(("unlink", str(path), None))

    def close(self, fd: int) -> None:
        if self._fds.pop(fd, None) is not None:
            super().close(fd)


def _rename(names: dict[str, _File], changes: Iterable[Change]) -> None:
    """Applies directory changes to a table of paths. Renaming a directory moves its contents."""
    for kind, one, other in changes:
        if kind == "set":
            assert isinstance(other, _File)
            names[one] = other
        elif kind == "unlink":
            names.pop(one, None)
        else:
            assert isinstance(other, str)
            if one in names:
                names[other] = names.pop(one)
            for name in [name for name in names if name.startswith(one + "/")]:
                names[other + name[len(one) :]] = names.pop(name)
