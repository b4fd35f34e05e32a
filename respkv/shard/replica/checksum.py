"""Computes the checksum of a range of a replica's buckets at an exact log index, while later entries are applied.

The checksum is the sum, over all stored keys, of the SHA-1 of `key length, type, expiry, key, value`. It includes
internal keys (pages of large collections, scripts, functions and cluster-wide state) and expired keys that no log entry
has deleted yet, so it depends neither on clocks nor on the layout of files. It is computed from a frozen view
(`respkv.storage`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from hashlib import sha1
from pathlib import Path
from typing import Final

from respkv.keyspace.suspension import Suspender
from respkv.shard.replica.replica import Replica
from respkv.storage.engine import FrozenView
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch
from respkv.storage.record import MARKER
from respkv.storage.unreadable import marker_error
from respkv.system.threads import Worker

_HEAD: Final = struct.Struct("<IBq")  # key length, type, expiry in ms
_CHECKSUM_BYTES: Final = 20
_SLICE_S: Final = 0.001
_WRITTEN_BYTES_MAX: Final = 256 << 20
_CORRUPT: Final = "its data files are corrupt"


class Checksum:
    """The checksum (`value`) and the number of keys (`keys`) of a frozen view.

    Both are final once the iterator `steps` is exhausted. Each step reads one chunk of a value, and raises
    `Damaged` if that is unreadable. `path` is the data directory.
    """

    def __init__(self, view: FrozenView, path: Path = Path()) -> None:
        self.keys = 0
        self._path = path
        self.steps = self._compute(view)
        self._total = 0

    @property
    def value(self) -> bytes:
        return (self._total % (1 << 8 * _CHECKSUM_BYTES)).to_bytes(_CHECKSUM_BYTES)

    def _compute(self, view: FrozenView) -> Iterator[None]:
        for key, record_type, expire_ms, chunks in view:
            if record_type == MARKER:
                raise marker_error(self._path, key)
            hashed = sha1(_HEAD.pack(len(key), record_type, expire_ms) + key, usedforsecurity=False)
            for chunk in chunks:
                hashed.update(chunk)
                yield
            self._total += int.from_bytes(hashed.digest())
            self.keys += 1


class ChecksumJob:
    """Waits until `replica` has applied entry `index`, freezes `buckets`, and computes their checksum incrementally.

    A replica can have only one unfinished job. The view is closed on the thread of `worker`, because that may free the
    disk blocks of files that a Bitcask merge has deleted.

    Attributes:
        checksum: None until the replica has reached the index.
        problem: why the job has failed; empty otherwise.
    """

    def __init__(self, replica: Replica, index: int, buckets: range, worker: Worker) -> None:
        self.replica = replica
        self.checksum: Checksum | None = None
        self.problem = ""
        self.is_done = False
        self._index = index
        self._buckets = buckets
        self._worker = worker
        self._view: FrozenView | None = None
        self._suspender = Suspender()
        self._has_begun = False
        self._slice_ends_at = 0.0
        self._now = replica.group.clock.now
        self._written_bytes = replica.engine.written_bytes
        self._had_space = self._has_space
        replica.watch_entries(self._before_apply)
        self.poll()

    @property
    def _has_space(self) -> bool:
        return self.replica.handle.admission.restrictions["disk"] is None and not self.replica.space.lacks_space

    @property
    def is_urgent(self) -> bool:
        """Whether the job should end soon, because its view keeps merged files on the disk."""
        return self.replica.engine.written_bytes - self._written_bytes > _WRITTEN_BYTES_MAX or not self._has_space

    def poll(self) -> None:
        """Freezes the buckets if the replica has applied entry `index`.

        That normally happens just before the next entry is applied, but an idle shard has no next entry.
        """
        if self.replica.repair.discard.need is not None:
            self.finish("it is waiting to discard its files")
        elif self.replica.repair.replacement.is_required:
            self.finish(_CORRUPT)
        elif self._had_space and not self._has_space:
            self.finish("it needed the disk space of the files that it was reading")
        elif self.checksum is None and not self.is_done and self.replica.group.applied >= self._index:
            self._freeze()

    def _before_apply(self, index: int) -> None:
        if index > self._index:
            self._freeze()

    def _freeze(self) -> None:
        self.replica.watch_entries(None)
        engine = self.replica.engine
        if self.replica.store.shortage is not None:
            self.finish("it has no disk space to open its data files")
            return
        if engine.closed or engine.applied > self._index:
            self.finish("it is being refilled, or has passed the requested log index")
            return
        try:
            self._view = engine.freeze(self._buckets)
        except OSError as error:
            self.finish(f"it cannot open its data files: {error.strerror}")
        else:
            self.checksum, self._suspender = Checksum(self._view, engine.path), Suspender(fetcher=engine.fetcher)

    def advance(self) -> Fetch | None:
        """Continues computing the checksum for one time slice. Returns the disk read that it then waits for, if any."""
        self._slice_ends_at = self._now() + _SLICE_S
        has_begun, self._has_begun = self._has_begun, True
        try:
            if not (self._suspender.resume() if has_begun else self._suspender.begin(self._compute)):
                return self._suspender.fetch
        except Damaged:  # the engine has reported it to the replica, which repairs itself
            self.replica.maintenance.scrub()  # the rest of the data may not be compared
            self.finish(_CORRUPT)
        except OSError as error:
            self.finish(f"it cannot read its data files: {error.strerror}")
        else:
            self.finish()
        return None

    def _compute(self) -> None:
        assert self.checksum is not None
        for _ in self.checksum.steps:
            if self._now() >= self._slice_ends_at:
                self._suspender.wait()

    def finish(self, problem: str = "") -> None:
        """Ends the job and releases its view. Does nothing if it has ended already."""
        if self.is_done:
            return
        self.is_done, self.problem = True, problem
        self.replica.watch_entries(None)
        self._suspender.abandon()
        if problem:
            self.checksum = None
        if self._view is not None:
            self._worker.submit(self._view.close, lambda _error: None)
            self._view = None
