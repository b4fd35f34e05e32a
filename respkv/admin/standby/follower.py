"""The archive follower: claims a standby, builds the mirror at its position, and then sends updates.

It keeps no state outside the standby. An update that needs several transactions is *partial* until the last one. After
an interruption it is sent again with whole values, which is correct whatever part of it has arrived.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import chain
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

from respkv.acl.standby import POSITION_KEY
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.fetching import fetched
from respkv.admin.backup.moments import Moments
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.points import NotRestorable, Point, newest_point, point_at
from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.tail import POLL_S, Discontinued, Tail, archive_id
from respkv.admin.backup.times import format_time
from respkv.admin.overview import NodeStatus
from respkv.admin.standby.check import StandbyCheck
from respkv.admin.standby.connection import (
    CONSENT_REMEDY,
    PROMOTION,
    Displaced,
    Packed,
    PartlyApplied,
    SendAgain,
    StandbyConnection,
)
from respkv.admin.standby.definitions import indexes_to_drop, may_have_indexes, removals
from respkv.admin.standby.keys import StandbyKeys
from respkv.admin.standby.mirror import Mirror, Update
from respkv.admin.standby.nodes import StandbyNodes
from respkv.admin.standby.position import StandbyError, StandbyPosition
from respkv.admin.standby.writes import Unedited, Write, all_writes, deletions, flushdb, update_writes
from respkv.admin.transfer.pipeline import Pipeline
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.text.printable import printable

log = structlog.get_logger()

_RESYNC_REMEDY: Final = "start the archive follower once with --resync"
_GAP_REMEDY: Final = (
    "the target keeps its data; wait until `respkv backup list` shows a base copy after that time, and then "
    + _RESYNC_REMEDY
)
_HEARTBEAT_S: Final = 1.0  # the position is written at least this often, to keep a second archive follower away
_SILENCE_S: Final = 5.0
_RETRY_S: Final = 1.0
_READ_ONLY_POLL_S: Final = 0.02
_READ_ONLY_S: Final = 20.0
_STOP_S: Final = 20.0
_PROGRESS_EVERY_S: Final = 10.0


class TransactionLimit(NamedTuple):
    size_bytes: int
    commands: int
    watched_keys: int


ATOMIC = TransactionLimit(32 << 20, 200_000, 16_000)
"""The largest update that is sent as one transaction."""
PART = TransactionLimit(1 << 20, 10_000, 1000)
"""Each transaction of a larger update, so that it does not block the standby for long."""


class ArchiveFollower:
    """Keeps the `scope` of a standby current with the archive of `catalog`, until `is_stopping` returns True.

    `connect` opens a connection to the standby. `check_empty` raises if it cannot take a first copy. `timeline` is the
    one that the operator has chosen, if any. `query_nodes` returns the status of the standby's nodes. `resyncs` begins
    a resynchronization.
    """

    _position: StandbyPosition
    _mirror: Mirror
    _check: StandbyCheck
    _until_us: int  # the mirror has all moments before this time

    def __init__(
        self,
        catalog: Catalog,
        timeline: int | None,
        scope: RestoreScope,
        connect: Callable[[], Pipeline],
        check_empty: Callable[[], None],
        is_stopping: Callable[[], bool],
        clock: Clock = SYSTEM_CLOCK,
        sleep: Callable[[float], None] = time.sleep,
        *,
        query_nodes: Callable[[], list[NodeStatus]] = list,
        resyncs: bool = False,
    ) -> None:
        self._catalog = catalog
        self._timeline = timeline
        self._scope = scope
        self._standby = StandbyConnection(connect, self._pause_after)
        self._nodes = StandbyNodes(self._standby, query_nodes, clock)
        self._resyncs = resyncs
        self._check_empty = check_empty
        self._is_stopping = is_stopping
        self._sleep = sleep
        self._clock = clock
        self._time_us = 0  # that of the position; another thread reads it
        self._committed_at = self._logged_at = float("-inf")
        self._stop_at = float("inf")
        self._failure = ""  # the last one that was retried, until the position advances
        self._difference = ""  # each stored position has it
        self._is_loaded = self._is_in_final_check = self._has_failed = False

    @property
    def lag_s(self) -> float:
        """The age of the standby's point; infinite until a copy is complete, and once there is a difference."""
        return self._age_s() if self._time_us and not self._difference else float("inf")

    def _age_s(self) -> float:
        return max(0.0, (self._clock.unix_us() - self._time_us) / 1e6)

    def run(self) -> None:
        """Returns once it is stopping and the standby has all that is archived. Until then it retries what may pass.

        Raises `StandbyError`, `ArchiveError`, the error of `check_empty`, and at the start `DestinationError`.
        """
        with closing(self._standby):
            self._position = found = self._read_position()
            self._difference, self._standby.is_checked = found.difference, found.is_checked
            try:
                self._follow()
            except Displaced:
                raise
            except (StandbyError, ArchiveError, DestinationError) as error:
                is_gap = isinstance(error, Discontinued | NotRestorable)
                problem = f"{error}; {_GAP_REMEDY}" if is_gap else str(error)
                self._has_failed = True
                with suppress(StandbyError):
                    self._commit([], replace(self._position, state="failed", problem=printable(problem)))
                raise StandbyError(problem) from None
            log.info("standby_stopped", time=format_time(self._position.time_us))

    # -- the start

    def _read_position(self) -> StandbyPosition:
        """Returns the position to start from. Raises if this archive follower may not write to the target."""
        own_id, found = archive_id(self._catalog.archive), self._standby.read_position()
        if found is None:
            return self._first_position(own_id)
        if found.archive_id != own_id:
            raise StandbyError(f"the target is the standby of another archive; check --url, or, {CONSENT_REMEDY}")
        if found.scope != self._scope:
            raise StandbyError(
                "the target is a standby with another selection; give the same --database, --match and --functions as "
                f"before, or, {CONSENT_REMEDY}"
            )
        self._resyncs |= found.is_resyncing
        if self._timeline not in (None, found.timeline) and not self._resyncs:
            raise StandbyError(f"the target is the standby of another timeline; check --timeline, or {_RESYNC_REMEDY}")
        if found.state == "following":
            self._check_silence(found)
        return found

    def _first_position(self, own_id: str) -> StandbyPosition:
        if self._standby.is_promoted:
            raise StandbyError(PROMOTION)
        if self._resyncs and not self._standby.has_resync_consent:
            raise StandbyError(
                f"the target is not a standby or has been promoted, as it lacks the key {POSITION_KEY.decode()}; "
                f"check --url, or, {CONSENT_REMEDY}"
            )
        if self._standby.has_resync_consent and not self._resyncs:
            raise StandbyError(f"the target awaits a resynchronization; {_RESYNC_REMEDY}")
        self._nodes.check(lambda _text: None, with_peers=True)
        if not self._resyncs:
            self._check_empty()
        period, time_us = newest_point(self._catalog, self._timeline, _warn)
        return StandbyPosition(
            time_us=0,
            partial_us=time_us,
            archive_id=own_id,
            timeline=period.timeline,
            scope=self._scope,
            is_resyncing=self._resyncs,
        )

    def _check_silence(self, found: StandbyPosition) -> None:
        deadline = self._clock.now() + _SILENCE_S
        while self._clock.now() < deadline:
            self._pause(POLL_S)
            if (current := self._standby.read_position()) != found:
                follower = (current or found).follower
                raise StandbyError(
                    f"another archive follower ({follower}) is writing to the target; stop that one first"
                )

    def _follow(self) -> None:
        self._nodes.check(self._note_difference, with_peers=True)
        point, tail = self._open_archive()
        if self._resyncs:
            indexes_to_drop(self._standby, self._scope)  # fails before anything is changed
        self._standby.is_checked = False
        self._commit([], replace(self._position, state="following", problem="", is_resyncing=self._resyncs))
        self._wait_until_read_only()
        copies = self._resyncs or not self._position.time_us
        log.info("standby_copying" if copies else "standby_resuming", time=format_time(point.time_us))
        if self._difference and not copies:
            log.error("standby_differs", problem=self._difference)
        with fetched(self._catalog, point, _warn, lambda _amount: self._beat()) as replay, ExitStack() as cleanup:
            self._mirror = Mirror(replay, self._scope, cleanup, {} if copies else self._position.ahead_ms)
            self._check = StandbyCheck(
                self._standby,
                self._nodes,
                self._mirror,
                self._clock,
                on_difference=self._note_difference,
                beat=self._beat,
                commit=lambda writes: self._commit(list(map(Packed.of, writes)), self._position),
                is_stopping=self._is_stopping,
            )
            self._until_us = point.time_us
            if copies:
                self._copy(point)
            self._is_loaded = True
            self._check_if_due()
            self._send_updates(tail, Moments(replay.states))
            self._stop()

    def _wait_until_read_only(self) -> None:
        """No check compares values, so none would notice a client's write to a key that has been copied."""
        deadline = self._clock.now() + _READ_ONLY_S
        while node := self._nodes.writable_node():
            if self._clock.now() >= deadline:
                raise StandbyError(f"node {node} of the target does not refuse writes; check `respkv status` there")
            self._beat()
            self._pause(_READ_ONLY_POLL_S)

    def _open_archive(self) -> tuple[Point, Tail]:
        """Returns the point at which to build the mirror, and the log from there on."""
        catalog, position = self._catalog, self._position
        catalog.refresh()  # the previous archive follower may have advanced since the listing
        own_us = position.time_us or position.partial_us
        if self._resyncs:
            point = newest_point(catalog, self._timeline, _warn)
            # A later timeline has later data, even if the clocks were set back.
            is_older = point.time_us < own_us and point.period.timeline <= position.timeline
            if is_older and self._timeline in (None, position.timeline):
                reason = f"the newest restorable point is older than the standby's data of {format_time(own_us)}"
                raise NotRestorable(reason, catalog.periods())
        else:
            point = point_at(catalog, own_us, position.timeline)
        is_chosen = self._timeline is not None
        tail = Tail(catalog, point.period.timeline, point.time_us, is_timeline_chosen=is_chosen, clock=self._clock)
        if position.time_us == point.period.until_us:
            tail.check_successors(catalog)  # before the mirror is built in vain
        return point, tail

    def _copy(self, point: Point) -> None:
        """Sends the first copy, or that of a resynchronization, which is correct whatever the standby has."""

        def writes(_unedited: Unedited) -> Iterator[Write]:
            if self._resyncs:  # first, to make room
                yield from removals(self._standby, self._scope)
                yield from self._surplus_deletions(self._mirror.databases)
            yield from all_writes(self._mirror, self._nodes.now_ms(), self._note_difference)

        self._difference = ""
        self._position = replace(
            self._position, difference="", time_us=0, partial_us=point.time_us, timeline=point.period.timeline
        )
        self._send(writes)

    def _surplus_deletions(self, databases: Iterable[int]) -> Iterator[Write]:
        for database, names in StandbyKeys(self._standby, self._nodes, self._mirror).surplus(databases):
            yield from deletions(database, names)
            self._beat()

    # -- checks

    def _check_if_due(self) -> None:
        if self._check.is_due and not self._position.is_partial:
            self._check.run(has_difference=bool(self._difference))
            self._commit([], self._position)

    def _note_difference(self, text: str) -> None:
        if not self._difference:
            self._difference = f"the standby differs from the archive: {text}; to repair it, {_RESYNC_REMEDY}"

    def _stop(self) -> None:
        if self._position.is_partial:
            raise StandbyError(f"the archive ends within an update that the standby has begun; {_GAP_REMEDY}")
        self._standby.is_checked, self._is_in_final_check = False, True
        while not self._standby.is_checked:
            self._check.run(has_difference=bool(self._difference), is_final=True)
            if self._difference:
                raise StandbyError(self._difference)
            self._commit([], replace(self._position, state="stopped"))

    # -- updates

    def _send_updates(self, tail: Tail, moments: Moments) -> None:
        while True:
            is_stopping = self._is_stopping()
            try:
                found = tail.read()
                is_at_end = found is None and is_stopping and not tail.has_more()
            except DestinationError as error:
                self._end_update()
                self._pause_after(error)
                continue
            except ArchiveError:
                self._end_update()
                raise
            if found is not None:
                for shard, cursor in found[0].cursors.items():
                    self._mirror.note_ahead(shard, cursor.ahead_ms)
                for moment in moments.add(*found):
                    self._until_us = max(self._until_us, moment.time_us)
                    if self._mirror.update.ends_before(moment):
                        self._end_update()
                    self._mirror.apply(moment)
                self._until_us = max(self._until_us, found[0].until_us)
            if found is None or self._clock.now() >= self._committed_at + _HEARTBEAT_S:
                self._end_update()
            if is_at_end:
                return
            self._pause(POLL_S if found is None else 0)

    def _end_update(self) -> None:
        if self._until_us == self._position.time_us and not self._mirror.update.record_bytes:
            self._beat()
        else:
            self._send(self._update_writes)
            self._mirror.update = Update()
        self._check_if_due()
        self._mirror.maintain()

    def _update_writes(self, unedited: Unedited) -> Iterator[Write]:
        return update_writes(self._mirror, unedited, self._nodes.now_ms(), self._note_difference, self._flush)

    def _flush(self, database: int) -> Iterator[Write]:
        """In Redis, FLUSHDB of any database drops the search indexes of database 0."""
        if self._standby.has_flushdb and not (database and may_have_indexes(self._standby)):
            return flushdb(database)
        return self._surplus_deletions([database])

    def _send(self, writes: Callable[[Unedited], Iterator[Write]]) -> None:
        """Takes the standby to `_until_us`."""
        unedited: set[tuple[int, bytes]] = set()
        while True:
            try:
                return self._try_sending(writes(None if self._position.is_partial else unedited))
            except SendAgain as error:
                unedited |= error.keys

    def _try_sending(self, writes: Iterator[Write]) -> None:
        position = replace(self._position, ahead_ms=dict(self._mirror.highest_ahead_ms))
        complete = replace(position, time_us=self._until_us, is_resyncing=False)
        partial = replace(position, partial_us=max(self._until_us, position.partial_us))
        rest: Iterator[Packed] = map(Packed.of, writes)
        first, fits = _take(rest, ATOMIC if self._position.time_us else PART)
        try:
            if fits and not _may_be_rejected(first):
                self._commit(first, complete)
            else:
                self._send_parts(chain(first, rest), ATOMIC if fits else PART, partial)
                self._commit([], complete)
        except PartlyApplied:
            self._position = partial
            raise

    def _send_parts(self, writes: Iterator[Packed], limit: TransactionLimit, partial: StandbyPosition) -> None:
        is_last = False
        while not is_last:
            part, is_last = _take(writes, limit)
            has_replies = self._commit(part, partial)
            if not has_replies and _may_be_rejected(part):
                raise SendAgain(set())  # the position is now partial, so the next attempt has no edits
            self._pause(0)

    def _commit(self, writes: list[Packed], position: StandbyPosition) -> bool:
        read_only = self._nodes.read_only_scope_of(self._scope) or position.read_only  # a failure may precede any check
        position = replace(position, difference=self._difference, read_only=read_only)
        has_replies = self._standby.commit(writes, position)
        if self._difference and not self._position.difference:  # only now is it clear that the position was current
            log.error("standby_differs", problem=self._difference)
        if self._failure and position.time_us > self._time_us:
            self._failure = ""
            log.info("standby_recovered")
        self._position, self._time_us, self._committed_at = position, position.time_us, self._clock.now()
        return has_replies

    # -- waiting

    def _beat(self) -> None:
        if self._clock.now() >= self._committed_at + _HEARTBEAT_S:
            self._commit([], self._position)
            self._pause(0)

    def _pause_after(self, error: Exception) -> None:
        if self._has_failed:
            raise StandbyError(str(error))
        if not self._failure:
            log.warning("standby_failing", problem=str(error))
        self._failure = str(error)
        self._pause(_RETRY_S)

    def _pause(self, seconds: float) -> None:
        """Logs the lag when that is due, and waits. Raises `StandbyError` if stopping has taken too long."""
        now = self._clock.now()
        if now >= self._logged_at + _PROGRESS_EVERY_S and self._time_us:
            self._logged_at, problem = now, {"problem": self._failure} if self._failure else {}
            log.info("standby_progress", time=format_time(self._time_us), lag_s=round(self._age_s(), 1), **problem)
        if self._is_stopping():
            self._stop_at = min(self._stop_at, now + (_STOP_S if self._is_loaded else 0))
            # The final check is limited only in its retries, or a large standby could never pass it.
            if now >= self._stop_at and (seconds or not self._is_in_final_check):
                cause = f" ({self._failure})" if self._failure else ""
                work = "its final check" if self._is_in_final_check else "the archive"
                raise StandbyError(f"the archive follower was stopped before the end of {work}{cause}; start it again")
        self._sleep(seconds)


def _take(writes: Iterator[Packed], limit: TransactionLimit) -> tuple[list[Packed], bool]:
    """Returns the next writes until they reach `limit`, and whether they are certainly the last."""
    taken, size_bytes, watched = [], 0, set()
    for each in writes:
        taken.append(each)
        size_bytes += len(each.data)
        watched.add(each.write.needs)
        if size_bytes >= limit.size_bytes or len(taken) >= limit.commands or len(watched) >= limit.watched_keys:
            return taken, False
    return taken, True


def _may_be_rejected(writes: list[Packed]) -> bool:
    """Whether only the replies show that the standby has accepted `writes`, so that the position must wait for them."""
    return any(each.write.may_be_rejected for each in writes)


def _warn(text: str) -> None:
    log.warning("standby_archive_problem", problem=text)
