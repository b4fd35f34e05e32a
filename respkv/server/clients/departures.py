"""Keeps the unfinished writes of a client that has gone from overwriting later ones.

A library that times out closes its connection and writes again on another. The first write may still wait in its
backlog, for a turn or for the disk, or may be on its way through another shard, so the second could overtake it.

A *departure* is a connection whose client has closed at least its side while it has unfinished writes. Other clients'
writes that name one of their keys wait until they have finished. They are refused if that takes longer than the cluster
timeout. A write that ends with `-TIMEOUT` leaves a write fence instead (`respkv.shard.pipeline.fences`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from respkv import errors
from respkv.commands.core.table import resolve, spec_keys
from respkv.config.live import Live
from respkv.reply import RespError
from respkv.server.clients.batches import commands_of
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.clients.reply_queue import QueuedReplies
from respkv.server.session.request import Request
from respkv.system.clock import Clock

POLL_S: Final = 0.005  # polling keeps callbacks off the path of replies

_Keys = set[bytes | None]  # None stands for all keys


@dataclass(slots=True, eq=False)
class _Departure:
    connection: Connection
    deadline: float  # after it, a backlog that waits for its client or in WAIT no longer counts
    keys: _Keys
    batches: list[QueuedReplies]  # those with writes; a closed connection may clear its reply queue
    is_late: bool = False  # a write has waited for it in vain

    def is_unfinished(self, now: float) -> bool:
        connection = self.connection
        if any(batch.pending for batch in self.batches) or _writing_batches(connection):
            return True
        may_continue = now < self.deadline or not (connection.is_write_blocked or connection.session.blocked)
        return bool(connection.flow.backlog) and may_continue and not connection.drops_commands


class Departures:
    """The departures of a node. `on_change` gets whether there are any; writes must then pass `hold` and `check`."""

    def __init__(self, config: Live, clock: Clock, on_change: Callable[[bool], None]) -> None:
        self._config = config
        self._now = clock.now
        self._on_change = on_change
        self._departures: dict[Connection, _Departure] = {}  # oldest first
        self._held: dict[Connection, tuple[list[_Departure], float]] = {}  # what each waits for, and until when
        self._released: Connection | None = None  # its next write has waited already

    def add(self, connection: Connection) -> None:
        """Notes that the client has closed its side, or that the connection is lost."""
        batches = _writing_batches(connection)
        if (departure := self._departures.get(connection)) is not None:
            departure.batches += batches
            return
        queued = connection.session.transaction.requests if connection.session.transaction is not None else ()
        waiting = [*(each.args for each in queued), *connection.flow.backlog] if connection.flow.backlog else []
        commands = [args for batch in batches for args in commands_of(connection, batch)]
        if keys := _written_keys(commands) | _written_keys(waiting, has_multi=bool(queued)):
            if not self._departures:
                self._on_change(True)
                asyncio.get_running_loop().call_later(POLL_S, self._poll)
            self._departures[connection] = _Departure(connection, self._new_deadline(), keys, batches)

    def hold(self, connection: Connection, request: Request) -> bool:
        """Pauses the connection and returns True if `request` must wait for a departure."""
        if connection is self._released:  # newer departures must not starve it
            self._released = None
            return False
        earlier = self._overtaken_by(connection, request)
        if not earlier or any(each.is_late for each in earlier):
            return False
        self._held[connection] = earlier, self._new_deadline()
        connection.flow.pause(HELD)
        return True

    def check(self, connection: Connection, request: Request) -> None:
        """Raises CLUSTERDOWN if `request` could overtake the writes of a departure that is late."""
        if any(each.is_late for each in self._overtaken_by(connection, request)):
            raise errors.fenced()

    def _overtaken_by(self, connection: Connection, request: Request) -> list[_Departure]:
        if not self._departures:
            return []
        commands, transaction = [request.args], connection.session.transaction
        if transaction is not None:
            commands = [each.args for each in transaction.requests] if request.spec.routing.runs_transaction else []
        elif not request.spec.is_write:
            return []
        keys, found = _written_keys(commands, blocking=True), []
        for each in self._departures.values() if keys else ():
            if each.connection is connection:
                break
            if None in keys or None in each.keys or not each.keys.isdisjoint(keys):
                found.append(each)
        return found

    def _new_deadline(self) -> float:
        return self._now() + self._config.config.cluster_timeout_ms / 1000

    def _poll(self) -> None:
        now = self._now()
        self._departures = {each.connection: each for each in self._departures.values() if each.is_unfinished(now)}
        if self._departures:
            asyncio.get_running_loop().call_later(POLL_S, self._poll)
        else:
            self._on_change(False)
        for connection, (earlier, deadline) in list(self._held.items()):
            unfinished = [each for each in earlier if each.connection in self._departures]
            if unfinished and now < deadline:
                continue
            for each in unfinished:
                each.is_late = True
            del self._held[connection]
            if connection.transport is not None:
                self._released = connection
                connection.resume(HELD)
                self._released = None


def _writing_batches(connection: Connection) -> list[QueuedReplies]:
    return [each for each in connection.reply_queue if each.pending and _written_keys(commands_of(connection, each))]


def _written_keys(commands: Iterable[list[bytes]], *, has_multi: bool = False, blocking: bool = False) -> _Keys:
    """Returns the keys that the writes among `commands` name, in any database.

    Blocking commands count only with `blocking`, or in a transaction. `has_multi` says that the commands begin with
    those of an open transaction.
    """
    keys: _Keys = set()
    for args in commands:
        try:
            spec = resolve(args)
        except RespError:  # it may have been renamed
            keys.add(None)
            continue
        if spec.name == "multi":
            has_multi = True
        elif spec.routing.runs_transaction:
            keys.update(() if has_multi else [None])  # its commands were queued in an earlier batch
            has_multi = False
        elif spec.kind == "data" and spec.is_write and (blocking or has_multi or not spec.routing.may_block):
            keys.update([None] if spec.routing.flushes or spec.name == "swapdb" else spec_keys(spec, args))
    return keys
