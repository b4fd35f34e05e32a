"""Shares of the loop: what one client has sent must not keep the others waiting.

A command runs to its end. But what a client has sent in one go runs for no longer than `SHARE_S` at a time, and when
that of all clients has taken `TURN_S` in one turn of the loop, nobody else begins. What is left waits for the next
turn, first come, first served, and its client is not read meanwhile. So others come between the commands of a long
pipeline, but not of a short one, however many clients there are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import YIELDED

FOREVER: Final = float("inf")
SHARE_S: Final = 0.002
TURN_S: Final = 0.02


class Shares:
    """Those of one node's clients. `wake` asks for a turn.

    Attributes:
        spent_s: what clients have had of the present turn.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.spent_s = 0.0
        self._wake = wake
        self._waiting: deque[Connection] = deque()

    def until(self, now: float) -> float:
        """When a client that begins `now` (`Clock.now`) has to stop: at once if the turn is over, else it has a
        whole share."""
        return now + SHARE_S if self.spent_s < TURN_S else now

    def put_off(self, connection: Connection) -> None:
        """Its commands go on in a later turn."""
        self._waiting.append(connection)
        self._wake()

    def begin_turn(self, fault: Callable[[Connection, Exception], None]) -> None:
        """Runs what was put off. `fault` is told of what escapes a client's commands."""
        self.spent_s = 0.0
        for _ in range(len(self._waiting)):
            if self.spent_s >= TURN_S:
                break
            connection = self._waiting.popleft()
            try:
                connection.resume(YIELDED)
            except Exception as error:  # noqa: BLE001 - a fault of ours costs this client its connection, no more
                fault(connection, error)

    def end_turn(self) -> None:
        if self._waiting:
            self._wake()
