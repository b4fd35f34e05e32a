"""A scenario that makes every kind of disk call that Bitcask has."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from respkv.constants.tunables import Tunables
from respkv.fileio.disk import Disk
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.record import Record

State = dict[bytes, Record]
SEGMENT_BYTES = 2048
CACHE_BYTES = 8192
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
                fd = self.disk.create(incoming / file.name)
                try:
                    self.disk.write(fd, os.pread(file.fd, file.length, 0), 0)  # `install` must sync it
                finally:
                    self.disk.close(fd)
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
