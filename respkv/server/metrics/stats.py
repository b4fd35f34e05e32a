"""What a node counts of its clients' commands since its start, or since CONFIG RESETSTAT.

The time of a command is that for which it kept the node's loop busy, as in Redis: what it waited for the disk, for
other nodes, or for its turn, is not in it. Each command that goes through `respkv.server.dispatch.general` is measured.
What `respkv.server.dispatch.batched` runs itself shares the time that it took together. The time for which a shard's
leader runs a write counts if it was slow.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from typing import Final

from respkv.commands.core.table import Spec
from respkv.reply import RespError
from respkv.server.metrics.histograms import Times

RATE_S: Final = 0.9  # shortest time over which a rate is taken

# What is refused before it is run: it was rejected, and did not fail.
_REJECTIONS: Final = frozenset(("CLUSTERDOWN", "CROSSSLOT", "EXECABORT", "MISCONF", "MOVED", "NOAUTH", "NOPERM", "OOM"))


class CommandStats:
    """Of one command: `calls` that were run, the time they took, and how many were refused or ended in an error."""

    def __init__(self) -> None:
        self.calls = self.rejected = self.failed = 0
        self.seconds = 0.0
        self.times = Times()


class Stats:
    """Plain counters."""

    def __init__(self) -> None:
        self.tracking = True  # `latency-tracking`: whether distributions are kept
        self.reset()

    def reset(self) -> None:
        self.commands = 0
        self.reads = 0  # from clients' sockets
        self.writes = 0  # to them
        self.expire_s = 0.0  # to find what has expired and to propose its removal
        self.hits = self.misses = 0  # of GETs
        self.errors = 0
        self.connections = 0
        self.rejected = 0
        self.error_codes: Counter[str] = Counter()
        self.by_command: defaultdict[Spec, CommandStats] = defaultdict(CommandStats)
        self.together: Counter[Spec] = Counter()  # calls that were not measured one by one,
        self.together_s = 0.0  # and the time that all of them took
        self.commands_per_s = 0
        self._sample = (time.monotonic(), 0)

    def sample(self) -> None:
        """Works out the rate since the last call; to be called about once a second."""
        now, (then, commands) = time.monotonic(), self._sample
        if now - then >= RATE_S:
            self.commands_per_s = round((self.commands - commands) / (now - then))
            self._sample = (now, self.commands)

    def ran(self, spec: Spec, seconds: float, times: int = 1) -> None:
        """A command was run as far as it could be at once, so many times, and took `seconds` each time."""
        stats = self.by_command[spec]
        stats.calls += times
        stats.seconds += seconds * times
        if self.tracking:
            stats.times.add(seconds, times)

    def error(self, spec: Spec | None, error: RespError, *, ran: bool = True) -> None:
        """A client is answered `error`; `ran` says whether `ran` was told of its command."""
        code = error.text.partition(" ")[0]
        if not error.is_counted:
            self.errors += 1
            self.error_codes[code] += 1
        if spec is None:
            return
        stats = self.by_command[spec]
        if not ran or (code in _REJECTIONS and not error.is_counted):
            stats.rejected += 1
            stats.calls -= ran
        else:
            stats.failed += 1

    def share_time(self) -> None:
        """Counts the commands that were run together. To be called often, as each takes as long as the others then."""
        if calls := sum(self.together.values()):
            each_s = max(0.0, self.together_s) / calls
            for spec, count in self.together.items():
                if count:
                    self.ran(spec, each_s, count)
        self.together.clear()
        self.together_s = 0.0

    def commands_called(self) -> dict[Spec, CommandStats]:
        """What there is to tell of each command, by name."""
        self.share_time()
        return {spec: self.by_command[spec] for spec in sorted(self.by_command, key=lambda spec: spec.name)}
