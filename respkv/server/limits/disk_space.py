"""Refuses writes before the disk is full, so that reads, compaction and restarts still work. Deletes are refused last.

| free space, relative to `disk-headroom-bytes` | refused                                                    |
| --------------------------------------------- | ---------------------------------------------------------- |
| less than all of it                           | writes that add data: SET, INCR, APPEND ...                |
| less than half                                | also writes that rewrite data: RENAME                      |
| less than a quarter                           | all client writes, including DEL, FLUSHALL, EXPIRE and ACL |

A delete writes a few bytes, and frees space only when its data files are merged. While space is low, the shards reclaim
it one at a time: a merge copies live data before it frees anything, so there may not be space for two. Merges leave the
last quarter free for the journal and for the removal of expired and evicted keys, which is never refused.

Log spools count as free space. They are dropped, and not written, once the journal could no longer grow by two files
above `disk-headroom-bytes`.

`respkv.server.limits.degradation` waives these restrictions for a shard that a healthy node can lead, and halts the
followers that would use up the last quarter.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import structlog

from respkv.commands.core.table import Growth
from respkv.config import Live
from respkv.fileio.disk import Disk
from respkv.raft.group import Group
from respkv.raft.spool import NO_SPACE
from respkv.replies import errors
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batching.admission import Restriction
from respkv.storage.engine import Maintenance

log = structlog.get_logger()

RESERVE_DIVISOR: Final = 4
_FEW_INODES: Final = 100  # a failed operation frees those that it had taken
_THRESHOLDS: Final = (
    (
        RESERVE_DIVISOR,
        Growth.FEW_BYTES,
        "a quarter of disk-headroom-bytes ({} MiB) is free, wait for merges or free disk space",
    ),
    (2, Growth.REWRITES, "half of disk-headroom-bytes ({} MiB) is free, delete keys or free disk space"),
    (1, Growth.ADDS, "disk-headroom-bytes ({} MiB) are free, delete keys or free disk space"),
)
"""(divisor, growth, reason), lowest threshold first.

With less than `disk-headroom-bytes` / divisor free, commands whose `Growth` (how much space they can consume) is at
least `growth` are refused.
"""


def restriction_for(free_bytes: int, headroom_bytes: int) -> Restriction | None:
    """Returns which writes to refuse with `free_bytes` of free disk space, or None if all are admitted."""
    for divisor, least, reason in _THRESHOLDS:
        if free_bytes < headroom_bytes // divisor:
            return Restriction(errors.misconf("less than " + reason.format(headroom_bytes >> 20)), least)
    return None


def _is_writable(group: Group | None) -> bool:
    """Returns false if the replica's storage engine has failed, so that it would never finish reclaiming space."""
    return group is None or group.follower.may_apply


class DiskSpaceMonitor:
    """Polls one node's free disk space, and makes the shards with a replica on it refuse writes when it is low.

    `journal_errno` returns the number of the error that keeps the journal from being written, if any.

    Attributes:
        cause: what `explain` says about that error.
        is_low: less than `disk-headroom-bytes` were free at the last poll.
        is_critical: less than half of that was free.
        is_exhausted: less than a quarter was free, and not half again since.
        has_surplus: the journal could grow by two more files before the disk is low.
    """

    def __init__(
        self,
        live: Live,
        disk: Disk,
        handles: Sequence[ShardHandle],
        journal_errno: Callable[[], int | None] = lambda: None,
    ) -> None:
        self.cause = ""
        self._journal_errno = journal_errno
        self._live = live
        self._disk = disk
        self._handles = handles
        self._usage_known = True
        self.is_low = self.is_critical = self.is_exhausted = False
        self.has_surplus = True
        self._reclaimed = 0  # reclaim requests so far; selects the next engine round-robin

    def poll(self) -> None:
        """Checks the free space, and updates which writes the shards refuse.

        Call several times per second: files grow in large steps, and writes in flight still need space.
        """
        config = self._live.config
        try:
            free = self._disk.free_bytes(config.dir)
        except OSError as error:
            if self._usage_known:
                log.warning("disk_usage_unknown", reason=str(error))
            self._usage_known = False
            return
        self._usage_known = True
        journal_errno = self._journal_errno()  # the reported space reflects neither a quota nor inodes
        is_journal_full, self.cause = journal_errno is not None, self.explain(journal_errno)
        surplus_from_bytes = config.disk_headroom_bytes + 2 * config.journal_segment_bytes
        is_full = is_journal_full or not all(_is_writable(each.leadership.group) for each in self._handles)
        self._limit_spools(surplus_from_bytes, must_yield=is_full or free < surplus_from_bytes)
        free = 0 if is_journal_full else free + self._disk.expendable_bytes
        engines: list[Maintenance] = [
            handle.state.reader.engine
            for handle in self._handles
            if handle.state.reader is not None and _is_writable(handle.leadership.group)
        ]
        for engine in engines:
            engine.reserve_bytes = config.disk_headroom_bytes // RESERVE_DIVISOR
        self.has_surplus = free >= surplus_from_bytes
        restriction = self.restriction_by(journal_errno) or restriction_for(free, config.disk_headroom_bytes)
        self.is_critical = restriction is not None and restriction.least < Growth.ADDS
        is_below_reserve = free < config.disk_headroom_bytes // RESERVE_DIVISOR
        self.is_exhausted = is_below_reserve or (self.is_exhausted and self.is_critical)
        if self.is_low is not (restriction is not None):
            self.is_low = restriction is not None
            log.warning("disk_nearly_full" if restriction else "disk_has_room_again", free_bytes=free)
        for handle in self._handles:
            handle.admission.refuse("disk", None if handle.state.reader is None else restriction)
        if restriction is not None and engines and not any(engine.reclaiming for engine in engines):
            self._reclaimed += 1
            engines[self._reclaimed % len(engines)].reclaim()

    def restriction_by(self, error_number: int | None) -> Restriction | None:
        """Returns a restriction of all writes if `explain` knows the cause of a disk error."""
        if not (cause := self.explain(error_number)):
            return None
        return Restriction(errors.misconf(f"the node cannot write, because {cause}"), Growth.FEW_BYTES)

    def explain(self, error_number: int | None) -> str:
        """Returns the cause of a disk error, if the free space does not show it, and otherwise an empty string."""
        if error_number == errno.EDQUOT:
            return "its disk quota is used up"
        config, disk = self._live.config, self._disk
        with suppress(OSError):
            # Some file systems derive their free inodes from their free space.
            has_space = error_number == errno.ENOSPC and disk.free_bytes(config.dir) >= config.disk_headroom_bytes
            if has_space and disk.free_inodes(config.dir) < _FEW_INODES:
                return "its disk has no free inodes"
        return ""

    def _limit_spools(self, reserve_bytes: int, *, must_yield: bool) -> None:
        for handle in self._handles:
            if handle.leadership.group is not None and (spool := handle.leadership.group.spool) is not None:
                spool.reserve_bytes = reserve_bytes
                if must_yield:
                    spool.abandon(NO_SPACE)
