"""The archiver. It has three threads, so that a slow node or a large upload delays nothing else:

- One reads the logs, and stores a log object every interval (`following`).
- Another takes base copies, merges log objects and deletes old ones.
- A third sends the report to the nodes (`reporting`).

It keeps no state outside the archive, and continues from the header of the newest log object. The nodes refuse the
report of a second archiver, and `claiming` refuses that of a copy of the cluster. Should two run nonetheless, only one
can create the next log object, and the other exits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Event, Thread
from typing import Final

import structlog

from respkv.admin.backup.bases import Head, Postponed, take_base
from respkv.admin.backup.destination import Destination, DestinationError
from respkv.admin.backup.following import TimelineWriter
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.reporting import Reporter
from respkv.admin.backup.run import POLL_S, RETRY_S, Run, Schedule, Stopped
from respkv.admin.backup.times import format_time
from respkv.admin.backup.upkeep import Upkeep
from respkv.admin.client import Address, ClientError
from respkv.system.clock import SYSTEM_CLOCK

log = structlog.get_logger()

_UPKEEP_INTERVAL_S: Final = 60.0
_EXIT_S: Final = 2.0
_RIVAL_REMEDY: Final = "see `respkv backup list`, and stop the one that belongs to a copy of the cluster"


class Archiver:
    """Archives the cluster of the node at `first` in `destination`, until `stop` is set.

    `fallbacks` are further addresses of that cluster, in case that node does not respond.
    """

    def __init__(
        self,
        destination: Destination,
        first: Address,
        schedule: Schedule,
        stop: Event,
        fallbacks: Sequence[Address] = (),
    ) -> None:
        self._run = Run(destination, first, schedule, stop, fallbacks)
        self._reporter = Reporter(self._run)
        self._writer = TimelineWriter(self._run, self._reporter.send)
        self._failure: BaseException | None = None

    def run(self) -> None:
        """Returns once `stop` is set and all writes before that can be restored. Until then it retries what fails.

        Raises:
            ArchiveError: the archive belongs to another cluster or archiver, or has a newer format; or the last writes
                could not be stored in time.
            ClientError: the cluster refuses the credentials at the start.
        """
        run = self._run
        # Daemon threads, because a request to the destination cannot be interrupted. Any moment is safe for an exit.
        works = self._writer.work, self._keep_up, self._reporter.work
        threads = [Thread(target=self._guarded, args=(work,), daemon=True) for work in works]
        for thread in threads:
            thread.start()
        run.stop.wait()
        deadline = time.monotonic() + run.schedule.stop_s
        while not run.halt.wait(POLL_S) and time.monotonic() < deadline and not run.members.error:
            pass
        run.halt.set()
        deadline = time.monotonic() + _EXIT_S
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        if self._failure is not None:
            raise self._failure
        if not self._writer.is_complete:
            raise ArchiveError(self._describe_incomplete_stop())

    def _describe_incomplete_stop(self) -> str:
        cause = self._run.members.error or self._run.problem or "it has not caught up"
        if not (until_us := self._reporter.restorable_us):
            return f"the archiver has stopped before it could store the last writes: {cause}"
        return f"the archiver has stopped, but writes after {format_time(until_us)} may be missing: {cause}"

    def _guarded(self, work: Callable[[], None]) -> None:
        """Runs the `work` of one thread, and stops all others when it ends."""
        run = self._run
        try:
            work()
        except Stopped:
            pass
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self._failure = self._failure or error
            if isinstance(error, ArchiveError) and run.label is not None:
                run.problems["store"] = str(error)
                with suppress(ArchiveError):
                    self._reporter.send()
        run.halt.set()
        run.stop.set()

    # -- base copies and upkeep

    def _keep_up(self) -> None:
        run = self._run
        schedule = run.schedule
        while (retention := run.head and run.head.header.retention) is None:
            run.sleep(POLL_S)
        upkeep = Upkeep(run.archive, retention, base_every_us=int(1e6 * schedule.base_every_s))
        interval_s = min(_UPKEEP_INTERVAL_S, schedule.base_every_s / 2, retention.period_us / 2e6)
        timeline, next_at, backoff_s = 0, 0.0, RETRY_S
        while True:
            run.sleep(POLL_S)
            if (head := run.head) is None or (head.timeline == timeline and time.monotonic() < next_at):
                continue
            timeline, next_at = head.timeline, time.monotonic() + interval_s
            run.note_shortening(retention)
            try:
                self._upkeep_pass(upkeep, head)
            except Postponed as reason:
                run.note("base", reason if upkeep.is_base_overdue(timeline, head.header.until_us) else None)
                if upkeep.current_base(timeline) is None:
                    next_at = time.monotonic() + RETRY_S
            except (ClientError, DestinationError) as error:
                run.note("base", error)
                next_at = time.monotonic() + backoff_s
                backoff_s = min(2 * backoff_s, interval_s)  # each attempt may read all data from the nodes
            else:
                run.note("base", None)
                backoff_s = RETRY_S

    def _upkeep_pass(self, upkeep: Upkeep, head: Head) -> None:
        run = self._run
        run.check_label()  # the directory may have been emptied, or another one mounted in its place
        upkeep.survey(head.timeline, head.number)
        rivals = (
            ArchiveError(f"another archiver is writing timeline {each}; {_RIVAL_REMEDY}") for each in upkeep.rivals
        )
        run.note("rival", next(rivals, None))
        self._use_current_base(upkeep, head)  # first, because verifying a large one takes long
        upkeep.verify_current_base(head.timeline)
        self._use_current_base(upkeep, head)
        try:
            upkeep.delete_unneeded(min(head.header.until_us, SYSTEM_CLOCK.unix_us()))  # old by both clocks
            upkeep.merge()
        except DestinationError as error:  # the archive only grows, whereas without base copies a gap would end it
            run.note("cleanup", error)
        else:
            run.note("cleanup", None)
        if upkeep.is_base_due(head.timeline, head.header.until_us):
            stall = DestinationError(f"{run.archive.destination} is too slow to store a base copy")
            base = take_base(run.archive, run.members, self._poll_head, lambda: run.note("base", stall))
            run.base = base
            log.info("backup_base_stored", timeline=base.folder.timeline, bytes=base.contents.stored_bytes)

    def _use_current_base(self, upkeep: Upkeep, head: Head) -> None:
        run = self._run
        base = upkeep.current_base(head.timeline)
        if run.base is not None and base is None and run.base.folder.timeline == head.timeline:
            log.error("backup_object_bad", problem=f"{run.base.folder.index_name} or an object that it needs is lost")
        run.base = base

    def _poll_head(self) -> Head:
        """Raises `Postponed` while the destination fails, so that no snapshot stays open on the nodes meanwhile."""
        run = self._run
        run.is_head_awaited = True
        run.sleep(POLL_S)
        if run.problems["store"] or run.head is None:
            raise Postponed("the log cannot be stored")
        return run.head
