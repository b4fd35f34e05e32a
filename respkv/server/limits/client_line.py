"""A line of paused connections that wait for other clients' commands to finish."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from respkv.constants.costs import CHEAP_S
from respkv.server.clients.connection import Connection
from respkv.shard.overload.budget import Budget
from respkv.shard.overload.line import Line

FAILURE_S: Final = 0.4
"""A longer time without progress shows a failure or a pause, and not overload. It is less than an election takes."""


class ClientLine:
    """Orders connections as `Line` does, and finds those whose commands are dropped.

    Attributes:
        progress_at: when the work that the connections wait for last made progress. The owner sets it.
    """

    def __init__(self, budget: Budget) -> None:
        self.progress_at = budget.now()
        self.costs: dict[Connection, float] = {}  # of the connections in the line
        self._now = budget.now
        self._line = Line(budget.now, budget.stats)

    @property
    def is_overloaded(self) -> bool:
        return self._line.is_overloaded

    def join(self, connection: Connection, commands: int) -> None:
        """Adds a connection that has this many commands, or updates their number."""
        if not self.costs:
            self.progress_at = self._now()
        self.costs[connection] = commands * CHEAP_S
        self._line.join(connection)

    def leave(self, connection: Connection) -> None:
        self.costs.pop(connection, None)
        self._line.since.pop(connection, None)

    def next_turn(self) -> list[Connection]:
        return self._line.next_turn(self.costs)

    def departed(self, connections: Iterable[Connection]) -> list[Connection]:
        """Returns those of `connections` whose client has departed, if the line is overloaded."""
        return self._line.to_drop(connections, attrgetter("has_departed"))

    def tick(self) -> list[Connection]:
        """Decides whether the line is overloaded, and returns the connections whose commands must be dropped."""
        now = self._now()
        if now >= self.progress_at + FAILURE_S:
            self._line.since = dict.fromkeys(self._line.since, now)
        elif self.costs:
            self._line.observe(self.costs)
        return self.departed(self.costs)


def drop_waiting(connection: Connection, reason: int) -> None:
    """Ends the pause `reason` of a connection that has left its line, and answers its commands with an error."""
    connection.drop_later_commands()
    connection.flow.clear(reason)
    connection.writer.schedule_flush(connection)
