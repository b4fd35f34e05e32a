"""The archiver. It has three threads, so that a slow node or a large upload delays nothing else:

- The main thread reads the logs, and stores a log object every interval.
- Another takes base copies, merges log objects and deletes old ones.
- A third sends the report to the nodes, which then retain their logs and show the age of the backup.

It keeps no state outside the archive, and continues from the header of the newest log object. The nodes refuse the
report of a second archiver. Should two run nonetheless, only one can create the next log object, and the other exits.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from threading import Condition, Event, Lock, Thread
from typing import Final, TypeVar

import structlog

from respkv.admin.backup.bases import Head, Postponed, take_base
from respkv.admin.backup.destination import Destination, DestinationError, Exists, Missing
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.nodes import Connections, LogReader, Members, OtherHistory, send_report
from respkv.admin.backup.objects import LABEL, Archive, ArchiveError, BadObject, Label, log_name
from respkv.admin.backup.sequencer import Gap, Sequencer, first_header
from respkv.admin.backup.upkeep import Upkeep
from respkv.admin.client import Address, ClientError
from respkv.shard.protocol.backup import ArchiverReport, SnapshotInfo

log = structlog.get_logger()

OBJECT_BYTES: Final = 16 << 20
"""A log object is stored before the interval has ended once its records have this size."""
_RETRY_S: Final = 1.0
_REPORT_INTERVAL_S: Final = 1.0
_UPKEEP_INTERVAL_S: Final = 60.0
_UPKEEP_RETRY_S: Final = 2.0
_PERMANENT_CODES: Final = frozenset(("NOAUTH", "WRONGPASS", "NOPERM", "DENIED"))
_RIGHTS: Final = "+backup +info +cluster|nodes %R~*"

T = TypeVar("T")


@dataclass(frozen=True)
class Schedule:
    """For how long the past stays restorable, and how often a base copy and a log object are stored."""

    retention_s: float = 7 * 86400
    base_every_s: float = 86400
    interval_s: float = 1.0


class _Stopped(Exception):
    """Unwinds a thread when the archiver stops."""


class Archiver:
    """Archives the cluster of the node at `first` in `destination`, until `stop` is set."""

    def __init__(self, destination: Destination, first: Address, schedule: Schedule, stop: Event) -> None:
        self._archive = Archive(destination)
        self._members = Members(first)
        self._schedule = schedule
        self._stop = stop
        self._run_id = secrets.token_hex(8)
        self._label: Label | None = None
        self._history = ""
        self._head: Head | None = None
        self._head_changed = Condition()
        self._base: tuple[int, int] | None = None  # the timeline of a base copy that the log follows, and its time
        self._restorable_us = 0
        self._problems = dict.fromkeys(("store", "read", "base", "report"), "")
        self._reporting = Lock()
        self._report_connections = Connections()
        self._failure: BaseException | None = None

    def run(self) -> None:
        """Returns once `stop` is set. Retries for as long as the cluster or the destination fails.

        Raises:
            ArchiveError: the archive belongs to another cluster or archiver, or has a newer format.
            ClientError: the cluster refuses the credentials at the start.
        """
        # Daemon threads, because a request to the destination cannot be interrupted. Any moment is safe for an exit.
        for work in (self._keep_reporting, self._keep_up):
            Thread(target=self._guarded, args=(work,), daemon=True).start()
        with closing(Connections()) as connections:
            self._guarded(lambda: self._keep_following(LogReader(self._members, connections)))
        with self._reporting:
            self._report_connections.close()
        if self._failure is not None:
            raise self._failure

    def _guarded(self, work: Callable[[], None]) -> None:
        """Runs the `work` of one thread, and stops all others when it ends."""
        try:
            work()
        except _Stopped:
            pass
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self._failure = self._failure or error
        self._stop.set()
        with self._head_changed:
            self._head_changed.notify_all()

    def _sleep(self, seconds: float) -> None:
        if self._stop.wait(max(0.0, seconds)):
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
            try:
                result = action()
            except Exists:
                raise ArchiveError(f"another archiver is writing to {self._archive.destination}") from None
            except (ClientError, DestinationError) as error:
                if isinstance(error, ClientError) and error.code in _PERMANENT_CODES and self._label is None:
                    raise ClientError(_describe(error), error.code) from None
                self._note(activity, error)
                self._sleep(_RETRY_S)
            else:
                self._note(activity, None)
                return result

    # -- the log

    def _keep_following(self, reader: LogReader) -> None:
        ended = 0  # the timeline that cannot be continued
        while True:
            head = self._begin(ended)
            try:
                self._follow(head, reader)
            except OtherHistory:  # `_begin` decides, because the page may have come from a node that was left out
                pass
            except Gap as gap:
                log.warning("backup_gap", reason=str(gap))
                ended = head.timeline
            self._sleep(_RETRY_S)

    def _begin(self, ended: int) -> Head:
        """Claims the archive, and returns the head from which to continue, or the start of a new timeline."""
        snapshots = self._retrying("read", self._describe_cut)
        header = first_header(snapshots)
        self._label = self._retrying("store", lambda: self._checked_label(snapshots[0]))
        self._history = header.history
        self._report()
        head = self._retrying("store", self._read_head)
        if isinstance(head, Head) and head.timeline != ended and head.header.history == header.history:
            log.info("backup_resumed", destination=str(self._archive.destination), timeline=head.timeline)
            return head
        timeline = 1 + (head.timeline if isinstance(head, Head) else head)
        log.info("backup_timeline_begun", destination=str(self._archive.destination), timeline=timeline)
        return Head(timeline, 0, header)

    def _describe_cut(self) -> dict[int, SnapshotInfo]:
        with ExitStack() as connections:
            snapshots = {snapshot.shard: info for snapshot, info in self._members.open_snapshots(connections)}
        if len({info.history for info in snapshots.values()}) > 1:
            raise ClientError("the leaders of the shards belong to different clusters; see `respkv status`")
        return snapshots

    def _checked_label(self, cluster: SnapshotInfo) -> Label:
        """Returns the archive's label, after creating it if necessary. Raises `ArchiveError`."""
        try:
            label = self._archive.read(LABEL, Label)[0]
        except (Missing, BadObject):
            head = self._read_head()
            history = head.header.history if isinstance(head, Head) else cluster.history
            label = self._label or Label(secrets.token_hex(8), history)
            self._archive.destination.delete(LABEL)
            self._archive.write(LABEL, label)
        if label.history not in (cluster.history, *cluster.former_histories):
            raise ArchiveError(
                f"{self._archive.destination} holds the backup of another cluster (history id {label.history}, not "
                f"{cluster.history}); check --url, or choose another destination"
            )
        return label

    def _read_head(self) -> Head | int:
        """Returns the newest log object or, if the last timeline has no readable one, that timeline's number or 0."""
        listing = Listing.of(self._archive)
        with suppress(BadObject):
            if listing.logs and (last := listing.logs[-1]).timeline == listing.last_timeline:
                return Head(last.timeline, last.last, self._archive.read_log(last.name)[0])
        return listing.last_timeline

    def _follow(self, head: Head, reader: LogReader) -> None:
        """Stores log objects after `head`. Raises `Gap`, after storing what was read before it."""
        sequencer = Sequencer(head.header)
        while True:
            next_at = time.monotonic() + self._schedule.interval_s
            try:
                is_caught_up = self._read_logs(sequencer, reader, next_at)
            except Gap:
                self._store(head, sequencer)
                raise
            head = self._store(head, sequencer)
            self._sleep(next_at - time.monotonic() if is_caught_up else 0)

    def _read_logs(self, sequencer: Sequencer, reader: LogReader, deadline: float) -> bool:
        """Reads until every shard has been read to its end or has failed, and returns True, or until a limit."""
        done: set[int] = set()
        failure = None
        while readable := [each for each in sequencer.shards if each not in done and not sequencer.is_held(each)]:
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
            if time.monotonic() >= deadline:
                break
        self._note("read", failure)
        return not readable

    def _store(self, head: Head, sequencer: Sequencer) -> Head:
        header, blocks = sequencer.take()
        if blocks or header != head.header:
            head = Head(head.timeline, head.number + 1, header)
            name = log_name(head.timeline, head.number, head.number)
            self._retrying("store", lambda: self._archive.write_log(name, header, blocks))
        if head.number:
            with self._head_changed:
                self._head = head
                self._head_changed.notify_all()
        return head

    # -- base copies and upkeep

    def _next_head(self, known: Head | None) -> Head:
        with self._head_changed:
            self._head_changed.wait_for(lambda: self._head is not known or self._stop.is_set())
        if self._stop.is_set() or self._head is None:
            raise _Stopped
        return self._head

    def _keep_up(self) -> None:
        schedule = self._schedule
        upkeep = Upkeep(
            self._archive, retention_us=int(1e6 * schedule.retention_s), base_every_us=int(1e6 * schedule.base_every_s)
        )
        interval_s = min(_UPKEEP_INTERVAL_S, schedule.base_every_s / 2, schedule.retention_s / 2)
        while True:
            head = self._next_head(None)
            next_at = time.monotonic() + interval_s
            try:
                self._upkeep_pass(upkeep, head)
            except (ClientError, DestinationError, Postponed) as error:
                is_harmless = isinstance(error, Postponed) and upkeep.current_base(head.timeline) is not None
                self._note("base", None if is_harmless else error)
                next_at = next_at if is_harmless else time.monotonic() + _UPKEEP_RETRY_S
            else:
                self._note("base", None)
            latest = head
            while time.monotonic() < next_at and latest.timeline == head.timeline:
                latest = self._next_head(latest)

    def _upkeep_pass(self, upkeep: Upkeep, head: Head) -> None:
        upkeep.survey(head.timeline, head.number)
        base = upkeep.current_base(head.timeline)
        self._base = None if base is None else (head.timeline, base.contents.from_us)
        # Both clocks must agree that an object is old.
        upkeep.delete_unneeded(min(head.header.until_us, time.time_ns() // 1000))
        upkeep.merge()
        if upkeep.is_base_due(head.timeline, head.header.until_us):
            head = self._next_head(None)
            index = take_base(self._archive, self._members, head, self._next_head)
            if self._base is None or self._base[0] != head.timeline:
                self._base = head.timeline, index.from_us
            log.info("backup_base_stored", timeline=head.timeline, bytes=index.stored_bytes)

    # -- the report

    def _keep_reporting(self) -> None:
        while True:
            self._report()
            self._sleep(_REPORT_INTERVAL_S)

    def _report(self) -> None:
        """Raises `ArchiveError` if another archiver reports on the same archive."""
        with self._reporting:
            label, head, base = self._label, self._head, self._base
            if label is None or self._stop.is_set():
                return
            indexes = {}
            if head is not None and head.header.history == self._history:
                indexes = {shard: cursor.index for shard, cursor in head.header.cursors.items()}
                if base is not None and base[0] == head.timeline and base[1] <= head.header.until_us:
                    self._restorable_us = head.header.until_us
            report = ArchiverReport(
                archive=label.id,
                run=self._run_id,
                restorable_ms=self._restorable_us // 1000,
                indexes=indexes,
                problem=next(filter(None, self._problems.values()), ""),
            )
            refusals = send_report(self._members, self._report_connections, self._history, report)
        for error in refusals:
            if error.code == "BUSY":
                raise ArchiveError(f"another archiver is writing to {self._archive.destination} ({error})")
        self._note("report", next((error for error in refusals if error.code in _PERMANENT_CODES), None))


def _describe(error: Exception | None) -> str:
    if isinstance(error, ClientError) and error.code == "NOPERM":
        return f"{error}; the user needs the ACL rules {_RIGHTS}"
    if isinstance(error, ClientError) and "unknown subcommand" in str(error):
        return "a node runs a release without continuous backup; upgrade all nodes"
    return "" if error is None else str(error)
