"""The latest report of each archiver (`respkv.admin.backup`) that backs up this node's cluster.

The reports say how old the backup is, and which Raft entries the replicas should keep. They are saved in the file
`journal/archivers`, so that a stopped archiver is still noticed after a restart. Losing that file is harmless.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.replies import errors
from respkv.replies.reply import RespError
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
    """The state of the continuous backup, each field for the worst archive. INFO has them with the prefix `backup_`."""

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
        if previous is None or previous.report.run != report.run:
            self._drop_false_starts(report)
        for archive in list(self._received)[:-ARCHIVES_MAX]:
            self._drop(archive)
        self._is_dirty = True

    def _drop_false_starts(self, report: ArchiverReport) -> None:
        """Drops the empty archives that `report` replaces, as after a mistyped destination."""
        for archive, each in list(self._received.items()):
            is_replaced = each.report.run == report.run or self._sender_of(archive) is None
            if is_replaced and archive != report.archive and not (each.report.restorable_ms or each.report.indexes):
                self._drop(archive)

    def _drop(self, archive: str) -> None:
        del self._received[archive]
        self._senders.pop(archive, None)

    def _sender_of(self, archive: str) -> int | None:
        """Returns the ID of the connected client that is reporting on `archive`, if there is one."""
        client, received_at = self._senders.get(archive, (0, float("-inf")))
        return client if client in self._clients and self._now() - received_at < EXCLUSIVE_S else None

    def _check_exclusive(self, report: ArchiverReport) -> None:
        client = self._sender_of(report.archive)
        if client is not None and self._received[report.archive].report.run != report.run:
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
        oldest = min(received, key=lambda each: each.report.restorable_ms or each.first_ms)
        quietest = min(received, key=lambda each: each.latest_ms)
        problem = quietest.report.problem or max(each.report.problem for each in received)
        if not problem and len(received) > 1 and now_ms - quietest.latest_ms >= RECENT_S * 1000:
            problem = f"the archiver of {quietest.report.destination or 'one archive'} has stopped reporting"
        return BackupStatus(
            restorable_age_seconds=max(0, now_ms - (oldest.report.restorable_ms or oldest.first_ms)) // 1000,
            restorable_time=oldest.report.restorable_ms // 1000,
            report_age_seconds=max(0, now_ms - quietest.latest_ms) // 1000,
            problem=problem[:PROBLEM_LENGTH_MAX],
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
        since_ms = self._unix_ms() - RECENT_S * 1000
        running = (each.report for each in self._received.values() if each.latest_ms > since_ms)
        return min((report.indexes.get(shard, 0) for report in running), default=None)


def _decode(data: bytes) -> ArchiverReport:
    """Decodes and validates a report, and cuts each of its texts to one printable line. Raises RespError."""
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
    return replace(report, problem=_as_info_value(report.problem), destination=_as_info_value(report.destination))


def _as_info_value(text: str) -> str:
    line = "".join(each if each.isprintable() else " " for each in text[:PROBLEM_LENGTH_MAX]).strip()
    return line.replace("=", ":")  # clients would split the value into fields


def _invalid(reason: str) -> RespError:
    return errors.generic(f"invalid report: {reason}; BACKUP REPORT is meant for `respkv backup run`")
