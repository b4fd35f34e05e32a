"""The archiver's thread that reads the logs of the shards and stores log objects."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Final

import structlog
from msgspec.structs import replace

from respkv.admin.backup.bases import Head
from respkv.admin.backup.claiming import Claim
from respkv.admin.backup.nodes import Connections, LogReader, OtherHistory
from respkv.admin.backup.objects import log_name
from respkv.admin.backup.run import POLL_S, RETRY_S, Run
from respkv.admin.backup.sequencer import Gap, Sequencer, first_header
from respkv.admin.backup.times import format_duration
from respkv.admin.client import ClientError
from respkv.shard.protocol.backup import SnapshotInfo
from respkv.system.clock import SYSTEM_CLOCK

log = structlog.get_logger()

OBJECT_BYTES: Final = 16 << 20
"""A log object is stored before the interval has ended once its records have this size."""
_ADDRESSES_MAX: Final = 5


class TimelineWriter:
    """Writes the timelines of `run`. `report` sends the archiver's report at once.

    Attributes:
        is_complete: the archiver was asked to stop, and all writes before that can be restored.
    """

    def __init__(self, run: Run, report: Callable[[], None]) -> None:
        self.is_complete = False
        self._run = run
        self._report = report
        self._entries_until_us = 0  # no stored entry has a later archive time
        self._stored_at = float("-inf")
        self._has_read_all = False

    def work(self) -> None:
        """Returns once all writes before a stop can be restored."""
        run = self._run
        head, has_gap = None, False
        while True:
            with closing(Connections()) as connections:
                head = self._begin(LogReader(run.members, connections), head, has_gap=has_gap)
                reader = LogReader(run.members, connections)  # a new one, so that `REPLICA_WAIT_S` starts again
                try:
                    return self._follow(head, reader)
                except OtherHistory:  # `_begin` decides, because the page may have come from a node that was left out
                    has_gap = False
                except Gap as gap:
                    log.warning("backup_gap", reason=str(gap))
                    has_gap = True
            if run.head is not None and run.head.timeline == head.timeline:
                head = run.head
            run.sleep(RETRY_S)

    def _begin(self, reader: LogReader, written: Head | None, *, has_gap: bool) -> Head:
        """Claims the archive, and returns the head from which to go on. `written` is the last that this run has had."""
        run = self._run
        snapshots = run.retrying("read", self._describe_cut)
        start = first_header(snapshots)
        run.histories = *snapshots[0].former_histories, start.history
        run.retrying("store", run.check_label)
        self._report()

        def claim() -> Head:
            attempt = Claim(run.archive, run.members, reader, start, run.histories, run.schedule)
            if written is not None:
                return attempt.after(written, has_gap=has_gap)
            return attempt.take_over(run.sleep)

        head = run.retrying("claim", claim)
        retention = head.header.retention
        assert retention is not None
        run.note_shortening(retention)
        log.info(
            "backup_resumed" if head.number else "backup_timeline_begun",
            destination=str(run.archive.destination),
            timeline=head.timeline,
            retention=format_duration(retention.period_us),
        )
        if head.number:
            run.head = head  # upkeep can then make room in a full destination
        return head

    def _describe_cut(self) -> dict[int, SnapshotInfo]:
        run = self._run
        if run.label is None:
            run.members.check_login()
        else:
            run.members.mark_outdated()
            run.members.refresh(run.histories[-1])
        with ExitStack() as connections:
            snapshots = {snapshot.shard: info for snapshot, info in run.members.open_snapshots(connections)}
        if len({info.history for info in snapshots.values()}) > 1:
            raise ClientError("the leaders of the shards belong to different clusters; see `respkv status`")
        return snapshots

    def _follow(self, head: Head, reader: LogReader) -> None:
        """Stores log objects after `head`, until all writes before a stop can be restored.

        Raises `Gap`, after storing what was read before it.
        """
        run = self._run
        sequencer, stop_us = Sequencer(head.header), None
        while True:
            next_at, is_stopping = time.monotonic() + run.schedule.interval_s, run.stop.is_set()
            try:
                is_caught_up = self._read_logs(sequencer, reader, next_at)
            except Gap:
                self._has_read_all = False
                self._store(head, sequencer, is_due=True)
                raise
            self._has_read_all = is_caught_up and not run.problems["read"]
            if is_stopping and stop_us is None and self._has_read_all:
                stop_us = sequencer.latest_us
            if stop_us is not None and sequencer.until_us > stop_us and run.has_base(head, sequencer.until_us):
                self._store(head, sequencer, is_due=True, is_last=True)
                run.retrying("store", self._check_base)
                self.is_complete = True
                return self._report()
            head = self._store(head, sequencer, is_due=self._is_object_due(head))
            if is_caught_up:
                run.stop.wait(max(0.0, next_at - time.monotonic()))
            run.sleep(POLL_S if is_stopping and is_caught_up else 0)

    def _check_base(self) -> None:
        """Raises `Missing` if the current base copy has been deleted since the last upkeep pass."""
        if (base := self._run.base) is not None:
            self._run.archive.read(base.folder.index_name, object)

    def _is_object_due(self, head: Head) -> bool:
        """Whether a log object should be stored even without entries, because each one costs requests."""
        is_silent = (
            time.monotonic() - self._stored_at > self._run.schedule.heartbeat_s - self._run.schedule.interval_s / 2
        )
        return is_silent or self._run.is_head_awaited or head.header.until_us <= self._entries_until_us

    def _read_logs(self, sequencer: Sequencer, reader: LogReader, deadline: float) -> bool:
        """Reads until every shard has been read to its end or has failed, and returns True, or until a limit."""
        done: set[int] = set()
        failure, is_late = None, False
        while readable := [each for each in sequencer.shards if each not in done and not sequencer.is_held(each)]:
            if is_late:
                break
            if sequencer.size_bytes >= OBJECT_BYTES:
                return False
            for shard in readable:
                if shard not in sequencer.shards:
                    continue
                try:
                    page = reader.read(shard, sequencer.wanted_index(shard), sequencer.history)
                except ClientError as error:
                    done.add(shard)
                    if not self._run.members.has_removed(shard):
                        failure = error if sequencer.is_needed(shard) else failure
                    elif sequencer.waiting_for(shard):
                        raise Gap(f"shard {shard} was removed before its log was archived") from None
                    continue
                sequencer.add(shard, page)
                if page.is_complete:
                    done.add(shard)
            is_late = time.monotonic() >= deadline
        self._run.note("read", failure)
        return not readable

    def _store(self, head: Head, sequencer: Sequencer, *, is_due: bool, is_last: bool = False) -> Head:
        run = self._run
        (taken, blocks), base = sequencer.take(), run.base
        first_log = base.folder.first_log if base and base.folder.timeline == head.timeline else head.header.base
        header = replace(head.header, until_us=taken.until_us, cursors=taken.cursors, base=first_log)
        if not (blocks or is_last or first_log != head.header.base or (is_due and header != head.header)):
            return head
        if blocks:
            self._entries_until_us = sequencer.latest_us
        heartbeat_us = 0 if is_last else int(1e6 * run.schedule.heartbeat_s)
        header = replace(
            header,
            flushes=taken.flushes,
            nodes=tuple(run.members.addresses[:_ADDRESSES_MAX]),
            stored_us=SYSTEM_CLOCK.unix_us(),
            heartbeat_us=heartbeat_us,
            is_caught_up=self._has_read_all,
        )
        head = Head(head.timeline, head.number + 1, header)
        name = log_name(head.timeline, head.number, head.number)
        self._stored_at, run.is_head_awaited = time.monotonic(), False
        run.retrying("store", lambda: run.archive.write_log(name, header, blocks))
        run.head = head
        return head
