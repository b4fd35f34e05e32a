"""A node's command statistics since startup or CONFIG RESETSTAT.

As in Redis, a command's time is the time for which it occupied the event loop; waiting for the disk, other nodes or
other clients is excluded. Commands on the general route are timed individually. Those on the batched route share their
total time equally. The execution time on a shard's leader is added only if it was slow.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Final

from respkv.commands.core.table import Spec
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.server.metrics.histograms import LatencyHistogram
from respkv.system.clock import Clock

RATE_S: Final = 0.9  # shortest interval over which a rate is computed
# Scripts can invent error codes. Errors beyond these limits count only toward the total.
ERROR_CODES_MAX: Final = 128
ERROR_CODE_LENGTH_MAX: Final = 256

# Errors returned before execution. They count as rejected calls, not as failed calls.
_REJECTIONS: Final = frozenset(("CLUSTERDOWN", "CROSSSLOT", "EXECABORT", "MISCONF", "MOVED", "NOAUTH", "NOPERM", "OOM"))
_ABORTED: Final = errors.exec_abort()  # the exception: this EXEC has run, and found a rejected command


class CommandStats:
    """The statistics of one command: executed calls and their time, rejected calls, and failed calls."""

    def __init__(self) -> None:
        self.calls = self.rejected = self.failed = 0
        self.seconds = 0.0
        self.times = LatencyHistogram()


class Stats:
    """The counters of one node, as reported by INFO and Prometheus."""

    def __init__(self, clock: Clock) -> None:
        self._now = clock.now
        self.tracking = True  # `latency-tracking`: whether histograms are kept
        self.reset()

    def reset(self) -> None:
        self.commands = 0
        self.reads = 0  # reads from client sockets
        self.writes = 0  # writes to client sockets
        self.expire_s = 0.0  # time spent finding expired keys and proposing their removal
        self.hits = self.misses = 0  # keyspace lookups by GET
        self.errors = 0
        self.connections = 0
        self.rejected = 0
        self.refused_cluster_client: tuple[str, float] | None = None  # the address and time of the last one
        self.error_codes: Counter[str] = Counter()
        self.by_command: defaultdict[Spec, CommandStats] = defaultdict(CommandStats)
        self.batched: defaultdict[Spec, int] = defaultdict(int)  # batched calls; a Counter is twice as slow
        self.batched_s = 0.0  # the total time of those calls
        self.commands_per_s = 0
        self._sample = (self._now(), 0)

    def note_cluster_client(self, address: str) -> None:
        """Records that `strict-standalone` has refused a client the slot map."""
        self.refused_cluster_client = address, self._now()

    def sample(self) -> None:
        """Updates `commands_per_s`. Call about once per second."""
        now, (then, commands) = self._now(), self._sample
        if now - then >= RATE_S:
            self.commands_per_s = round((self.commands - commands) / (now - then))
            self._sample = (now, self.commands)

    def ran(self, spec: Spec, seconds: float, times: int = 1) -> None:
        """Records `times` calls of a command, each of which occupied the event loop for `seconds`."""
        stats = self.by_command[spec]
        stats.calls += times
        stats.seconds += seconds * times
        if self.tracking:
            stats.times.add(seconds, times)

    def timed(self, spec: Spec, seconds: float) -> None:
        """Adds the execution time of a call that `ran` counts with only a small part of its time."""
        stats = self.by_command[spec]
        stats.seconds += seconds
        if self.tracking:
            stats.times.correct(seconds)

    def error(self, spec: Spec | None, error: RespError, *, ran: bool = True) -> None:
        """Records an error reply to the command `spec` (None if unknown).

        `ran` says whether the command was already counted as a call.
        """
        code = error.code
        if not error.is_counted:
            self.errors += 1
            codes = self.error_codes
            if code in codes or (len(codes) < ERROR_CODES_MAX and len(code) <= ERROR_CODE_LENGTH_MAX):
                codes[code] += 1
        if spec is None:
            return
        stats = self.by_command[spec]
        if not ran or (code in _REJECTIONS and not error.is_counted and error != _ABORTED):
            stats.rejected += 1
            stats.calls -= ran
        else:
            stats.failed += 1

    def share_time(self) -> None:
        """Divides the total time of the batched calls equally between them. Call often to keep averages meaningful."""
        if calls := sum(self.batched.values()):
            each_s = max(0.0, self.batched_s) / calls
            for spec, count in self.batched.items():
                if count:
                    self.ran(spec, each_s, count)
        self.batched.clear()
        self.batched_s = 0.0

    def commands_called(self) -> dict[Spec, CommandStats]:
        """Returns the statistics of every command that was called, sorted by name."""
        self.share_time()
        return {spec: self.by_command[spec] for spec in sorted(self.by_command, key=lambda spec: spec.name)}
