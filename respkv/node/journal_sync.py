"""The `appendfsync` policy: when the journal is synced, and when written entries count as durable.

| `appendfsync` | the journal is synced                                     | an entry counts as durable |
| ------------- | --------------------------------------------------------- | -------------------------- |
| `always`      | after every write to it                                   | once it is synced          |
| `everysec`    | once a second                                             | once it is written         |
| `no`          | within a second of a rollover, so that segments are freed | once it is written         |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from respkv.config import Config
from respkv.config.live import Live
from respkv.raft.group import Group
from respkv.raft.journal import Journal
from respkv.raft.log import ShardLog

INTERVAL_S: Final = 1.0
INLINE_SYNC_BYTES_MAX: Final = 1 << 20  # a larger frame is synced in the thread, however fast the disk is

SyncDone = Callable[[int, BaseException | None], None]
"""Called with the sequence number of the last frame that a sync covered, and the error if it failed."""


class Syncer(Protocol):
    """Executes fdatasync calls and reports each result to a `SyncDone`. See `respkv.system.threads.Syncer`."""

    def request(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """Syncs in the background."""

    def request_at_once(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """Syncs in the next `end_iteration` if the disk is fast, and otherwise in the background."""

    def end_iteration(self) -> None:
        """Executes the inline sync of this loop iteration, if one was requested."""

    def stop(self) -> None:
        """Waits for the sync in flight and stops."""


class JournalSync:
    """Syncs one node's journal as `appendfsync` requires and tells the Raft groups when their entries are durable."""

    def __init__(
        self, live: Live, journal: Journal, groups: Mapping[int, Group], make_syncer: Callable[[SyncDone], Syncer]
    ) -> None:
        self.syncer = make_syncer(self._synced)
        self._live = live
        self._journal = journal
        self._groups = groups
        live.watch(self._configure)

    def request(self) -> None:
        """Starts a background sync of everything written so far, whatever the policy is."""
        journal = self._journal
        if journal.sequence > journal.synced:
            self.syncer.request(journal.ask_sync(), journal.sequence)

    def tick(self) -> None:
        """Starts the periodic sync of `everysec` and `no`. Call it every `INTERVAL_S`."""
        journal, mode = self._journal, self._live.config.appendfsync
        if mode == "everysec" or (mode == "no" and journal.rolled):
            self.syncer.request(journal.ask_sync(), journal.sequence)

    def _configure(self, config: Config) -> None:
        if config.appendfsync == "always":
            self._journal.sync_request = self._sync_frame
            self.request()
        else:
            self._journal.sync_request = self._count_as_durable

    def _sync_frame(self, descriptors: tuple[int, ...], sequence: int) -> None:
        if self._journal.frame_bytes <= INLINE_SYNC_BYTES_MAX:
            self.syncer.request_at_once(descriptors, sequence)
        else:
            self.syncer.request(descriptors, sequence)

    def _count_as_durable(self, _descriptors: tuple[int, ...], _sequence: int) -> None:
        self._notify(self._journal.count_written())

    def _synced(self, sequence: int, error: BaseException | None) -> None:
        self._notify(self._journal.sync_done(sequence, error))

    def _notify(self, logs: list[ShardLog]) -> None:
        for shard_log in logs:
            self._groups[shard_log.shard].durable_advanced()
