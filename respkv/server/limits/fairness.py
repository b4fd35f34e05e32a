"""Time slices on the event loop, so that one client's pipeline cannot starve the others.

A command always runs to completion, but one client's pipeline runs for at most `SHARE_S` at a time. Once all clients
together have used `ITERATION_S` of a loop iteration, no further client starts. The remaining commands wait for the next
iteration in FIFO order, and their connections are not read meanwhile. Other clients' commands can therefore run in the
middle of a long pipeline, but never in the middle of one that takes less than `SHARE_S`, however many clients there
are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import YIELDED

FOREVER: Final = float("inf")
SHARE_S: Final = 0.002
ITERATION_S: Final = 0.02


class TimeSlices:
    """Allocates time slices to one node's clients. `wake` schedules a loop iteration.

    Attributes:
        spent_s: the time that clients have used in the current loop iteration.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.spent_s = 0.0
        self._wake = wake
        self._waiting: deque[Connection] = deque()

    def until(self, now: float) -> float:
        """Returns when the time slice of a client that starts at `now` (monotonic seconds) ends.

        The client gets a full time slice, or none if the iteration's budget is spent.
        """
        return now + SHARE_S if self.spent_s < ITERATION_S else now

    def defer_commands(self, connection: Connection) -> None:
        """Defers the connection's remaining commands to a later loop iteration."""
        self._waiting.append(connection)
        self._wake()

    def begin_iteration(self, fault: Callable[[Connection, Exception], None]) -> None:
        """Resumes deferred connections. `fault` is called with any exception that escapes a client's commands."""
        self.spent_s = 0.0
        for _ in range(len(self._waiting)):
            if self.spent_s >= ITERATION_S:
                break
            connection = self._waiting.popleft()
            try:
                connection.resume(YIELDED)
            except Exception as error:  # noqa: BLE001 - a bug must close only this client's connection
                fault(connection, error)

    def end_iteration(self) -> None:
        if self._waiting:
            self._wake()
