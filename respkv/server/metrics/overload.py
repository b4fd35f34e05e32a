"""The INFO fields, Prometheus metrics and log event that describe a node's lines (`respkv.shard.overload`)."""

from __future__ import annotations

from collections.abc import Container
from heapq import nlargest
from math import inf
from operator import itemgetter
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import structlog

from respkv.commands.core.table import find
from respkv.server.clients.connection import Connection
from respkv.server.metrics.busiest import shortened
from respkv.shard.overload.line import OVERLOAD_DELAY_S, LineStats
from respkv.system.clock import Clock

if TYPE_CHECKING:
    from respkv.server.metrics.prometheus import Metrics

log = structlog.get_logger()

WINDOW_S: Final = 2.0
LOG_INTERVAL_S: Final = 30.0
NAMES_MAX: Final = 1000
_NAMES_SHOWN: Final = 5
_OTHER: Final = b"other"


class _Ranking:
    """Seconds by name. Beyond `NAMES_MAX` names, it forgets the half with the least time."""

    def __init__(self) -> None:
        self.seconds: dict[bytes, float] = {}

    def add(self, name: bytes, seconds: float) -> None:
        self.seconds[name] = self.seconds.get(name, 0.0) + seconds
        if len(self.seconds) > NAMES_MAX:
            self.seconds = dict(self._largest(NAMES_MAX // 2))

    def take(self, window_s: float) -> str:
        """Returns the largest shares of `window_s`, as in `zrange=0.620,keys=0.100`, and starts again."""
        largest, self.seconds = self._largest(_NAMES_SHOWN), {}
        return ",".join(f"{quote(name, safe='@:/[]')}={seconds / window_s:.3f}" for name, seconds in largest)

    def _largest(self, count: int) -> list[tuple[bytes, float]]:
        return nlargest(count, self.seconds.items(), key=itemgetter(1))


class OverloadMonitor:
    """Samples the lines on the event loop, because a scrape must not iterate over them.

    `peers` has the names of the nodes that may be senders.
    """

    def __init__(self, stats: LineStats, peers: Container[str], clock: Clock) -> None:
        self._stats = stats
        self._peers = peers
        self._now = clock.now
        self._delay_s = 0.0
        self._log_at = -inf
        self._busiest_commands = self._busiest_clients = ""  # of the last complete window
        # The current window:
        self._began_at = clock.now()
        self._commands, self._clients = _Ranking(), _Ranking()
        self._peak_delay_s = 0.0

    def tick(self) -> None:
        stats, now = self._stats, self._now()
        for (name, sender), seconds in stats.served_s.items():
            self._commands.add(name.lower() if find(name) else _OTHER, seconds)
            self._clients.add(self._name_of(sender), seconds)
        stats.served_s.clear()
        self._delay_s = 0.0
        for line in stats.lines:
            if line.since:
                self._delay_s = max(self._delay_s, line.delay_s)
                self._peak_delay_s = max(self._peak_delay_s, self._delay_s)
        if now >= self._began_at + WINDOW_S and (self._commands.seconds or not self._delay_s):  # a turn may take longer
            self._end_window(now)

    def _name_of(self, sender: object) -> bytes:
        """Returns a name that stays the same when the client reconnects."""
        if not isinstance(sender, Connection):
            return f"node:{sender}".encode() if isinstance(sender, str) and sender in self._peers else _OTHER
        session = sender.session
        host = session.address.rpartition(":")[0].encode(errors="replace")
        return shortened(session.name) or b"%b@%b" % (shortened(session.user.name), host)

    def _end_window(self, now: float) -> None:
        self._busiest_commands = self._commands.take(now - self._began_at)
        self._busiest_clients = self._clients.take(now - self._began_at)
        has_long_wait = self._peak_delay_s >= OVERLOAD_DELAY_S or any(line.is_overloaded for line in self._stats.lines)
        if has_long_wait and self._busiest_commands and now >= self._log_at:  # a line also waits during a failover
            self._log_at = now + LOG_INTERVAL_S
            log.warning(
                "node_overloaded",
                queue_delay_ms=round(self._peak_delay_s * 1000),
                dropped_commands=self._stats.dropped,
                commands=self._busiest_commands,
                clients=self._busiest_clients,
            )
        self._began_at, self._peak_delay_s = now, 0.0

    def reset_stats(self) -> None:
        self._stats.dropped = 0

    def info_fields(self) -> dict[str, object]:
        return {
            "queue_delay_ms": round(self._delay_s * 1000),
            "dropped_commands": self._stats.dropped,
            "busiest_commands": self._busiest_commands,
            "busiest_clients": self._busiest_clients,
        }

    def register(self, metrics: Metrics) -> None:
        metrics.register(
            "queue_delay_seconds", "The longest current wait of a client for its turn.", lambda: self._delay_s
        )
        metrics.register(
            "dropped_commands_total",
            "Commands that were not executed because their client had left an overloaded node.",
            lambda: self._stats.dropped,
            kind="counter",
        )
