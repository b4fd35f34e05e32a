"""Measures *request latency*: the time from a command's arrival at this node until its reply is written.

Timing every request would slow it down, so one random request is sampled per tick. Its weight is the number of
requests that it stands for. The commands of a pipeline that arrive together count as one request.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from functools import partial
from itertools import chain, repeat
from operator import is_, itemgetter
from typing import TYPE_CHECKING, Final

from respkv.commands.core.table import Spec, find
from respkv.histogram import REQUEST_KINDS, Histogram, percentiles, rounded_us
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.metrics.stats import Stats
from respkv.system import platform
from respkv.system.clock import Clock

if TYPE_CHECKING:
    from respkv.server.metrics.prometheus import Metrics

RECENT_S: Final = 10.0
UNANSWERED_MAX: Final = 8  # of each kind; each write of replies checks every one
_NEVER: Final = 1 << 62


def _kind_of(spec: Spec) -> str | None:
    if spec.is_readonly:
        return "read"
    return "write" if spec.is_write or spec.routing.uses_scripts or spec.name == "exec" else None


def _may_block(name: bytes) -> bool:
    spec = find(name)
    return spec is not None and (spec.routing.may_block or spec.name in ("wait", "waitaof"))


def _is_unanswered(connection: Connection, args: list[bytes]) -> bool:
    batches = (each for each in connection.reply_queue if isinstance(each, (PipelineBatch, CrossClientBatch)))
    commands = chain(connection.flow.backlog, *(batch.commands for batch in batches))
    return connection.is_parked or any(map(is_, commands, repeat(args)))


class RequestLatency:
    """The samples of one node. Call `sample` once `Stats.reads` exceeds `due`."""

    def __init__(self, stats: Stats, clock: Clock) -> None:
        self.due = _NEVER
        self.histograms = {kind: Histogram() for kind in REQUEST_KINDS}
        self._stats = stats
        self._now = clock.now
        self._random = random.Random(0)
        self._reads = 0  # `Stats.reads` at the last tick
        self._weight = 1  # the number of requests in the last tick that had any
        self._unanswered: Counter[str] = Counter()
        self._skipped: Counter[str] = Counter()  # the weight that the next sample of each kind takes over
        self._recent: deque[tuple[float, str, Counter[int]]] = deque()  # the time, kind and weighted value of each
        self._recent_us: dict[str, Counter[int]] = {kind: Counter() for kind in REQUEST_KINDS}

    def tick(self) -> None:
        reads, recent = self._stats.reads, self._recent
        if reads != self._reads:
            self._weight, self._reads = max(1, reads - self._reads), reads
        self.due = reads + int(self._random.random() * self._weight)
        while recent and recent[0][0] < self._now() - RECENT_S:
            _, kind, sample = recent.popleft()
            self._recent_us[kind] -= sample

    def sample(self, requests: list[tuple[Connection, list[list[bytes]]]], received_at: float) -> None:
        """Follows one command of `requests`, which were read from their sockets at `received_at` and submitted."""
        self.due = _NEVER
        if not requests:  # a bug in parsing has closed the only connection
            return
        connection, commands = self._random.choice(requests)
        writer, session = connection.writer, connection.session
        if not commands or session.blocked or session.transaction is not None:
            return
        args = self._random.choice(commands)
        if (spec := find(args[0])) is None or (kind := _kind_of(spec)) is None:
            return
        if any(map(_may_block, set(map(itemgetter(0), chain(connection.flow.backlog, commands))))):
            return
        self._skipped[kind] += self._weight
        if self._unanswered[kind] >= UNANSWERED_MAX:
            return
        self._unanswered[kind] += 1
        # A busy event loop leaves a request in its socket.
        arrived_at = min(received_at, self._now() - platform.since_last_receive_s(connection.socket))
        finish = partial(self._finish, connection, args, kind, arrived_at, self._skipped.pop(kind))
        if writer.queued or not finish():
            writer.watchers.append(finish)

    def _finish(self, connection: Connection, args: list[bytes], kind: str, arrived_at: float, weight: int) -> bool:
        """Records the sample if its reply has been written. Returns whether it is over."""
        if connection.transport is not None and _is_unanswered(connection, args):
            return False
        self._unanswered[kind] -= 1
        if connection.transport is None:
            return True
        now = self._now()
        self.histograms[kind].observe(now - arrived_at, weight)
        sample = Counter({rounded_us(now - arrived_at): weight})
        self._recent.append((now, kind, sample))
        self._recent_us[kind].update(sample)
        return True

    def info_fields(self) -> dict[str, object]:
        fields: dict[str, object] = {}
        for kind, counts in self._recent_us.items():
            fields[f"{kind}_latency_p50_usec"], fields[f"{kind}_latency_p99_usec"] = percentiles(counts, 50, 99)
            fields[f"{kind}_latency_counts"] = ",".join(f"{us}={count}" for us, count in sorted(counts.items()))
        return fields

    def register(self, metrics: Metrics) -> None:
        about = "Time from the arrival of a client's request until its reply, estimated from samples."
        metrics.register_histogram("request_seconds", about, self.histograms, label="kind")
