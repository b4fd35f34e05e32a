"""A disk that can lose power, and a scenario that makes every kind of call that Bitcask has.

`CrashDisk` tracks, alongside the real files, the synced content and the pending writes and directory changes. Power
loss keeps an arbitrary part of what is pending: writes in any combination and possibly torn, truncations and directory
changes in order. A failed sync drops the pending writes: they remain readable, but no later sync makes them durable.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

from respkv.fileio.disk import Disk
from respkv.storage import Bitcask, Record
from respkv.tunables import Tunables

State = dict[bytes, Record]
SEGMENT_BYTES = 2048
CACHE_BYTES = 3 * 4096  # a third goes to the tail cache: one page, which covers two data files
LAYOUT: dict[str, Any] = {"buckets": 7, "groups": [range(3), range(3, 7)]}
LARGE_BYTES = 30
TUNABLES = Tunables(
    large_string_bytes=LARGE_BYTES,
    string_deltas_max=2,
    delta_cost_bytes=0,
    delta_pieces_max=8,
    batch_rewritten_bytes_max=6000,
    data_file_numbers_max=100,
)
"""With these, deltas are joined, strings rewritten and file numbers reused within a few steps."""


class PowerCutError(Exception):
    """Simulated power loss."""


class CrashFile:
    """One file's durable content and its pending changes: writes as (at, data), truncations as (size, None)."""

    def __init__(self, content: bytes = b"") -> None:
        self.durable = content
        self.pending: list[tuple[int, bytes | None]] = []

    def after(self, keep: list[bool], torn: Callable[[int], tuple[int, int]]) -> bytes:
        content = bytearray(self.durable)
        for (at, data), kept in zip(self.pending, keep, strict=True):
            if not kept:
                continue
            if data is None:
                del content[at:]
                content.extend(bytes(at - len(content)))
            else:
                start, stop = torn(len(data))  # unwritten bytes keep their old content
                at, data = at + start, data[start:stop]
                content.extend(bytes(max(0, at + len(data) - len(content))))
                content[at : at + len(data)] = data
        return bytes(content)


class CrashDisk(Disk):
    def __init__(self, root: Path) -> None:
        self.root = root
        self.files: dict[str, CrashFile] = {}
        self.durable_names: dict[str, CrashFile] = {}
        self.name_changes: list[tuple[str, str, CrashFile | None]] = []  # (from, to, file); to is "" when removed
        self.open_files: dict[int, CrashFile] = {}
        self.calls_left = -1  # power is lost after this many calls; never if negative
        self.calls = 0
        self.failing_sync = -1  # index of the sync that fails, from 0
        self.syncs = 0
        for path in sorted(root.rglob("*")):
            if path.is_file() and path.name != "lock":
                self.adopt(path)

    def adopt(self, path: Path) -> None:
        """Registers an existing file as durable."""
        self.files[self._name(path)] = self.durable_names[self._name(path)] = CrashFile(path.read_bytes())

    def _name(self, path: Path) -> str:
        return str(path.relative_to(self.root))

    def _call(self) -> None:
        self.calls += 1
        if self.calls_left == 0:
            raise PowerCutError
        self.calls_left -= 1

    def create(self, path: Path, size_bytes: int = 0, mode: int = 0o644) -> int:
        self._call()
        fd = super().create(path, size_bytes, mode)
        file = CrashFile()
        if size_bytes:
            file.pending.append((size_bytes, None))
        self.files[self._name(path)] = self.open_files[fd] = file
        self.name_changes.append(("", self._name(path), file))
        return fd

    def open(self, path: Path) -> int:
        fd = super().open(path)
        self.open_files[fd] = self.files[self._name(path)]
        return fd

    def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
        self._call()
        self.open_files[fd].pending.append((offset, bytes(data)))
        super().write(fd, data, offset)

    def truncate(self, fd: int, size_bytes: int) -> None:
        self._call()
        self.open_files[fd].pending.append((size_bytes, None))
        super().truncate(fd, size_bytes)

    def sync(self, fd: int) -> None:
        self._call()
        file = self.open_files[fd]
        self.syncs += 1
        if self.syncs - 1 == self.failing_sync:
            file.pending = [(at, data) for at, data in file.pending if data is None]
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        file.durable = file.after([True] * len(file.pending), _whole)
        file.pending = []

    def sync_dir(self, path: Path) -> None:
        self._call()
        self.durable_names = _renamed(self.durable_names, self.name_changes)
        self.name_changes = []

    def rename(self, old: Path, new: Path) -> None:
        self._call()
        super().rename(old, new)
        self.name_changes.append((self._name(old), self._name(new), None))
        self.files = _renamed(self.files, self.name_changes[-1:])

    def unlink(self, path: Path) -> None:
        self._call()
        super().unlink(path)
        self.name_changes.append((self._name(path), "", None))
        self.files.pop(self._name(path), None)

    def remove_dir(self, path: Path) -> None:
        self._call()
        super().remove_dir(path)

    def close(self, fd: int) -> None:
        self.open_files.pop(fd, None)
        super().close(fd)

    def power_cut(self, rng: random.Random, target: Path) -> None:
        """Writes to `target` what the disk would hold after a power loss at this moment."""
        mode = rng.choice(["nothing more", "everything", "some"])
        share = {"nothing more": 0.0, "everything": 1.0, "some": rng.random()}[mode]
        changes = round(len(self.name_changes) * share)
        for name, file in _renamed(self.durable_names, self.name_changes[:changes]).items():
            truncations = rng.randint(0, len(file.pending)) if mode == "some" else len(file.pending)
            keep = [
                rng.random() < share if data is not None else share > 0 and position < truncations
                for position, (_at, data) in enumerate(file.pending)
            ]
            path = target / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.after(keep, (lambda size: _torn(size, rng)) if mode == "some" else _whole))
        target.mkdir(exist_ok=True)


