"""Keeps a replica running on a full disk: halts it, and resumes it when there is space again.

A halted replica stores no entries. It still follows its leader's heartbeats (`respkv.raft.follower`) and accepts a
snapshot that fits, and its node forwards commands as if it had no replica. A replica halts for one of three causes:

| cause                                                   | it votes | it may lead       | it resumes when             |
| ------------------------------------------------------- | -------- | ----------------- | --------------------------- |
| its node saves the last free space, and it is not       | yes      | yes, which        | there is more space, or the |
| needed (`respkv.server.limits.degradation`)             |          | resumes it        | shard needs it              |
| the journal is full (`respkv.raft.journal`)             | no       | if no other could | the journal is written      |
| a write of the storage engine has found the disk full   | yes      | no                | the engine is reopened      |

Nothing acknowledged is lost. A follower acknowledges only what its journal has stored, and the log is trimmed only as
far as the engine has synced. A failed engine is therefore recovered as after a crash: it is reopened, and the entries
that it lacks are applied again. That blocks the node for as long as the replica takes to open at startup. Opening
needs space too. Without it, the replica stays halted, with an empty placeholder for its engine.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import structlog

from respkv.fileio.disk import Disk, is_out_of_descriptors, is_out_of_space
from respkv.raft.group import Group
from respkv.raft.journal import Journal
from respkv.raft.timing import NEVER
from respkv.shard.handle import ShardHandle
from respkv.storage.engine import Engine
from respkv.storage.errors import Failed

log = structlog.get_logger()

PROBE_BYTES: Final = 1 << 20
PROBE_EVERY_S: Final = 1.0
REOPEN_BACKOFF_MAX_S: Final = 60.0


class SpaceGuard:
    """Halts and resumes one replica.

    Args:
        engine: returns the replica's current storage engine.
        reopen: closes that engine without a sync, and makes the replica use its files again.
        fatal: stops the node.

    Attributes:
        errno: the number of the disk error that has caused `lacks_space`, if any.
    """

    def __init__(
        self,
        group: Group,
        handle: ShardHandle,
        journal: Journal,
        disk: Disk,
        *,
        engine: Callable[[], Engine],
        reopen: Callable[[], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self.errno: int | None = None
        self._group = group
        self._handle = handle
        self._journal = journal
        self._disk = disk
        self._engine = engine
        self._reopen = reopen
        self._fatal = fatal
        self._now = group.clock.now
        self._failed: Engine | None = None
        self._has_refused_snapshot = False
        self._reopen_at = self._reopened_at = NEVER
        self._backoff_s = PROBE_EVERY_S

    @property
    def has_engine_failed(self) -> bool:
        return self._failed is self._engine()

    @property
    def lacks_space(self) -> bool:
        """Whether the replica is halted, or has not caught up since a snapshot did not fit."""
        return self._group.is_halted or (self._has_refused_snapshot and self._group.follower.is_behind)

    def on_snapshot_refused(self, error: OSError | None) -> None:
        """Handles a snapshot that does not fit. The log then stands still, even if the replica is not halted."""
        follower = self._group.follower
        self._has_refused_snapshot, self.errno = True, self.errno if error is None else error.errno
        if not follower.is_behind:
            follower.is_behind = True
            self._handle.attachment.stop_following_log()

    def on_error(self, error: BaseException) -> None:
        """Handles an error of the storage engine: halts the replica if the disk is full, and else stops the node."""
        if isinstance(error, OSError) and is_out_of_space(error):
            self._fail_engine(error)
        elif not (self.has_engine_failed and isinstance(error, Failed)):
            self._fatal(error)

    def _fail_engine(self, error: OSError) -> None:
        if self.has_engine_failed:
            return
        now, self._failed, self.errno = self._now(), self._engine(), error.errno
        has_recurred = now - self._reopened_at < REOPEN_BACKOFF_MAX_S
        self._backoff_s = min(2 * self._backoff_s, REOPEN_BACKOFF_MAX_S) if has_recurred else PROBE_EVERY_S
        self._reopen_at = now + self._backoff_s
        self._handle.attachment.applier.abort()
        self._failed.fail()
        self._group.elections.can_store = False
        self._group.stop_applying()
        self._halt(str(error))

    def poll(self, *, is_exhausted: bool, is_needed: bool) -> None:
        """Halts or resumes the replica. Call it about ten times per second.

        `is_exhausted` says that the disk is nearly full, and `is_needed` that the shard cannot do without it.
        """
        group, is_journal_full = self._group, self._journal.is_full
        self._has_refused_snapshot &= group.follower.is_behind
        saves_space = not is_needed and (is_exhausted or self._awaits_snapshot)
        if self.has_engine_failed and not (saves_space or is_journal_full):
            self._reopen_if_due()
        if self._failed is not None and not self.has_engine_failed:  # reopened, or replaced by a snapshot or a repair
            self._failed = None
            group.apply_after(self._engine().applied)
        can_store = group.elections.can_store = not (is_journal_full or self.has_engine_failed)
        if is_journal_full and group.leader and group.successor() is not None:
            group.resign()
        if group.leader or (can_store and not saves_space):
            self._resume()
        elif not group.is_halted:
            self._halt("the journal is full" if is_journal_full else "the disk is nearly full")
        if not (self.lacks_space or self.has_engine_failed):
            self.errno = None

    @property
    def _awaits_snapshot(self) -> bool:
        """Whether the replica has discarded its data for a snapshot. Replaying the log would fill the disk again."""
        return self._group.follower.wants_snapshot and self._group.log.last_index == 1

    def _halt(self, reason: str) -> None:
        if not self._group.is_halted:
            log.warning("replica_halted", shard=self._group.shard, reason=reason)
            self._group.follower.halt()
            self._handle.attachment.stop_following_log()

    def _resume(self) -> None:
        if self._group.is_halted:
            log.info("replica_resumed", shard=self._group.shard)
            self._group.follower.resume()

    def _reopen_if_due(self) -> None:
        if self._now() < self._reopen_at:
            return
        self._reopen_at = self._now() + PROBE_EVERY_S
        if self._can_write():
            self._reopened_at = self._now()
            self._reopen()

    def _can_write(self) -> bool:
        """Tests whether `PROBE_BYTES` can be written. The reported free space does not reflect a quota."""
        directory = self._engine().path  # it may have a quota or a volume of its own
        disk, path = self._disk, (directory if directory.is_dir() else self._journal.directory) / "probe.tmp"
        try:
            if path.exists():  # left by a crash
                disk.unlink(path)
            fd = disk.create(path)
            try:
                disk.allocate(fd, PROBE_BYTES)
                disk.write(fd, b"\0", 0)
            finally:
                disk.close(fd)
                disk.unlink(path)
        except OSError as error:
            if is_out_of_space(error) or is_out_of_descriptors(error):
                return False
            raise
        return True
