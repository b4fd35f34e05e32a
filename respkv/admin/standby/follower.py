"""The archive follower: claims a standby, builds the mirror at its position, and then sends updates.

It keeps no state outside the standby. An update that needs several transactions is *partial* until the last one. After
an interruption it is sent again with whole values, which is correct whatever part of it has arrived.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import chain
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.fetching import fetched
from respkv.admin.backup.moments import Moments
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.points import NotRestorable, newest_point, point_at
from respkv.admin.backup.restoring import POSITION_KEY, RestoreScope
from respkv.admin.backup.tail import POLL_S, Discontinued, Tail, archive_id
from respkv.admin.backup.times import format_time
from respkv.admin.standby.connection import Displaced, Packed, PartlyApplied, SendAgain, StandbyConnection
from respkv.admin.standby.mirror import Mirror, Update
from respkv.admin.standby.position import StandbyError, StandbyPosition
from respkv.admin.standby.writes import Unedited, Write, all_writes, update_writes
from respkv.admin.transfer.pipeline import Pipeline
from respkv.system.clock import SYSTEM_CLOCK, Clock

log = structlog.get_logger()

START_OVER: Final = (
    f"to start over, delete the selected keys and {POSITION_KEY.decode()} from the target (or run FLUSHALL and "
    "FUNCTION FLUSH), and run the command again"
)
_GAP_REMEDY: Final = (
    "the target keeps its data; wait until `respkv backup list` shows a base copy after that time; then, " + START_OVER
)
_HEARTBEAT_S: Final = 1.0  # the position is written at least this often, which shows a second follower that one runs
_SILENCE_S: Final = 5.0
_RETRY_S: Final = 1.0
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
    one that the operator has chosen, if any.
    """

    _position: StandbyPosition
    _mirror: Mirror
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
    ) -> None:
        self._catalog = catalog
        self._timeline = timeline
        self._scope = scope
        self._standby = StandbyConnection(connect, self._pause_after)
        self._check_empty = check_empty
        self._is_stopping = is_stopping
        self._sleep = sleep
        self._clock = clock
        self._time_us = 0  # that of the position; another thread reads it
        self._committed_at = self._logged_at = float("-inf")
        self._stop_at = float("inf")
        self._failure = ""  # the last one that was retried, until the position advances
        self._is_loaded = self._has_failed = False

    @property
    def lag_s(self) -> float:
        """The age of the standby's point; infinite until the first copy is complete."""
        return max(0.0, (self._clock.unix_us() - self._time_us) / 1e6) if self._time_us else float("inf")

    def run(self) -> None:
        """Returns once it is stopping and the standby has all that is archived. Until then it retries what may pass.

        Raises `StandbyError`, `ArchiveError`, the error of `check_empty`, and at the start `DestinationError`.
        """
        with closing(self._standby):
            self._claim()
            try:
                self._follow()
            except Displaced:
                raise
            except (StandbyError, ArchiveError, DestinationError) as error:
                is_gap = isinstance(error, Discontinued | NotRestorable)
                problem = f"{error}; {_GAP_REMEDY}" if is_gap else str(error)
                self._has_failed = True
                with suppress(StandbyError):
                    self._commit([], replace(self._position, state="failed", problem=problem))
                raise StandbyError(problem) from None
            self._commit([], replace(self._position, state="stopped"))
            log.info("standby_stopped", time=format_time(self._position.time_us))

    # -- the start

    def _claim(self) -> None:
        own_id, found = archive_id(self._catalog.archive), self._standby.read_position()
        if found is None:
            self._check_empty()
            period, time_us = newest_point(self._catalog, self._timeline, _warn)
            found = StandbyPosition(
                time_us=0, partial_us=time_us, archive_id=own_id, timeline=period.timeline, scope=self._scope
            )
        elif found.archive_id != own_id or self._timeline not in (None, found.timeline):
            raise StandbyError(
                f"the target is the standby of another archive or timeline; check --url, or {START_OVER}"
            )
        elif found.scope != self._scope:
            raise StandbyError(
                "the target is a standby with another selection; give the same --database, --match and --functions as "
                f"before, or {START_OVER}"
            )
        elif found.state == "following":
            self._check_silence(found)
        self._commit([], replace(found, state="following", problem=""))

    def _check_silence(self, found: StandbyPosition) -> None:
        deadline = self._clock.now() + _SILENCE_S
        while self._clock.now() < deadline:
            self._pause(POLL_S)
            if (current := self._standby.read_position()) != found:
                follower = (current or found).follower
                raise StandbyError(f"another follower ({follower}) is writing to the target; stop that one first")

    def _follow(self) -> None:
        catalog, position = self._catalog, self._position
        catalog.refresh()  # the previous follower may have advanced since the listing
        point = point_at(catalog, position.time_us or position.partial_us, position.timeline)
        tail = Tail(
            catalog, position.timeline, point.time_us, is_timeline_chosen=self._timeline is not None, clock=self._clock
        )
        if position.time_us == point.period.until_us:
            tail.check_successors(catalog)  # before the mirror is built in vain
        log.info("standby_resuming" if position.time_us else "standby_copying", time=format_time(point.time_us))
        with fetched(catalog, point, _warn, lambda _amount: self._beat()) as replay, ExitStack() as cleanup:
            self._mirror = Mirror(replay, self._scope, cleanup)
            self._until_us = point.time_us
            if not position.time_us:
                self._send(lambda _unedited: all_writes(self._mirror))
            self._is_loaded = True
            self._send_updates(tail, Moments(replay.states))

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
            self._send(lambda unedited: update_writes(self._mirror, unedited, self._clock.unix_ms()))
            self._mirror.update = Update()
        self._mirror.maintain()

    def _send(self, writes: Callable[[Unedited], Iterator[Write]]) -> None:
        """Takes the standby to `_until_us`."""
        unedited: set[tuple[int, bytes]] = set()
        while True:
            try:
                return self._try_sending(writes(None if self._position.is_partial else unedited))
            except SendAgain as error:
                unedited |= error.keys

    def _try_sending(self, writes: Iterator[Write]) -> None:
        complete = replace(self._position, time_us=self._until_us)
        partial = replace(self._position, partial_us=max(self._until_us, self._position.partial_us))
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
        has_replies = self._standby.commit(writes, position)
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
            log.info("standby_progress", time=format_time(self._time_us), lag_s=round(self.lag_s, 1), **problem)
        if self._is_stopping():
            self._stop_at = min(self._stop_at, now + (_STOP_S if self._is_loaded else 0))
            if now >= self._stop_at:
                cause = f" ({self._failure})" if self._failure else ""
                raise StandbyError(f"the follower was stopped before the end of the archive{cause}; start it again")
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
