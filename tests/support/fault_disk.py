"""A disk on real files whose calls a test can record, intercept or fail, and its subclass that can also lose power.

disk = FaultDisk()
writes = disk.record("write sync")
with disk.fail("create", errno.ENOSPC, when=lambda call: call.path.suffix == ".hint") as fault:
    ...
assert fault.hits == 1

disk = PowerLossDisk(tmp_path, Random(seed))
with pytest.raises(ProcessDied), disk.die_after(calls=3):
    ...
disk.lose_power()
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import NamedTuple

from respkv.fileio.disk import Disk
from tests.support.damage import Damage

CHANGES = "create allocate write truncate sync sync_dir rename unlink remove_dir"
"""The methods that modify the disk."""
_METHODS = {*CHANGES.split(), "open", "close", "read", "free_bytes"}
_ALL = float("inf")

Image = dict[str, bytes]
"""The content of each file, by relative path."""


class ProcessDied(SystemExit):
    """Ends the simulated process. As a `SystemExit`, it is caught neither by the code under test nor by a task."""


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
    """Skips syncs, but hooks see them.

    Attributes:
        free: what `free_bytes` reports: a number, a function of the directory, or None for the real free space.
        descriptors: those that were created or opened, and not yet closed.
    """

    def __init__(self, *, free=None):
        self.free = free
        self.descriptors = set()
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
                self._store(call.fd, call.data[: len(call.data) // 2], call.offset)
            raise OSError(error, os.strerror(error), str(call.path)) if isinstance(error, int) else error

        return self.before(methods, action, **matching)

    def die_after(self, calls):
        """Allows this many more changes. Each later one raises `ProcessDied`. Returns the `Hook`."""
        return self.fail(CHANGES, ProcessDied, skip=calls)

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

    def create_unnamed(self, directory):
        self._intercept("create", directory)
        self.descriptors.add(fd := super().create_unnamed(directory))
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

    def can_read_cached(self, fd):
        return True

    def read_cached(self, fd, size_bytes, offset):
        return self.read(fd, size_bytes, offset)

    def allocate(self, fd, size_bytes):
        self._intercept("allocate", fd, 0, size_bytes)
        super().allocate(fd, size_bytes)

    def write(self, fd, data, offset):
        self._intercept("write", fd, offset, len(data), data)
        self._store(fd, data, offset)

    _store = Disk.write

    def truncate(self, fd, size_bytes):
        self._intercept("truncate", fd, 0, size_bytes)
        super().truncate(fd, size_bytes)

    def sync(self, fd):
        self._intercept("sync", fd)

    def sync_dir(self, path):
        self._intercept("sync_dir", path)

    def rename(self, old, new):
        self._intercept("rename", old)
        super().rename(old, new)

    def unlink(self, path):
        self._intercept("unlink", path)
        super().unlink(path)

    def remove_dir(self, path):
        self._intercept("remove_dir", path)
        super().remove_dir(path)


class PowerLossDisk(FaultDisk):
    """Tracks what a power loss may keep of the files under `root`. Files that exist at first count as durable.

    The real files act as the page cache: every reader sees every write, and a dead process loses nothing. Of the
    unsynced changes, a power loss keeps:

    - Any subset of the writes, each of which may lack its start or its end. With `page_bytes`, it instead keeps a
      prefix of the writes to each page, the last of which may lack its end.
    - A prefix of each file's size changes.
    - A prefix of the directory changes, as a journaling file system does. `sync_dir` makes all of them durable up to
      the last one under that directory.

    After a failed sync the written pages count as clean, as in Linux: they stay readable, and no later sync writes
    them. Changes that bypass the disk are not tracked.
    """

    def __init__(self, root, rng=None, page_bytes=None):
        super().__init__()
        self.root = root
        self.rng = rng or Random(0)
        self._page_bytes = page_bytes
        self._number = 0  # of the last change to any file
        self._open_files = {}
        root.mkdir(parents=True, exist_ok=True)
        self._track({path: path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()})

    def _track(self, contents):
        self._names = {str(path): _File(content) for path, content in contents.items()}
        self._durable_names = dict(self._names)
        self._name_changes = []  # (path, a new `_File` | its new path | None if it was deleted)

    def image(self) -> Image:
        """Returns a copy of all files. The process must have ended."""
        return {
            os.path.relpath(name, self.root): Path(name).read_bytes() for name in self._names if Path(name).exists()
        }

    def install(self, image: Image):
        """Durably replaces all files with those of `image`. The process must have ended."""
        for child in self.root.iterdir():
            shutil.rmtree(child) if child.is_dir() else child.unlink()
        contents = {self.root / name: content for name, content in image.items()}
        for path, content in contents.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        self._track(contents)

    def lose_power(self, *, keeps_some=True):
        """Replaces the real files with what a power loss leaves. The process must have ended.

        With `keeps_some`, a random part of the unsynced changes survives.
        """
        rng, names = self.rng, self._durable_names
        if not keeps_some:
            self._name_changes = []
            for file in names.values():
                file.pending = []
        count = len(self._name_changes)
        _change_names(names, self._name_changes[: rng.choice((0, count, rng.randint(0, count)))])
        shutil.rmtree(self.root)
        self.root.mkdir()
        self.install(
            {
                os.path.relpath(name, self.root): file.after_power_loss(rng, self._page_bytes)
                for name, file in names.items()
            }
        )

    def drop_unsynced_writes(self):
        """Ensures that no write so far becomes durable, unless it already is. Other changes still may."""
        for file in (*self._names.values(), *self._durable_names.values()):
            file.drop_writes()

    def flip_bit(self, path, at):
        self.damage(path, Damage.BIT, at)

    def damage(self, path, kind, at=0):
        """Silently damages a file, both in the page cache and on the disk. `kind` is a `Damage`."""
        kind.apply(path, at)
        file = self._names.get(str(path), _File())  # RocksDB's own files are not tracked
        if kind is Damage.DELETED:
            self._note_name(path, None)
            self._durable_names.pop(str(path), None)
        else:
            file.durable[:] = kind.of(file.durable, at)

    def close_all(self):
        """Closes the descriptors that the process left open."""
        for fd in list(self._open_files):
            self.close(fd)

    def _note(self, fd, at, data):
        self._number += 1
        self._open_files[fd].pending.append((self._number, at, data))

    def _note_name(self, path, change):
        self._name_changes.append((str(path), change))
        _change_names(self._names, self._name_changes[-1:])

    def create(self, path, size_bytes=0, mode=0o644):
        fd = super().create(path, size_bytes, mode)
        file = self._open_files[fd] = _File()
        self._note_name(path, file)
        if size_bytes:
            self._note(fd, size_bytes, None)
        return fd

    def create_unnamed(self, directory):
        fd = super().create_unnamed(directory)
        self._open_files[fd] = _File()
        return fd

    def open(self, path):
        fd = super().open(path)
        self._open_files[fd] = self._names[str(path)]
        return fd

    def close(self, fd):
        if self._open_files.pop(fd, None) is not None:
            super().close(fd)

    def allocate(self, fd, size_bytes):
        self._intercept("allocate", fd, 0, size_bytes)
        Disk.truncate(self, fd, size_bytes)  # a sparse file takes no memory on tmpfs
        self._note(fd, size_bytes, None)

    def _store(self, fd, data, offset):
        super()._store(fd, data, offset)
        self._note(fd, offset, bytes(data))

    def truncate(self, fd, size_bytes):
        super().truncate(fd, size_bytes)
        self._note(fd, size_bytes, None)

    def begin_sync(self):
        """Marks the start of an fdatasync, which need not cover later writes."""
        return self._number

    def sync(self, fd, begun=_ALL):
        """Completes an fdatasync of the writes made before `begin_sync` returned `begun`."""
        file = self._open_files.get(fd)
        if file is None:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        try:
            super().sync(fd)
        except OSError:
            file.drop_writes()
            raise
        file.mark_durable(begun)

    def sync_dir(self, path):
        super().sync_dir(path)
        inside, count = f"{path}/", 0
        for position, (name, change) in enumerate(self._name_changes, 1):
            if name.startswith(inside) or (isinstance(change, str) and change.startswith(inside)):
                count = position
        _change_names(self._durable_names, self._name_changes[:count])
        del self._name_changes[:count]

    def rename(self, old, new):
        # `remove_tree` bypasses the disk. The files that it has deleted must not reappear in a renamed directory.
        prefixes = f"{old}/", f"{new}/"
        removed = [name for name in self._names if name.startswith(prefixes) and not Path(name).exists()]
        super().rename(old, new)
        for name in removed:
            self._note_name(name, None)
        self._note_name(old, str(new))

    def link(self, file, new):
        super().link(file, new)
        self._note_name(new, self._names.get(str(file)) or _File(file.read_bytes()))

    def unlink(self, path):
        super().unlink(path)
        self._note_name(path, None)


class _File:
    """One file's durable content and its unsynced changes: (number, offset, data) or (number, new size, None)."""

    __slots__ = ("durable", "pending")

    def __init__(self, content=b""):
        self.durable = bytearray(content)
        self.pending = []

    def mark_durable(self, up_to):
        """Makes all changes up to number `up_to` durable."""
        count = 0
        for number, at, data in self.pending:
            if number > up_to:
                break
            _change_content(self.durable, at, data)
            count += 1
        del self.pending[:count]

    def drop_writes(self):
        self.pending = [change for change in self.pending if change[2] is None]

    def after_power_loss(self, rng, page_bytes):
        """Returns the content after a power loss. Recorded simulation seeds depend on the order of the random draws."""
        content, keep = bytearray(self.durable), rng.choice((0.0, 0.5, 0.5, 0.9, 1.0))
        sizes = [number for number, _, data in self.pending if data is None]
        kept_sizes = sizes[: rng.randint(0, len(sizes))]
        first_lost = {}  # by page, the number of the first write that is lost or torn
        for number, at, data in self.pending:
            if data is None:
                if number in kept_sizes:
                    _change_content(content, at, None)
            elif page_bytes:
                for start in range(at - at % page_bytes, at + len(data), page_bytes):
                    if start not in first_lost:
                        first_lost[start] = _ALL if rng.random() < keep else rng.choice(self._writes(start, page_bytes))
                    part = data[max(0, start - at) : start + page_bytes - at]
                    if number < first_lost[start]:
                        _change_content(content, max(at, start), part)
                    elif number == first_lost[start] and rng.random() < 0.5:
                        _change_content(content, max(at, start), part[: rng.randrange(len(part) + 1)])
            elif rng.random() < keep:
                _change_content(content, at, data)
            elif rng.random() < 0.5:
                cut = rng.randint(0, len(data))
                _change_content(content, *rng.choice(((at, data[:cut]), (at + cut, data[cut:]))))
        return bytes(content)

    def _writes(self, start, size_bytes):
        """Returns the numbers of the unsynced writes that overlap this range."""
        end = start + size_bytes
        return [number for number, at, data in self.pending if data is not None and at < end and at + len(data) > start]


def _change_content(content, at, data):
    """Writes `data` at the offset `at`. Without data, sets the size to `at`."""
    if at > len(content):
        content.extend(bytes(at - len(content)))
    if data is None:
        del content[at:]
    else:
        content[at : at + len(data)] = data


def _change_names(names, changes):
    """Applies directory changes to a table of files by path. Renaming a directory moves its contents."""
    for path, change in changes:
        if change is None:
            names.pop(path, None)
        elif isinstance(change, _File):
            names[path] = change
        elif path in names:
            names[change] = names.pop(path)
        else:
            for name in [name for name in names if name.startswith(f"{path}/")]:
                names[change + name[len(path) :]] = names.pop(name)
