"""Tracks which state machine of a shard applies log entries on this node, and which one serves reads.

The two differ only while an execution is suspended.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any, Literal

from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.events import Observer
from respkv.keyspace.usage import Usage
from respkv.shard.state.machine import Machine
from respkv.storage.cache import ReadCache
from respkv.storage.fetching import Fetcher

GetPlain = Callable[[int, bytes], bytes | Literal[False] | None]
"""GET's fast path, which reads a value by slot and key directly from storage.

Returns None for a missing key, and False if GET must take the slow path: normal execution as a command.
Raises `ColdRead`.
"""

_NO_CACHE = ReadCache(0)


def _needs_slow_path(slot: int, key: bytes) -> Literal[False]:
    return False


class LocalState:
    """This node's state of one shard. Both machines are None if the node holds no replica.

    Args:
        on_change: called after `reader` or a fast path may have changed.
        on_slot_epoch: called after `slot_epoch` has changed, whether by an entry, a snapshot or `use`.

    Attributes:
        writer: the machine that executes commands and applies entries.
        reader: the machine that serves reads. It is `writer`, except while an execution is suspended. Changes made
            meanwhile by `observe`, `track_usage` and `set_encodings` do not affect that execution.
        get_plain, get_cached: the fast paths for GET, with and without disk access.
        slot_epoch: the slot epoch that the replica has applied, or None without a replica.
    """

    def __init__(self, on_change: Callable[[], None], on_slot_epoch: Callable[[], None]) -> None:
        self.on_change = on_change
        self.on_slot_epoch = on_slot_epoch
        self.writer: Machine | None = None
        self.reader: Machine | None = None
        self.fetcher = Fetcher()
        self.get_plain: GetPlain = _needs_slow_path
        self.get_cached = _NO_CACHE.get_cached
        self.slot_epoch: int | None = None
        self._unguarded: tuple[GetPlain, Callable[[bytes], Any]] = self.get_plain, self.get_cached
        self._observer: Observer | None = None
        self._usage: Usage | None = None
        self._encodings = Encodings()
        self._avoids_plain_reads = False

    def use(self, machine: Machine | None) -> None:
        """Makes `machine` both the writer and the reader, for example after a snapshot was installed."""
        self.writer = machine
        self.fetcher = Fetcher() if machine is None else machine.fetcher
        self.read_from(machine)
        self.follow_slot_epoch()

    def follow_slot_epoch(self) -> None:
        """Adopts the writer's slot epoch."""
        epoch = None if self.writer is None else self.writer.slot_epoch
        if epoch != self.slot_epoch:
            self.slot_epoch = epoch
            self.on_slot_epoch()

    def refresh(self) -> None:
        """Rebuilds the fast paths, after the settings have changed."""
        self.read_from(self.reader)

    def read_from(self, machine: Machine | None) -> None:
        """Makes `machine` serve reads, and gives it the current settings."""
        self.reader = machine
        self._unguarded = _needs_slow_path, _NO_CACHE.get_cached
        if machine is not None:
            self._configure(machine)
        self.follow_locks()
        self.on_change()

    def _configure(self, machine: Machine) -> None:
        observer, usage = self._observer, self._usage
        if observer is not None and machine is not self.writer:  # the original holds the suspended execution's events
            observer = copy(observer)
            observer.clear()
        machine.db.observer, machine.db.usage, machine.db.encodings = observer, usage, self._encodings
        if self._avoids_plain_reads:
            return
        if usage is None:
            self._unguarded = machine.get_plain, machine.cache.get_cached
        else:
            self._unguarded = usage.recording_uses(machine.get_plain), usage.recording_hits(machine.cache.get_cached)

    def follow_locks(self) -> None:
        """Adapts the fast paths after `Locks.are_held` has changed. They check no lock while none is held."""
        self.get_plain, self.get_cached = self._unguarded
        if self.reader is not None and self.reader.locks.are_held:
            self._bypass_locked_keys(self.reader.locks.covers)

    def _bypass_locked_keys(self, is_locked: Callable[[bytes], bool]) -> None:
        """Makes GET's fast paths decline the locked keys."""
        get_plain, get_cached = self.get_plain, self.get_cached
        self.get_plain = lambda slot, key: False if is_locked(key) else get_plain(slot, key)
        self.get_cached = lambda key: None if is_locked(key) else get_cached(key)

    def observe(self, observer: Observer | None) -> None:
        """Reports key changes to `observer`, for keyspace notifications and client-side caching. None stops that."""
        self._observer = observer
        self.refresh()

    def is_observed(self) -> bool:
        """Whether clients' writes cause invalidations or keyspace events, which must precede their replies."""
        return self._observer is not None and self._observer.reports_writes

    def track_usage(self, usage: Usage | None) -> None:
        """Records key accesses in `usage` from now on, for eviction or idle times. None stops recording."""
        self._usage = usage
        self.refresh()

    def set_encodings(self, encodings: Encodings) -> None:
        """Sets the size limits of Redis's compact encodings, such as `hash-max-listpack-entries`."""
        self._encodings = encodings
        self.refresh()

    def avoid_plain_reads(self, is_corrupt: bool) -> None:
        """Disables GET's fast paths while the replica `is_corrupt`.

        Only normal execution lets another replica answer a read of a corrupt value.
        """
        if is_corrupt != self._avoids_plain_reads:
            self._avoids_plain_reads = is_corrupt
            self.refresh()