def _whole(size: int) -> tuple[int, int]:
    return 0, size


def _torn(size: int, rng: random.Random) -> tuple[int, int]:
    """Chooses the part of a write that reaches the disk."""
    cut = rng.randint(0, size)
    return rng.choice([(0, size), (0, size), (0, cut), (cut, size)])


def _renamed(names: dict[str, CrashFile], changes: list[tuple[str, str, CrashFile | None]]) -> dict[str, CrashFile]:
    names = dict(names)
    for old, new, file in changes:
        if file is not None:
            names[new] = file
        elif old in names:
            moved = names.pop(old)
            if new:
                names[new] = moved
        elif new:  # a directory
            for name in [name for name in names if name.startswith(old + "/")]:
                names[new + name[len(old) :]] = names.pop(name)
    return names


def open_cask(path: Path, disk: Disk) -> Bitcask:
    return Bitcask(path, **LAYOUT, segment_bytes=SEGMENT_BYTES, disk=disk, cache_bytes=CACHE_BYTES, tunables=TUNABLES)


def contents(cask: Bitcask) -> State:
    found = {key: cask.get(key) for key in cask}
    assert cask.expires == {key: one.expire_ms for key, one in found.items() if one and one.expire_ms}
    return {key: one for key, one in found.items() if one}


class WriteScenario:
    """A scenario of writes, rollovers, seals, merges, a clear and an install, and the states valid after power loss."""

    def __init__(self, root: Path, disk: Disk) -> None:
        self.root = root
        self.path = root / "log"
        self.disk = disk
        self.states: dict[int, State] = {0: {}}
        self.synced = 0
        self.cask: Bitcask | None = None

    def run(self) -> None:
        cask = self.cask = open_cask(self.path, self.disk)
        for number in range(30):
            self._write(cask, number)
        self._merge(cask)
        batch = cask.batch()
        batch.clear()
        batch.put(b"after", b"clear")
        cask.commit(batch, cask.applied + 1, 1, 1)
        self._note(cask)
        for number in range(30, 60):
            self._write(cask, number)
            if number % 10 == 0:
                batch = cask.batch()
                batch.clear(b"key:%d" % number)
                cask.commit(batch, cask.applied + 1, 1, 1)
                self._note(cask)
        self._merge(cask)
        for number in range(60, 80):
            self._write(cask, number)
        with cask.snapshot() as snapshot:
            incoming = self.root / "incoming"
            incoming.mkdir()
            for file in snapshot.files:
                (incoming / file.name).write_bytes(os.pread(file.fd, file.length, 0))
                if isinstance(self.disk, CrashDisk):
                    self.disk.adopt(incoming / file.name)
        snapshot_state, snapshot_index = contents(cask), cask.applied
        self._write(cask, 80)
        cask.flush()
        cask.close()
        self.cask = None
        self.synced = snapshot_index
        Bitcask.install(self.path, incoming, self.disk)
        cask = self.cask = open_cask(self.path, self.disk)
        assert contents(cask) == snapshot_state
        self.states = {snapshot_index: snapshot_state}
        for number in range(81, 100):
            self._write(cask, number)
        cask.close()
        self.cask = None
        self.synced = cask.applied

    def _write(self, cask: Bitcask, number: int) -> None:
        batch = cask.batch()
        batch.put(b"key:%d" % (number % 11), b"%d" % number * 40, expire_ms=number % 3)
        batch.delete(b"key:%d" % ((number + 5) % 11))
        long = b"long:%d" % (number % 2)
        if cask.measure(long, cask.bucket_of(long)) is None:
            batch.put(long, b"%d" % number * 150)
        else:
            patch = batch.patch(long)
            patch.expire_ms = number % 4
            if number % 3:
                patch.write(number * 5, b"%d" % number * 20)
        before = dict(self.states[max(self.states)])
        after = before | {key: one for key in batch.changes if (one := batch.get(key))}
        self.states[cask.applied + 1] = {key: one for key, one in after.items() if batch.has(key)}
        cask.commit(batch, cask.applied + 1, 1, number)
        if number % 4 == 0:
            cask.flush()
            self.synced = cask.synced

    def _note(self, cask: Bitcask) -> None:
        self.states[cask.applied] = contents(cask)

    def _merge(self, cask: Bitcask) -> None:
        cask.merge()
        self.synced = max(self.synced, cask.synced)
