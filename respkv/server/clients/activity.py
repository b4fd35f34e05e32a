"""Totals over all clients, at a cost that does not depend on their number.

A client is *quiet* if its buffers cannot change until it sends input, is sent a message, or stops waiting for a key.
Its last measurement then stays valid. Its connection reports each of those events, which makes it *active* again.

Active clients are measured in turn: a few for each query, and more in the background. With many of them the totals of
their buffers therefore lag, as in Redis.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, NamedTuple

from respkv.server.clients.buffers import Buffers
from respkv.server.clients.connection import Connection

QUERY_CLIENTS_MAX: Final = 8
SWEEP_CLIENTS_MAX: Final = 500


class Totals(NamedTuple):
    """The buffers of one client or of all."""

    buffer_bytes: int
    largest_input_bytes: int
    largest_output_bytes: int


_EMPTY: Final = Totals(0, 0, 0)


class ClientActivity:
    """Divides a node's clients into active and quiet ones. `measure` returns the buffers of the given clients.

    Attributes:
        blocked: the clients that wait for a key.
    """

    def __init__(self, measure: Callable[[Iterable[Connection]], list[Buffers]]) -> None:
        self.blocked: set[Connection] = set()
        self._measure = measure
        self._active: dict[Connection, None] = {}  # in the order in which they will be measured
        self._measured: dict[Connection, None] = {}
        self._figures: dict[Connection, Totals] = {}  # as last measured
        self._buffer_bytes = 0
        self._input_counts: Counter[int] = Counter()  # by size: most clients have the same
        self._output_counts: Counter[int] = Counter()

    def activate(self, connection: Connection) -> None:
        """Adds a new client, or makes a quiet one active. Also call it when a client starts or stops waiting."""
        if connection.transport is None:  # it has been forgotten
            return
        connection.is_quiet = False
        self._active[connection] = None
        if connection.blocked is None:
            self.blocked.discard(connection)
        else:
            self.blocked.add(connection)

    def forget(self, connection: Connection) -> None:
        connection.is_quiet = False
        self.blocked.discard(connection)
        self._active.pop(connection, None)
        self._measured.pop(connection, None)
        self._record(connection, _EMPTY)
        del self._figures[connection]

    def totals(self) -> Totals:
        """The totals of each client's last measurement."""
        return Totals(self._buffer_bytes, max(self._input_counts, default=0), max(self._output_counts, default=0))

    def measure(self, clients_max: int | None = QUERY_CLIENTS_MAX) -> list[Connection]:
        """Measures the next active clients, or all for None. Returns those that have not become quiet."""
        chosen, active = list(islice(self._active, clients_max)), []
        for connection, held in zip(chosen, self._measure(chosen), strict=True):
            del self._active[connection]
            self._measured[connection] = None
            output_bytes, is_blocked = held.replies + held.output, connection in self.blocked
            self._record(connection, Totals(held.total, held.query + held.arguments, output_bytes))
            has_commands = connection.chunk or connection.is_parked or (connection.flow.has_input and not is_blocked)
            if has_commands or output_bytes or len(connection.reply_queue) > is_blocked:
                self._active[connection] = None
                active.append(connection)
            else:
                connection.is_quiet = True
        return active

    def take_measured(self) -> Iterable[Connection]:
        """Returns the clients that have been measured since the previous call."""
        measured, self._measured = self._measured, {}
        return measured

    def _record(self, connection: Connection, new: Totals) -> None:
        old, self._figures[connection] = self._figures.get(connection, _EMPTY), new
        if new != old:
            self._buffer_bytes += new.buffer_bytes - old.buffer_bytes
            _replace(self._input_counts, old.largest_input_bytes, new.largest_input_bytes)
            _replace(self._output_counts, old.largest_output_bytes, new.largest_output_bytes)


def _replace(counts: Counter[int], old_bytes: int, new_bytes: int) -> None:
    """Replaces one size in `counts`, which omits 0."""
    if new_bytes:
        counts[new_bytes] += 1
    if old_bytes:
        counts[old_bytes] -= 1
        if not counts[old_bytes]:
            del counts[old_bytes]
