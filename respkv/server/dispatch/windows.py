"""Starts only as many pipelines as their shards finish promptly. The others wait on their connections.

Submitting a command takes less time than executing it, so time slices alone would let a shard's queue grow beyond any
client's timeout. A pipeline that has not started is cheap to drop when its client gives up, and needs no write fence.

A *window* is the number of pipelined commands that may be in flight. It is as large as the number that finish in the
time of the fastest pipeline plus `QUEUE_S`. By Little's law, they then queue for that long, and slow links lower no
throughput. Each shard has its own windows, so a failed one delays no other, and the pipelines that use several shards
share further ones. Reads, writes and costly commands have separate windows too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import BURST_COMMANDS, BURSTS_IN_FLIGHT_MAX, BUSY, HELD, YIELDED
from respkv.server.clients.slow_path import PAUSED
from respkv.server.dispatch.batched.keyed import KeyedCommand
from respkv.server.limits.client_line import ClientLine, drop_waiting
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.overload.budget import Budget

PIPELINE_COMMANDS_MIN: Final = 8
"""Fewer commands never wait for a window, so that most other requests overtake an overload."""
QUEUE_S: Final = 0.05
_FASTEST_S_MAX: Final = 0.2
WINDOW_MIN: Final = 2048  # so that a burst on an idle node starts at once
OVERLOADED_WINDOW_MIN: Final = 512
WINDOW_MAX: Final = 32_000
ADMITTED_S: Final = 0.3
"""After this time a pipeline leaves its room to others if it is long, or waits for anything else, such as an index."""
_SAMPLES: Final = 4  # of a pipeline's commands; a wrong guess only makes it wait in another window
_BEGUN_COUNT: Final = 64  # ahead of long pipelines, but behind a typical short one
_AGING: Final = 0.005  # of `fastest_s`, in seconds per second
_IN_FLIGHT_MAX: Final = BURSTS_IN_FLIGHT_MAX * BURST_COMMANDS

_Target = tuple[ShardHandle | None, bool, bool]
"""The only shard of a pipeline or None for several, whether it writes, and whether it is costly."""


class _Window:
    def __init__(self, budget: Budget) -> None:
        self.size = WINDOW_MIN
        self.in_flight = 0
        self.finished = 0  # commands since the last tick
        self.fastest_s = _FASTEST_S_MAX  # of recent pipelines, which shows the latency of the links and disks
        self.line = ClientLine(budget)
        self.joined_at: dict[Connection, float] = {}

    @property
    def is_open(self) -> bool:
        return self.in_flight < self.size and not self.joined_at

    def resize(self, elapsed_s: float) -> None:
        size = int(self.finished * (self.fastest_s + QUEUE_S) / max(elapsed_s, QUEUE_S))
        self.fastest_s = min(self.fastest_s + _AGING * elapsed_s, _FASTEST_S_MAX)  # a more distant node may lead by now
        least = OVERLOADED_WINDOW_MIN if self.line.is_overloaded else WINDOW_MIN
        self.size, self.finished = min(max((self.size + size) // 2, least), WINDOW_MAX), 0


@dataclass(slots=True)
class _Admission:
    """A pipeline that takes `weight` of its window. `commands` is its session's count when it was last credited."""

    window: _Window
    weight: int
    commands: int
    at: float


