"""The archiver's thread that sends its report to the nodes, which then retain their logs and show the backup's age."""

from __future__ import annotations

import secrets
import time
from threading import Lock
from typing import Final

from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.nodes import Connections, send_report
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.run import STALL_S, Run
from respkv.admin.client import ClientError, is_transient
from respkv.shard.protocol.backup import ArchiverReport
from respkv.text.printable import printable

_REPORT_INTERVAL_S: Final = 1.0


class Reporter:
    """Reports on `run`. Any thread may call `send`. `restorable_us` is the newest point that was reported, or 0."""

    def __init__(self, run: Run) -> None:
        self.restorable_us = 0
        self._run = run
        self._run_id = secrets.token_hex(8)
        self._has_reported = False
        self._sending = Lock()
        self._connections = Connections()

    def work(self) -> None:
        run = self._run
        try:
            while True:
                since, destination = run.storing_since, run.archive.destination
                if since is not None and time.monotonic() - since > STALL_S:
                    cause = destination.pending_failure() or f"{destination} is not responding"
                    run.note("store", DestinationError(cause))
                self.send()
                run.sleep(_REPORT_INTERVAL_S)
        finally:
            with self._sending:
                self._connections.close()

    def send(self) -> None:
        """Raises `ArchiveError` if another archiver reports on the same archive."""
        run = self._run
        with self._sending:
            label, head, history = run.label, run.head, run.histories[-1]
            if (label is None and not run.problems["store"]) or run.halt.is_set():
                return
            indexes = {}
            if head is not None and head.header.history == history:
                indexes = {shard: cursor.index for shard, cursor in head.header.cursors.items()}
                if run.has_base(head, head.header.until_us):
                    self.restorable_us = head.header.until_us
            report = ArchiverReport(
                archive=self._run_id if label is None else label.id,
                run=self._run_id,
                restorable_ms=self.restorable_us // 1000,
                indexes=indexes,
                problem=printable(run.problem),
                destination=printable(run.archive.destination),
            )
            errors = send_report(run.members, self._connections, history, report)
            failures = [error for error in errors if error is not None]
            rival = next((error for error in failures if error.code == "BUSY"), None)  # no script delays a report
            refusals = [error for error in failures if error is rival or not is_transient(error)]
            # A node that has just restarted may have accepted a second archiver, which the others refuse.
            if rival is not None and not (self._has_reported and None in errors):
                raise ArchiveError(f"another archiver is writing to {run.archive.destination} ({rival})")
            self._has_reported |= None in errors
            unreachable = ClientError(run.members.error) if run.members.error else None
            run.note("report", next(iter(refusals), unreachable))
