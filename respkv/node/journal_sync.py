"""The `appendfsync` policy: when the journal is synced, and when written entries count as durable.

| `appendfsync` | the journal is synced                                     | an entry counts as durable |
| ------------- | --------------------------------------------------------- | -------------------------- |
| `always`      | after every write to it                                   | once it is synced          |
| `everysec`    | once a second                                             | once it is written         |
| `no`          | within a second of a rollover, so that segments are freed | once it is written         |

During a membership change the policy is `always`: a replica that leaves must not be the last one with a synced copy.
That holds while the cluster map shows a change in progress, and also while a shard's own Raft log shows one. The map
alone is not enough: it may arrive late, and it does not change when a leader replaces a voter that has lost its
journal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Final, Protocol

from respkv.cluster.map import ClusterMap
from respkv.config import Config
from respkv.config.live import Live
from respkv.raft.group import Group
from respkv.raft.journal import Journal
from respkv.raft.log import ShardLog

INTERVAL_S: Final = 1.0
INLINE_SYNC_BYTES_MAX: Final = 1 << 20  # a larger frame is synced in the thread, however fast the disk is
_NEEDS_SYNC: Final = attrgetter("needs_sync")

SyncDone = Callable[[int, BaseException | None], None]
"""Called with the sequence number of the last frame that a sync covered, and the error if it failed."""


class Syncer(Protocol):
    """Executes fdatasync calls and reports each result to a `SyncDone`. See `respkv.system.threads.Syncer`."""

    def request(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """Syncs `descriptors` in a background thread. `sequence` is the last frame that the sync covers."""

    def request_inline(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """Like `request`, but if the disk is fast, syncs on the event loop in the next `sync_inline`."""

    def sync_inline(self) -> float | None:
        """Executes the sync that `request_inline` has left to it, if any, and returns its duration for `record`."""

    def record(self, seconds: float) -> None:
        """Counts the duration of a sync in the statistics, and in the decision whether the disk is fast."""

    def stop(self) -> None:
        """Waits for the sync in flight and stops the background thread."""


class JournalSync:
    """Syncs one node's journal as `appendfsync` requires and tells the Raft groups when their entries are durable."""

    def __init__(
        self, live: Live, journal: Journal, groups: Mapping[int, Group], make_syncer: Callable[[SyncDone], Syncer]
    ) -> None:
        self.syncer = make_syncer(self._synced)
        self._live = live
        self._journal = journal
        self._groups = groups
        self._is_changing = False
        self._syncs_every_frame = False
        self._requested = 0  # the last frame whose sync has been requested
        live.watch(self._configure)

    def follow(self, cluster_map: ClusterMap) -> None:
        """Syncs every write, whatever `appendfsync` is, while `cluster_map` shows a membership change in progress."""
        if self._is_changing != (cluster_map.change is not None):
            self._is_changing = not self._is_changing
            self._configure(self._live.config)

    def flush(self) -> bool:
        """Writes the journal's buffered records, and syncs them or counts them as durable, as the policy requires.

        Returns whether it wrote any. If so, the caller must then call `Syncer.sync_inline`.
        """
        if not self._journal.flush():
            return False
        if self._syncs_every_frame or any(map(_NEEDS_SYNC, self._groups.values())):
            self._sync_frame()
        else:
            self._notify(self._journal.count_written())
        return True

    def retry(self) -> None:
        """Writes and syncs the records of a full journal if there is space again."""
        if self._journal.retry():
            self.request()

    def request(self) -> None:
        """Starts a background sync of everything written so far, whatever the policy is.

        No frame is requested twice: the first sync may free a segment whose descriptor the second one would still use.
        """
        journal = self._journal
        if journal.sequence > max(journal.synced, self._requested):
            self._requested = journal.sequence
            self.syncer.request(journal.start_sync(), journal.sequence)

    def tick(self) -> None:
        """Starts the periodic sync of `everysec` and `no`. Call it every `INTERVAL_S`."""
        journal, mode = self._journal, self._live.config.appendfsync
        if mode == "everysec" or (mode == "no" and journal.rolled):
            self.request()

    def _configure(self, config: Config) -> None:
        self._syncs_every_frame = config.appendfsync == "always" or self._is_changing
        if self._syncs_every_frame:
            self.request()

    def _sync_frame(self) -> None:
        journal = self._journal
        self._requested = journal.sequence
        if journal.frame_bytes <= INLINE_SYNC_BYTES_MAX:
            self.syncer.request_inline(journal.start_sync(), journal.sequence)
        else:
            self.syncer.request(journal.start_sync(), journal.sequence)

    def _synced(self, sequence: int, error: BaseException | None) -> None:
        self._notify(self._journal.sync_done(sequence, error))

    def _notify(self, logs: list[ShardLog]) -> None:
        for shard_log in logs:
            if shard_log.shard in self._groups:  # a new replica is created only after its log is durable
                self._groups[shard_log.shard].durable_advanced()
