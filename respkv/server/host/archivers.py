"""The latest report of each archiver (`respkv.admin.backup`) that backs up this node's cluster.

The reports say how old the backup is, and which Raft entries the replicas should keep. They are saved in the file
`journal/archivers`, so that a stopped archiver is still noticed after a restart. Losing that file is harmless.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from respkv import errors
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.reply import RespError
from respkv.server.clients.registry import ClientRegistry
from respkv.shard.protocol.backup import ArchiverReport
from respkv.system.clock import Clock
from respkv.system.threads import Done, Worker

ARCHIVES_MAX: Final = 4
REPORT_BYTES_MAX: Final = 64 << 10
ID_LENGTH_MAX: Final = 64
PROBLEM_LENGTH_MAX: Final = 300
EXCLUSIVE_S: Final = 15.0  # for this long after a report, no other process may report for its archive
RECENT_S: Final = 60.0  # an archiver that has reported within this time is presumed to be running
SAVE_EVERY_S: Final = 10.0
_FIRST_INDEX: Final = 1  # the base of a log that was never trimmed


@dataclass(frozen=True, kw_only=True)
class BackupStatus:
    """The state of the continuous backup, over all archives. INFO has these fields with the prefix `backup_`."""

    restorable_age_seconds: int  # while nothing can be restored, the time since the first report
    restorable_time: int  # Unix seconds, or 0
    report_age_seconds: int
    problem: str


class _Received(msgspec.Struct, frozen=True):
    """An archive's latest report, with the times of day at which its first and its latest report arrived."""

    report: ArchiverReport
    first_ms: int
    latest_ms: int


class Archivers:
    """Holds the reports, and saves them in `file`. `unix_ms` returns the time of day."""

    def __init__(
        self,
        file: Path,
        clients: ClientRegistry,
        *,
        worker: Worker,
        disk: Disk,
        clock: Clock,
        unix_ms: Callable[[], int],
    ) -> None:
        self._file = file
        self._clients = clients
        self._worker = worker
        self._disk = disk
        self._now = clock.now
        self._unix_ms = unix_ms
        self._received: dict[str, _Received] = {}  # by archive, least recently heard first
        self._senders: dict[str, tuple[int, float]] = {}  # by archive: the latest report's client ID and arrival time
        self._is_dirty = False
        self._save_at = clock.now()
        with suppress(OSError):
            self._received = checkedfile.read(file, dict[str, _Received]) or {}

    def receive(self, data: bytes, client: int) -> None:
        """Stores the encoded report of a client. Raises RespError if it is invalid, or its archive is in use."""
        report, now_ms = _decode(data), self._unix_ms()
        self._check_exclusive(report)
        previous = self._received.pop(report.archive, None)
        if previous is not None and not report.restorable_ms:  # it is starting, or cannot read its archive
            known = previous.report
            report = replace(report, restorable_ms=known.restorable_ms, indexes=report.indexes or known.indexes)
        self._received[report.archive] = _Received(report, previous.first_ms if previous else now_ms, now_ms)
        self._senders[report.archive] = client, self._now()
        for archive in list(self._received)[:-ARCHIVES_MAX]:
            del self._received[archive]
            self._senders.pop(archive, None)
        self._is_dirty = True

    def _check_exclusive(self, report: ArchiverReport) -> None:
        if report.archive not in self._senders or self._received[report.archive].report.run == report.run:
            return
        client, received_at = self._senders[report.archive]
        if client in self._clients and self._now() - received_at < EXCLUSIVE_S:
            address = self._clients[client].session.address
            raise RespError(f"BUSY the archiver at {address} writes to this archive; stop it, or use another one")

    def forget(self, done: Done) -> int:
        """Drops all reports and returns their number. `done` is called once the file is deleted too."""
        count = len(self._received)
        self._received, self._senders, self._is_dirty = {}, {}, False
        self._worker.submit(self._delete_file, done)
        return count

    def _delete_file(self) -> None:
        if self._file.exists():
            self._disk.unlink(self._file)
            self._disk.sync_dir(self._file.parent)

    def save_if_due(self) -> None:
        """Writes changed reports to the file, in the worker thread. Call it about once a second."""
        if self._is_dirty and self._now() >= self._save_at:
            self._is_dirty, self._save_at = False, float("inf")
            self._worker.submit(partial(checkedfile.write, self._file, dict(self._received), self._disk), self._saved)

    def _saved(self, error: BaseException | None) -> None:
        self._save_at = self._now() + SAVE_EVERY_S
        if error is not None and self._received:
            self._is_dirty = True

    def status(self) -> BackupStatus | None:
        """Returns the state of the backup, or None if the node has no report. The metrics thread calls it too."""
        received, now_ms = list(self._received.values()), self._unix_ms()
        if not received:
            return None
        restorable_ms = max(each.report.restorable_ms for each in received)
        latest_ms = max(each.latest_ms for each in received)
        return BackupStatus(
            restorable_age_seconds=max(0, now_ms - (restorable_ms or min(each.first_ms for each in received))) // 1000,
            restorable_time=restorable_ms // 1000,
            report_age_seconds=max(0, now_ms - latest_ms) // 1000,
            problem=max(report.problem for report in _recent(received, latest_ms)),
        )

    def needed_after(self, shard: int, base_index: int) -> int | None:
        """Returns the index after which an archiver needs the entries of a log with this base, or None if none does.

        A log that has already lost an archiver's next entry is of no use to that archiver.
        """
        reports = (each.report for each in self._received.values() if each.report.indexes)
        indexes = (report.indexes.get(shard, _FIRST_INDEX) for report in reports)
        return min((index for index in indexes if index >= base_index), default=None)

    def stored_by_running(self, shard: int) -> int | None:
        """Returns the index up to which all running archivers have stored a shard's log, or None if none is running."""
        running = _recent(self._received.values(), self._unix_ms())
        return min((report.indexes.get(shard, 0) for report in running), default=None)


def _recent(received: Iterable[_Received], at_ms: int) -> list[ArchiverReport]:
    return [each.report for each in received if at_ms - each.latest_ms < RECENT_S * 1000]


def _decode(data: bytes) -> ArchiverReport:
    """Decodes and validates a report, and cuts its `problem` to one printable line. Raises RespError."""
    if len(data) > REPORT_BYTES_MAX:
        raise _invalid(f"it exceeds {REPORT_BYTES_MAX} bytes")
    try:
        report = msgspec.msgpack.decode(data, type=ArchiverReport)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        raise _invalid("it is not a MessagePack map with the expected fields") from None
    if not all(0 < len(each) <= ID_LENGTH_MAX for each in (report.archive, report.run)):
        raise _invalid(f"its ids must have 1 to {ID_LENGTH_MAX} characters")
    if not all(0 <= each < 1 << 63 for each in (report.restorable_ms, *report.indexes, *report.indexes.values())):
        raise _invalid("a number is out of range")
    problem = "".join(each if each.isprintable() else " " for each in report.problem[:PROBLEM_LENGTH_MAX]).strip()
    return replace(report, problem=problem.replace("=", ":"))  # clients would split the INFO value into fields


def _invalid(reason: str) -> RespError:
    return errors.generic(f"invalid report: {reason}; BACKUP REPORT is meant for `respkv backup run`")
