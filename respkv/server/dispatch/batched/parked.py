"""Fetches the keys of unpipelined reads before they are routed, while a node has many cold reads.

A *parked* read counts as not yet arrived, so no rule about leases, routing or order concerns it. It then takes the
batched route, at about half the cost of a pending read. A read that is still cold there becomes a pending read.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from respkv.keyspace.system import DATABASES_MAX, prefix_of
from respkv.server.clients.connection import Connection
from respkv.server.dispatch.batched.keyed import KeyedCommand
from respkv.server.routing import SlotRouter

_PREFIXES: Final = tuple(map(prefix_of, range(DATABASES_MAX)))

UnpipelinedRead = tuple[Connection, KeyedCommand, list[bytes]]


class ParkedReads:
    """The parked reads of a node. `due` lists the connections whose read should run now."""

    def __init__(self, router: SlotRouter) -> None:
        self.is_active = False
        self.due: list[Connection] = []
        self._router = router
        self._reads: dict[Connection, UnpipelinedRead] = {}
        self._has_parked = False  # since the last tick

    def park(self, connection: Connection, command: KeyedCommand, args: list[bytes]) -> bool:
        """Parks the read of an idle client if its first key is small and cold. Returns whether it did."""
        if len(args) < 2 or not command.has_plain_keys or command.spec.group == "generic":  # most read no value
            return False
        handle = self._router.only_handle or self._router.handle_of(args[1])
        machine, key = handle.state.reader, _PREFIXES[connection.session.database] + args[1]
        if not handle.batcher.is_cold or machine is None or machine.db.pages.holds(key):
            return False
        if (fetch := machine.engine.begin_fetch(key)) is None:
            return False
        self._reads[connection], connection.is_parked, self._has_parked = (connection, command, args), True, True
        fetch.then(partial(self.due.append, connection))
        return True

    def reads_of(self, connections: list[Connection]) -> list[UnpipelinedRead]:
        return list(filter(None, map(self._reads.get, connections)))

    def take_due(self) -> list[UnpipelinedRead]:
        reads = [self._reads.pop(connection) for connection in self.due if connection in self._reads]
        self.due.clear()
        for connection, _, _ in reads:
            connection.is_parked = False
        return reads

    def tick(self) -> None:
        """Makes all reads due, because they have no deadline here."""
        self.due += self._reads
        self.is_active, self._has_parked = self._has_parked, False
