"""The archiver. It has three threads, so that a slow node or a large upload delays nothing else:

- One reads the logs, and stores a log object every interval.
- Another takes base copies, merges log objects and deletes old ones.
- A third sends the report to the nodes, which then retain their logs and show the age of the backup.

It keeps no state outside the archive, and continues from the header of the newest log object. The nodes refuse the
report of a second archiver, and `claiming` refuses that of a copy of the cluster. Should two run nonetheless, only one
can create the next log object, and the other exits.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from threading import Event, Lock, Thread
from typing import Final, TypeVar

import structlog
from msgspec.structs import replace

from respkv.admin.backup.bases import Head, Postponed, take_base
from respkv.admin.backup.catalog import Base
from respkv.admin.backup.claiming import Claim
from respkv.admin.backup.destination import Destination, DestinationError, Exists, Missing, Refused
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.nodes import UNAVAILABLE_CODES, Connections, LogReader, Members, OtherHistory, send_report
from respkv.admin.backup.objects import LABEL, Archive, ArchiveError, BadObject, Label, Retention, log_name
from respkv.admin.backup.sequencer import Gap, Sequencer, first_header
from respkv.admin.backup.timelines import read_timelines
from respkv.admin.backup.times import format_duration, format_time
from respkv.admin.backup.upkeep import Upkeep, next_retention
from respkv.admin.client import Address, ClientError
from respkv.shard.protocol.backup import EXPORT_RIGHTS, ArchiverReport, SnapshotInfo

log = structlog.get_logger()

OBJECT_BYTES: Final = 16 << 20
"""A log object is stored before the interval has ended once its records have this size."""
HEARTBEAT_INTERVALS: Final = 5
HEARTBEAT_S_MAX: Final = 5.0
_RETRY_S: Final = 1.0
_REFUSED_RETRY_S: Final = 10.0  # an operator must act first
_REPORT_INTERVAL_S: Final = 1.0
_UPKEEP_INTERVAL_S: Final = 60.0
_POLL_S: Final = 0.1
_STALL_S: Final = 5.0  # a request to the destination that takes longer is reported as a problem
_EXIT_S: Final = 2.0
_PERMANENT_CODES: Final = frozenset(("NOAUTH", "WRONGPASS", "NOPERM", "DENIED"))

T = TypeVar("T")


@dataclass(frozen=True)
class Schedule:
    """For how long the past stays restorable, and how often a base copy and a log object are stored.

    Attributes:
        shortens_now: whether a retention that is shorter than the archive's takes effect at once.
        stop_s: how long a stopping archiver may take to store the last writes.
    """

    retention_s: float = 7 * 86400
    base_every_s: float = 86400
    interval_s: float = 1.0
    shortens_now: bool = False
    stop_s: float = 20.0

    @property
    def heartbeat_s(self) -> float:
        """How often a log object is stored if nothing is written."""
        return max(self.interval_s, min(HEARTBEAT_INTERVALS * self.interval_s, HEARTBEAT_S_MAX))


class _Stopped(Exception):
    """Unwinds a thread when the archiver stops."""


class Archiver:
    """Archives the cluster of the node at `first` in `destination`, until `stop` is set."""

    def __init__(self, destination: Destination, first: Address, schedule: Schedule, stop: Event) -> None:
        self._archive = Archive(destination)
        self._members = Members(first)
        self._schedule = schedule
        self._stop = stop
        self._halt = Event()  # ends all threads
        self._run_id = secrets.token_hex(8)
        self._label: Label | None = None
        self._histories: tuple[str, ...] = ("",)  # the cluster's history ids; the last is the current one
        self._head: Head | None = None
        self._base: Base | None = None  # the newest base copy that the log follows
        self._restorable_us = 0
        self._entries_until_us = 0  # no stored entry has a later archive time
        self._stored_at = float("-inf")
        self._is_head_awaited = self._is_complete = self._has_read_all = False
        self._problems = dict.fromkeys(
            ("store", "claim", "read", "base", "report", "rival", "cleanup", "retention"), ""
        )
        self._storing_since: float | None = None
        self._has_reported = False
        self._reporting = Lock()
        self._report_connections = Connections()
        self._failure: BaseException | None = None

    def run(self) -> None:
        """Returns once `stop` is set and all writes before that can be restored. Until then it retries what fails.

        Raises:
            ArchiveError: the archive belongs to another cluster or archiver, or has a newer format; or the last writes
                could not be stored in time.
            ClientError: the cluster refuses the credentials at the start.
        """
        # Daemon threads, because a request to the destination cannot be interrupted. Any moment is safe for an exit.
        works = self._keep_following, self._keep_up, self._keep_reporting
        threads = [Thread(target=self._guarded, args=(work,), daemon=True) for work in works]
        for thread in threads:
            thread.start()
        self._stop.wait()
        deadline = time.monotonic() + self._schedule.stop_s
        while not self._halt.wait(_POLL_S) and time.monotonic() < deadline and not self._members.error:
            pass
        self._halt.set()
        deadline = time.monotonic() + _EXIT_S
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        if self._failure is not None:
            raise self._failure
        if not self._is_complete:
            raise ArchiveError(self._describe_incomplete_stop())

    def _describe_incomplete_stop(self) -> str:
        cause = self._members.error or self._problem or "it has not caught up"
        if not self._restorable_us:
            return f"the archiver has stopped before it had a restorable point: {cause}"
        return f"the archiver has stopped, but writes after {format_time(self._restorable_us)} may be missing: {cause}"

    @property
    def _problem(self) -> str:
        return next(filter(None, self._problems.values()), "")

    def _guarded(self, work: Callable[[], None]) -> None:
        """Runs the `work` of one thread, and stops all others when it ends."""
        try:
            work()
        except _Stopped:
            pass
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self._failure = self._failure or error
            if isinstance(error, ArchiveError) and self._label is not None:
                self._problems["store"] = str(error)
                with suppress(ArchiveError):
                    self._report()
        self._halt.set()
        self._stop.set()

    def _sleep(self, seconds: float) -> None:
        if self._halt.wait(max(0.0, seconds)):
            raise _Stopped

    def _note(self, activity: str, error: Exception | None) -> None:
        """Records the outcome of an activity for the report, and logs the beginning and the end of a failure."""
        problem, before = _describe(error), self._problems[activity]
        self._problems[activity] = problem
        if problem and not before:
            log.warning("backup_failing", activity=activity, problem=problem)
        elif before and not problem:
            log.info("backup_recovered", activity=activity)

    def _retrying(self, activity: str, action: Callable[[], T]) -> T:
        while True:
            self._storing_since = time.monotonic() if activity == "store" else None
            try:
                result = action()
            except Exists:
                raise ArchiveError(f"another archiver is writing to {self._archive.destination}") from None
            except (ClientError, DestinationError) as error:
                if isinstance(error, ClientError) and error.code in _PERMANENT_CODES and self._label is None:
                    raise ClientError(_describe(error), error.code) from None
                self._note(activity, error)
                pause_s = _REFUSED_RETRY_S if isinstance(error, Refused) else _RETRY_S
            else:
                self._note(activity, None)
                return result
            finally:
                self._storing_since = None
            self._sleep(pause_s)

    # -- the log

    def _keep_following(self) -> None:
        head, has_gap = None, False
        while True:
            with closing(Connections()) as connections:
                reader = LogReader(self._members, connections)
                head = self._begin(reader, head, has_gap=has_gap)
                try:
                    return self._follow(head, reader)
                except OtherHistory:  # `_begin` decides, because the page may have come from a node that was left out
                    has_gap = False
                except Gap as gap:
                    log.warning("backup_gap", reason=str(gap))
                    has_gap = True
            if self._head is not None and self._head.timeline == head.timeline:
                head = self._head
            self._sleep(_RETRY_S)

    def _begin(self, reader: LogReader, written: Head | None, *, has_gap: bool) -> Head:
        """Claims the archive, and returns the head from which to go on. `written` is the last that this run has had."""
        snapshots = self._retrying("read", self._describe_cut)
        start = first_header(snapshots)
        self._histories = *snapshots[0].former_histories, start.history
        self._retrying("store", self._check_label)
        self._report()

        def claim() -> Head:
            attempt = Claim(self._archive, self._members, reader, start, self._histories)
            if written is not None:
                return attempt.after(written, has_gap=has_gap)
            return self._with_retention(attempt.take_over(self._sleep))

        head = self._retrying("claim", claim)
        log.info(
            "backup_resumed" if head.number else "backup_timeline_begun",
            destination=str(self._archive.destination),
            timeline=head.timeline,
            retention=format_duration(int(1e6 * self._schedule.retention_s)),
        )
        if head.number:
            self._head = head  # upkeep can then make room in a full destination
        return head

    def _with_retention(self, head: Head) -> Head:
        previous = None if self._schedule.shortens_now else head.header.retention
        retention = next_retention(previous, int(1e6 * self._schedule.retention_s), _now_us())
        self._note_shortening(retention)
        return head._replace(header=replace(head.header, retention=retention))

    def _note_shortening(self, retention: Retention) -> None:
        warning = ArchiveError(
            f"the retention was {format_duration(retention.former_period_us)} and is now "
            f"{format_duration(retention.period_us)}, so older points expire at {format_time(retention.from_us)}; "
            "restart with the former --retention to keep them, or with --shorten-now"
        )
        self._note("retention", warning if _now_us() < retention.from_us else None)

    def _describe_cut(self) -> dict[int, SnapshotInfo]:
        if self._label is None:
            self._members.check_login()
        else:
            self._members.mark_outdated()
            self._members.refresh(self._histories[-1])
        with ExitStack() as connections:
            snapshots = {snapshot.shard: info for snapshot, info in self._members.open_snapshots(connections)}
        if len({info.history for info in snapshots.values()}) > 1:
            raise ClientError("the leaders of the shards belong to different clusters; see `respkv status`")
        return snapshots

    def _check_label(self) -> None:
        """Reads the archive's label, and replaces it if it is missing or corrupt. Raises `ArchiveError`."""
        try:
            label = self._archive.read(LABEL, Label)[0]
        except (Missing, BadObject) as error:
            written = [
                each.header.history for each in read_timelines(self._archive, Listing.of(self._archive)).values()
            ]
            history = min(written, key=lambda each: each not in self._histories, default=self._histories[-1])
            self._check_history(history)
            if isinstance(error, BadObject):
                self._archive.destination.delete(LABEL)
            label = self._label or Label(secrets.token_hex(8), history)
            self._archive.write(LABEL, label)
        self._check_history(label.history)
        self._label = label

    def _check_history(self, history: str) -> None:
        if history not in self._histories:
            raise ArchiveError(
                f"{self._archive.destination} holds the backup of another cluster (history id {history}, not "
                f"{self._histories[-1]}); check --url, or choose another destination"
            )

    def _follow(self, head: Head, reader: LogReader) -> None:
        """Stores log objects after `head`, until all writes before a stop can be restored.

        Raises `Gap`, after storing what was read before it.
        """
        sequencer, stop_us = Sequencer(head.header), None
        while True:
            next_at, is_stopping = time.monotonic() + self._schedule.interval_s, self._stop.is_set()
            try:
                is_caught_up = self._read_logs(sequencer, reader, next_at)
            except Gap:
                self._has_read_all = False
                self._store(head, sequencer, is_due=True)
                raise
            self._has_read_all = is_caught_up and not self._problems["read"]
            if is_stopping and stop_us is None and self._has_read_all:
                stop_us = sequencer.latest_us
            if stop_us is not None and sequencer.until_us > stop_us and self._has_base(head, sequencer.until_us):
                self._store(head, sequencer, is_due=True, is_last=True)
                self._is_complete = True
                return self._report()
            head = self._store(head, sequencer, is_due=self._is_object_due(head))
            if is_caught_up:
                self._stop.wait(max(0.0, next_at - time.monotonic()))
            self._sleep(_POLL_S if is_stopping and is_caught_up else 0)

    def _has_base(self, head: Head, until_us: int) -> bool:
        base = self._base
        return base is not None and base.folder.timeline == head.timeline and base.contents.from_us <= until_us

    def _is_object_due(self, head: Head) -> bool:
        """Whether a log object should be stored even without entries, because each one costs requests."""
        is_silent = time.monotonic() - self._stored_at > self._schedule.heartbeat_s - self._schedule.interval_s / 2
        return is_silent or self._is_head_awaited or head.header.until_us <= self._entries_until_us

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
                    if not self._members.has_removed(shard):
                        failure = error if sequencer.is_needed(shard) else failure
                    elif sequencer.waiting_for(shard):
                        raise Gap(f"shard {shard} was removed before its log was archived") from None
                    continue
                sequencer.add(shard, page)
                if page.is_complete:
                    done.add(shard)
            is_late = time.monotonic() >= deadline
        self._note("read", failure)
        return not readable

    def _store(self, head: Head, sequencer: Sequencer, *, is_due: bool, is_last: bool = False) -> Head:
        (taken, blocks), base = sequencer.take(), self._base
        first_log = base.folder.first_log if base and base.folder.timeline == head.timeline else head.header.base
        header = replace(head.header, until_us=taken.until_us, cursors=taken.cursors, base=first_log)
        if not (blocks or is_last or first_log != head.header.base or (is_due and header != head.header)):
            return head
        if blocks:
            self._entries_until_us = sequencer.latest_us
        heartbeat_us = 0 if is_last else int(1e6 * self._schedule.heartbeat_s)
        header = replace(
            header,
            flushes=taken.flushes,
            stored_us=_now_us(),
            heartbeat_us=heartbeat_us,
            is_caught_up=self._has_read_all,
        )
        head = Head(head.timeline, head.number + 1, header)
        name = log_name(head.timeline, head.number, head.number)
        self._stored_at, self._is_head_awaited = time.monotonic(), False
        self._retrying("store", lambda: self._archive.write_log(name, header, blocks))
        self._head = head
        return head

    # -- base copies and upkeep

    def _poll_head(self) -> Head:
        """Raises `Postponed` while the destination fails, so that no snapshot stays open on the nodes meanwhile."""
        self._is_head_awaited = True
        self._sleep(_POLL_S)
        if self._problems["store"] or self._head is None:
            raise Postponed("the log cannot be stored")
        return self._head

    def _keep_up(self) -> None:
        schedule = self._schedule
        while (retention := self._head and self._head.header.retention) is None:
            self._sleep(_POLL_S)
        upkeep = Upkeep(self._archive, retention, base_every_us=int(1e6 * schedule.base_every_s))
        interval_s = min(_UPKEEP_INTERVAL_S, schedule.base_every_s / 2, schedule.retention_s / 2)
        timeline, next_at, backoff_s = 0, 0.0, _RETRY_S
        while True:
            self._sleep(_POLL_S)
            if (head := self._head) is None or (head.timeline == timeline and time.monotonic() < next_at):
                continue
            timeline, next_at = head.timeline, time.monotonic() + interval_s
            self._note_shortening(retention)
            try:
                self._upkeep_pass(upkeep, head)
            except Postponed as reason:
                self._note("base", reason if upkeep.is_base_overdue(timeline, head.header.until_us) else None)
                if upkeep.current_base(timeline) is None:
                    next_at = time.monotonic() + _RETRY_S
            except (ClientError, DestinationError) as error:
                self._note("base", error)
                next_at = time.monotonic() + backoff_s
                backoff_s = min(2 * backoff_s, interval_s)  # each attempt may read all data from the nodes
            else:
                self._note("base", None)
                backoff_s = _RETRY_S

    def _upkeep_pass(self, upkeep: Upkeep, head: Head) -> None:
        self._check_label()  # the directory may have been emptied, or another one mounted in its place
        upkeep.survey(head.timeline, head.number)
        rivals = (ArchiveError(f"another archiver is writing timeline {each}; stop it") for each in upkeep.rivals)
        self._note("rival", next(rivals, None))
        self._use_current_base(upkeep, head)  # first, because verifying a large one takes long
        upkeep.verify_current_base(head.timeline)
        self._use_current_base(upkeep, head)
        try:
            upkeep.delete_unneeded(min(head.header.until_us, _now_us()))  # both clocks must agree that an object is old
            upkeep.merge()
        except DestinationError as error:  # the archive only grows, whereas without base copies a gap would end it
            self._note("cleanup", error)
        else:
            self._note("cleanup", None)
        if upkeep.is_base_due(head.timeline, head.header.until_us):
            stall = DestinationError(f"{self._archive.destination} is too slow to store a base copy")
            base = take_base(self._archive, self._members, self._poll_head, lambda: self._note("base", stall))
            self._base = base
            log.info("backup_base_stored", timeline=base.folder.timeline, bytes=base.contents.stored_bytes)

    def _use_current_base(self, upkeep: Upkeep, head: Head) -> None:
        base = upkeep.current_base(head.timeline)
        if self._base is not None and base is None and self._base.folder.timeline == head.timeline:
            log.error("backup_object_bad", problem=f"{self._base.folder.index_name} or an object that it needs is lost")
        self._base = base

    # -- the report

    def _keep_reporting(self) -> None:
        try:
            while True:
                since = self._storing_since
                if since is not None and time.monotonic() - since > _STALL_S:
                    self._note("store", DestinationError(f"{self._archive.destination} is not responding"))
                self._report()
                self._sleep(_REPORT_INTERVAL_S)
        finally:
            with self._reporting:
                self._report_connections.close()

    def _report(self) -> None:
        """Raises `ArchiveError` if another archiver reports on the same archive."""
        with self._reporting:
            label, head, history = self._label, self._head, self._histories[-1]
            if (label is None and not self._problems["store"]) or self._halt.is_set():
                return
            indexes = {}
            if head is not None and head.header.history == history:
                indexes = {shard: cursor.index for shard, cursor in head.header.cursors.items()}
                if self._has_base(head, head.header.until_us):
                    self._restorable_us = head.header.until_us
            report = ArchiverReport(
                archive=self._run_id if label is None else label.id,
                run=self._run_id,
                restorable_ms=self._restorable_us // 1000,
                indexes=indexes,
                problem=self._problem,
                destination=str(self._archive.destination),
            )
            errors = send_report(self._members, self._report_connections, history, report)
            refusals = [error for error in errors if error is not None and error.code not in UNAVAILABLE_CODES]
            rival = next((error for error in refusals if error.code == "BUSY"), None)
            # A node that has just restarted may have accepted a second archiver, which the others refuse.
            if rival is not None and not (self._has_reported and None in errors):
                raise ArchiveError(f"another archiver is writing to {self._archive.destination} ({rival})")
            self._has_reported |= None in errors
            unreachable = ClientError(self._members.error) if self._members.error else None
            self._note("report", next(iter(refusals), unreachable))


def _now_us() -> int:
    return time.time_ns() // 1000


def _describe(error: Exception | None) -> str:
    if isinstance(error, ClientError) and error.code == "NOPERM":
        return f"{error}; the user needs the ACL rules {EXPORT_RIGHTS}"
    if isinstance(error, ClientError) and "unknown subcommand" in str(error):
        return "a node runs a release without continuous backup; upgrade all nodes"
    return "" if error is None else str(error)