class Windows:
    """The windows of one node. `on_fault` is called with any exception that escapes a client's commands.

    Attributes:
        waiting: the connections that wait for room. While there are any, call `resume_waiting` in each loop iteration.
    """

    def __init__(
        self,
        budget: Budget,
        router: SlotRouter,
        commands: Mapping[bytes, KeyedCommand],
        on_fault: Callable[[Connection, Exception], None],
    ) -> None:
        self.waiting: dict[Connection, _Window] = {}
        self._budget = budget
        self._now = budget.now
        self._router = router
        self._commands = commands
        self._on_fault = on_fault
        self._windows: defaultdict[_Target, _Window] = defaultdict(lambda: _Window(budget))
        self._admitted: dict[Connection, _Admission] = {}
        self._starting: tuple[Connection, _Window] | None = None  # it is being resumed
        self._ticked_at = budget.now()

    def admit(self, connection: Connection, commands: list[list[bytes]]) -> bool:
        """Returns whether the client's next `commands` may run. If not, the connection is paused until they may."""
        if connection in self._admitted or connection.slow_path_reasons & PAUSED:  # a paused one returns afterwards
            return True
        if self._starting is not None and self._starting[0] is connection:
            window = self._starting[1]
        elif (target := self._target_of(commands)) is None:
            return True
        elif not (window := self._windows[target]).is_open:
            # Half of a pipeline is of no use to its client, so one that has begun is ordered like a short one.
            self._join(connection, window, _BEGUN_COUNT if connection.flow.reasons & BUSY else len(commands))
            return False
        weight = min(len(commands), _IN_FLIGHT_MAX)
        self._admitted[connection] = _Admission(window, weight, connection.session.commands, self._now())
        window.in_flight += weight
        return True

    def holds(self, connection: Connection, head: list[list[bytes]], count: int) -> bool:
        """Pauses an idle connection and returns True if about `count` commands, which begin with `head`, must wait."""
        if len(head) < PIPELINE_COMMANDS_MIN or connection in self._admitted or connection.slow_path_reasons & PAUSED:
            return False
        if (target := self._target_of(head)) is None or self._windows[target].is_open:
            return False
        self._join(connection, self._windows[target], count)
        return True

    def _join(self, connection: Connection, window: _Window, count: int) -> None:
        connection.flow.pause(YIELDED)
        connection.writer.wake()
        self.waiting[connection] = window
        window.line.join(connection, min(count, _IN_FLIGHT_MAX))
        window.joined_at[connection] = self._now()

    def _target_of(self, commands: list[list[bytes]]) -> _Target | None:
        """Returns None if the sampled commands have no keys."""
        router, shards, is_write, is_costly = self._router, set(), False, False
        for args in commands[1 :: len(commands) // _SAMPLES | 1]:  # the first is often MULTI or a login
            command = self._commands.get(args[0])
            if command is not None and len(args) > command.key_index:
                shards.add(router.only_handle or router.handle_of(args[command.key_index]))
                is_write = is_write or command.spec.is_write
                is_costly = is_costly or self._budget.costs.of(args) > 0
        return (shards.pop() if len(shards) == 1 else None, is_write, is_costly) if shards else None

    def _credit(self, connection: Connection, admission: _Admission, now: float) -> None:
        """Counts the commands that a pipeline has run since the last call as finished."""
        admission.window.finished += connection.session.commands - admission.commands
        admission.window.line.progress_at = now
        admission.commands = connection.session.commands

    def _finish(self, connection: Connection, now: float) -> None:
        admission = self._admitted.pop(connection)
        window = admission.window
        window.in_flight -= admission.weight
        window.fastest_s = min(window.fastest_s, now - admission.at)
        self._credit(connection, admission, now)

    def resume_waiting(self) -> None:
        """Starts waiting pipelines in place of those that have finished."""
        now = self._now()
        for connection in list(filter(_is_finished, self._admitted)):
            self._finish(connection, now)
        for window in list(self._windows.values()):
            if window.joined_at and window.in_flight < window.size:
                for connection in window.line.next_turn():
                    if window.in_flight >= window.size:
                        break
                    self._start(connection)

    def _start(self, connection: Connection) -> None:
        if backlog := connection.flow.backlog:
            cost_s = self.waiting[connection].line.costs[connection]
            self._budget.stats.served_s[backlog[len(backlog) // 2][0], connection] += cost_s
        self._starting = connection, self._leave(connection)
        try:
            connection.resume(YIELDED)
        except Exception as error:  # noqa: BLE001 - a bug must close only this client's connection
            self._on_fault(connection, error)
        self._starting = None

    def _leave(self, connection: Connection) -> _Window:
        window = self.waiting.pop(connection)
        window.line.leave(connection)
        del window.joined_at[connection]
        return window

    def drop_if_overloaded(self, connection: Connection) -> None:
        """Drops the commands of a client that leaves an overloaded line, so that they need no fence."""
        if (window := self.waiting.get(connection)) is not None and window.line.departed([connection]):
            self._drop(connection)

    def _drop(self, connection: Connection) -> None:
        self._leave(connection)
        drop_waiting(connection, YIELDED)

    def tick(self) -> None:
        now = self._now()
        self.resume_waiting()
        for connection, admission in list(self._admitted.items()):
            self._review(connection, admission, now)
        for window in list(self._windows.values()):
            window.resize(now - self._ticked_at)
            for connection in window.line.tick():
                self._drop(connection)
            self._time_out(window, now)
        self._ticked_at = now

    def _review(self, connection: Connection, admission: _Admission, now: float) -> None:
        """Handles a pipeline that is unfinished at a tick."""
        if connection.session.commands > admission.commands + _IN_FLIGHT_MAX:  # it is long, and some of it has finished
            self._credit(connection, admission, now)
        if now < admission.at + ADMITTED_S:
            return
        if now < connection.session.last_at + ADMITTED_S / 2:
            self._finish(connection, now)
        elif not connection.reply_queue or any(connection in line.since for line in self._budget.stats.lines):
            admission.window.in_flight -= self._admitted.pop(connection).weight

    def _time_out(self, window: _Window, now: float) -> None:
        """Starts the pipelines that wait for a failed shard, which would otherwise fail a window at a time."""
        since = now - self._router.handles[0].batcher.timeout_s / 2
        if window.line.progress_at <= since:
            for connection in [each for each, at in window.joined_at.items() if at <= since]:
                (self._drop if connection.has_given_up else self._start)(connection)


def _is_finished(connection: Connection) -> bool:
    """Whether none of a client's commands waits for the node."""
    if connection.transport is None or connection.session.blocked or connection.is_write_blocked:
        return True
    return not (connection.reply_queue or connection.flow.reasons & (HELD | YIELDED))
