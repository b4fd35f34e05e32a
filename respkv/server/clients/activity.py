"""Totals over all clients, at a cost that does not depend on the number of idle ones.

A client is *quiet* if its buffers cannot change until it sends input, is sent a message, or stops waiting for a key.
Its last measurement then stays valid. Its connection reports each of those events, which makes it *active* again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from respkv.server.clients.buffers import Buffers
from respkv.server.clients.connection import Connection


class Totals(NamedTuple):
    """The buffers of all clients, and the number of clients that wait for a key."""

    buffer_bytes: int
    largest_input_bytes: int
    largest_output_bytes: int
    blocked: int


class ClientActivity:
    """Divides a node's clients into active and quiet ones. `measure` returns the buffers of the given clients."""

    def __init__(self, measure: Callable[[Iterable[Connection]], list[Buffers]]) -> None:
        self._measure = measure
        self._active: dict[Connection, None] = {}
        self._recent: dict[Connection, None] = {}
        self._quiet: dict[Connection, Totals] = {}
        self._quiet_counts: Counter[Totals] = Counter()  # most quiet clients have the same figures

    def activate(self, connection: Connection) -> None:
        """Adds a new client, or makes a quiet one active."""
        self.forget(connection)
        self._active[connection] = self._recent[connection] = None

    def forget(self, connection: Connection) -> None:
        connection.is_quiet = False
        self._active.pop(connection, None)
        self._recent.pop(connection, None)
        if (figures := self._quiet.pop(connection, None)) is not None:
            self._quiet_counts[figures] -= 1
            if not self._quiet_counts[figures]:
                del self._quiet_counts[figures]

    def totals(self) -> Totals:
        counts = Counter(self.measure_active().values()) + self._quiet_counts
        return Totals(
            sum(each.buffer_bytes * count for each, count in counts.items()),
            max((each.largest_input_bytes for each in counts), default=0),
            max((each.largest_output_bytes for each in counts), default=0),
            sum(each.blocked * count for each, count in counts.items()),
        )

    def measure_active(self) -> dict[Connection, Totals]:
        """Sets aside the clients that have become quiet, and returns the figures of each of the others."""
        active = {}
        for connection, held in zip(self._active, self._measure(self._active), strict=True):
            blocked = int(connection.blocked is not None)
            figures = Totals(held.total, held.query + held.arguments, held.replies + held.output, blocked)
            has_commands = connection.chunk or connection.is_parked or (connection.flow.backlog and not blocked)
            if has_commands or figures.largest_output_bytes or len(connection.reply_queue) > blocked:
                active[connection] = figures
            else:
                connection.is_quiet = True
                self._quiet[connection] = figures
                self._quiet_counts[figures] += 1
        self._active = dict.fromkeys(active)
        return active

    def take_recent(self) -> Iterable[Connection]:
        """Returns the clients that have been active since the previous call."""
        recent, self._recent = self._recent, dict.fromkeys(self.measure_active())
        return recent
