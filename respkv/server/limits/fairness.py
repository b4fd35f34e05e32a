"""Time slices on the event loop, so that no client's commands starve the others, or Raft.

A command always runs to completion, but one client's pipeline runs for at most `SHARE_S` at a time. Once the budget
of a loop iteration is spent, only single cheap commands start. Other clients wait in a line (`respkv.shard.overload`),
and their input is not parsed meanwhile. Other clients' commands can therefore run in the middle of a long
pipeline, but never in the middle of one that takes less than `SHARE_S`, however many clients there are.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from respkv.commands.core.table import find
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import YIELDED
from respkv.shard.overload.budget import SHARE_S, Budget
from respkv.shard.overload.line import Line

FOREVER: Final = float("inf")

_Kind = tuple[bytes, int]


def _kind_of(commands: list[list[bytes]]) -> _Kind:
    """Returns what predicts the length of a time slice: the first command's name, and about how many there are."""
    return commands[0][0].upper() if commands and find(commands[0][0]) else b"", len(commands).bit_length()


class TimeSlices:
    """Resumes the clients of one node that wait for a time slice. `wake` schedules a loop iteration.

    `on_fault` is called with any exception that escapes a client's commands.
    """

    def __init__(
        self, budget: Budget, wake: Callable[[], None], on_fault: Callable[[Connection, Exception], None]
    ) -> None:
        self.budget = budget
        self.waiting: dict[Connection, _Kind] = {}
        self._wake = wake
        self._on_fault = on_fault
        self._line = Line(budget.now, budget.stats)
        self._took_s: dict[_Kind, float] = {}  # the last time slice of each kind

    def defer_commands(self, connection: Connection, commands: list[list[bytes]]) -> None:
        """Pauses a connection, whose next commands are `commands`, until a later loop iteration."""
        connection.flow.pause(YIELDED)
        self.waiting[connection] = _kind_of(commands)
        self._line.join(connection)
        if self.budget.left_s <= 0:
            self.budget.note_contention()
        self._wake()

    def resume_waiting(self) -> None:
        """Resumes connections until the budget is spent, but at least one."""
        budget = self.budget
        budget.left_s = max(budget.left_s, SHARE_S)
        for connection in self._line.next_turn(self._costs()):
            kind, before_s = self.waiting[connection], budget.left_s
            self._resume(connection)
            self._took_s[kind] = took_s = before_s - budget.left_s
            budget.stats.served_s[kind[0], connection] += took_s
            if budget.left_s <= 0:
                break

    def tick(self) -> None:
        """Drops the commands of departed clients while the line is overloaded."""
        if not self.waiting:
            self._took_s.clear()
            return
        self._line.observe(self._costs())
        for connection in self._line.to_drop(self.waiting, attrgetter("has_departed")):
            connection.drop_later_commands()
            self._resume(connection)

    def _costs(self) -> dict[Connection, float]:
        return {connection: self._took_s.get(kind, 0.0) for connection, kind in self.waiting.items()}

    def _resume(self, connection: Connection) -> None:
        del self.waiting[connection], self._line.since[connection]
        try:
            connection.resume(YIELDED)
        except Exception as error:  # noqa: BLE001 - a bug must close only this client's connection
            self._on_fault(connection, error)
