"""The time of one shard, by which its keys expire: Unix time that never goes back and never stops.

The leader stamps each entry, and what an entry has seen expired stays so. If one wall clock was an hour ahead for a
moment, the shard's time would stand still for an hour, and keep every key. So the leader stamps the later of:

- the time of day (`respkv.cluster.timeofday`);
- the time that the log has reached, and what has passed since by `Clock`, which nobody sets.

While the log is ahead, its time runs slower by `BEND` until the time of day has caught up. So `SET key value PX 1000`
ends after a second, or a hundredth later, whatever clocks show. Unix times in commands and replies are converted
(`Db.ahead_ms`).
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Final

from respkv.raft.clock import Clock
from respkv.storage.engine import Engine

BEND: Final = 0.01


class ShardTime:
    """For the shard in `engine`. `unix_ms` is the time of day in milliseconds."""

    def __init__(self, engine: Engine, unix_ms: Callable[[], int]) -> None:
        self._engine = engine
        self._unix_ms = unix_ms
        self._looked_at = Clock.now()
        self._logged_ms = float(engine.clock_ms)  # the log's time at the last look
        self._is_ahead = False

    def for_engine(self, engine: Engine) -> ShardTime:
        """Returns a clock that continues this one for the storage engine that replaces the current one."""
        clock = copy(self)
        clock._engine = engine
        clock._logged_ms = max(float(engine.clock_ms), self._logged_ms)
        return clock

    def now_ms(self) -> int:
        now_ms, logged_ms = self._unix_ms(), self._engine.clock_ms
        if self._is_ahead:
            now_ms = max(now_ms, self._passed_ms(Clock.now()))
        return max(logged_ms, now_ms)

    def ahead_ms(self) -> int:
        """How far it is ahead of the time of day, in whole seconds: as a rule 0."""
        return (self.now_ms() - self._unix_ms() + 500) // 1000 * 1000 if self._is_ahead else 0

    def look(self) -> None:
        """Compares log and time of day; to be called every few tens of milliseconds."""
        now, logged_ms = Clock.now(), self._engine.clock_ms
        self._logged_ms = max(self._logged_ms + (now - self._looked_at) * 1000 * self._pace, logged_ms)
        self._looked_at = now
        self._is_ahead = self._logged_ms >= self._unix_ms() + 2  # a difference that rounding does not make

    @property
    def _pace(self) -> float:
        return 1 - BEND if self._is_ahead else 1.0

    def _passed_ms(self, now: float) -> int:
        return int(self._logged_ms + (now - self._looked_at) * 1000 * self._pace)
