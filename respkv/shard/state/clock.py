"""The clock by which a shard's keys expire: Unix time that never goes backwards and never stops.

The leader gives each Raft log entry a timestamp, and a key that has expired for one entry stays expired. If the
timestamp were just the maximum of the previous one and the wall clock, a wall clock that was briefly an hour ahead
would stop the shard's time for an hour, and no key would expire. So the leader uses the later of:

- the time of day, that is, the wall clock (`respkv.cluster.timeofday`);
- the *log's time*: the latest timestamp in the log, plus the time elapsed since then on the monotonic clock.

While the log's time is ahead, it runs slower by the fraction `SLEW` until the time of day catches up. So `SET key value
PX 1000` expires after one second, or 1 % later, whatever the wall clocks show. Unix times in commands and replies are
shifted by the difference between the two clocks (`ShardTime.ahead_ms`).

A pending jump of the wall clocks expires nothing, because it may be undone. The times that commands store meanwhile
are chosen so that none comes early, whether or not the jump lasts.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Final

from respkv.keyspace.system import timed_key
from respkv.storage.engine import Engine, ExpiryIndex, Statistics
from respkv.storage.errors import Damaged
from respkv.system.clock import Clock
from respkv.system.pending_jump import PendingJump

SLEW: Final = 0.01
_SLEW_PAUSE_S: Final = 10.0
_DUE_WORK_MAX: Final = 64  # keys, and steps of the search for them


def may_have_expired_since_entry(engine: Engine, now_ms: int) -> bool:
    """Whether a key or hash field may have expired by `now_ms`, but not by the timestamp of the last applied entry."""
    if not engine.expiring_count or now_ms <= engine.clock_ms:
        return False
    deadlines, buckets = engine.deadlines, range(engine.bucket_count)
    due = _few_due(deadlines, buckets, now_ms)
    if due is None or any(timed_key(key) is not None for key in due):  # a timer stands for later fields too
        return True
    return bool(due) and due != _few_due(deadlines, buckets, engine.clock_ms)


def _few_due(deadlines: ExpiryIndex, buckets: range, at_ms: int) -> set[bytes] | None:
    """Returns the stored keys that have expired by `at_ms`, or None if they cannot be listed quickly."""
    due: set[bytes] = set()
    try:
        for steps, keys in enumerate(deadlines.due_in(buckets, at_ms)):
            due.update(keys)
            if steps + len(due) > _DUE_WORK_MAX:
                return None
    except Damaged:  # the engine has reported it to the replica
        return None
    return due


def _whole_seconds(duration_ms: int) -> int:
    return (duration_ms + 500) // 1000 * 1000


class ShardTime:
    """The clock of the shard whose storage engine is `engine`. `unix_ms` returns the time of day in milliseconds."""

    def __init__(self, engine: Statistics, unix_ms: Callable[[], int], clock: Clock) -> None:
        self._engine = engine
        self._unix_ms = unix_ms
        self._now = clock.now
        self._polled_at = clock.now()
        self._logged_ms = float(engine.clock_ms)  # the log's time at the last poll
        self._timestamp_ms = 0  # the latest one given to an entry
        self._is_ahead = False
        self._slews_from = self._polled_at

    def for_engine(self, engine: Statistics) -> ShardTime:
        """Returns a clock that continues this one for the storage engine that replaces the current one."""
        clock = copy(self)
        clock._engine = engine
        clock._logged_ms = max(float(engine.clock_ms), self._logged_ms)
        return clock

    def now_ms(self) -> int:
        now_ms, logged_ms = self._unix_ms(), self._engine.clock_ms
        if now_ms + 2 <= self._logged_ms and not self._is_ahead:  # the time of day has stepped back since the last poll
            self.poll()
        if self._is_ahead:
            now_ms = max(now_ms, self._passed_ms(self._now()))
        if now_ms >= logged_ms:
            return now_ms
        self.poll()  # an entry has moved the time forward; it must advance from now, even if the next tick is late
        return logged_ms

    def next_timestamp_ms(self) -> int:
        """Returns the timestamp of a new entry. The log's time includes it at once, because others may follow it."""
        now_ms = self.now_ms()
        if now_ms > self._timestamp_ms:
            self.poll()
            self._timestamp_ms, self._logged_ms = now_ms, max(self._logged_ms, now_ms)
        return self._timestamp_ms

    def advance_to(self, at_ms: int) -> None:
        """Moves the clock forward, if necessary, so that it never again reads less than `at_ms`."""
        if self.now_ms() < at_ms:
            self.poll()
            self._logged_ms = max(self._logged_ms, at_ms + 2)  # `poll` takes a smaller lead for a rounding error
            self.poll()

    def ahead_ms(self, jump: PendingJump | None = None) -> int:
        """Returns how far the shard's time is ahead of the time of day, rounded to whole seconds. Normally 0.

        With a pending `jump`, it is the greater of the two possible values, so that no Unix time comes early.
        """
        if jump is not None:
            return _whole_seconds(max(0, self.now_ms() - min(jump)))
        return _whole_seconds(self.exact_ahead_ms()) if self._is_ahead else 0

    def exact_ahead_ms(self) -> int:
        return self.now_ms() - self._unix_ms() if self._is_ahead else 0

    def pause_slew(self) -> None:
        """Keeps the difference from the time of day constant for the next few seconds."""
        self.poll()
        self._slews_from = self._polled_at + _SLEW_PAUSE_S

    def poll(self) -> None:
        """Advances the log's time and compares it with the time of day. Call it every few tens of milliseconds."""
        now, logged_ms = self._now(), self._engine.clock_ms
        self._logged_ms = max(self._logged_ms + (now - self._polled_at) * 1000 * self._rate, logged_ms)
        self._polled_at = now
        self._is_ahead = self._logged_ms >= self._unix_ms() + 2  # more than a rounding error

    @property
    def _rate(self) -> float:
        return 1 - SLEW if self._is_ahead and self._polled_at >= self._slews_from else 1.0

    def _passed_ms(self, now: float) -> int:
        return int(self._logged_ms + (now - self._polled_at) * 1000 * self._rate)
