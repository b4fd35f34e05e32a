"""Keeps the unfinished writes of a client that has gone from overwriting later ones.

A library that times out closes its connection and writes again on another. The first write may still wait in its
backlog, for a turn or for the disk, or may be on its way through another shard, so the second could overtake it.

A *departure* is a connection whose client has closed at least its side while it has unfinished writes. Other clients'
writes that name one of their keys wait until they have finished. They are refused if that takes longer than the cluster
timeout. A write that ends with `-TIMEOUT` leaves a write fence instead (`respkv.shard.pipeline.fences`).

A cheap write need not wait if it joins the same batch as theirs. Otherwise clients that update one key and close
without reading the reply would take a commit each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

from respkv import errors
from respkv.commands.core.table import resolve, spec_keys
from respkv.config.live import Live
from respkv.reply import RespError
from respkv.server.clients.batches import commands_of
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.clients.reply_queue import QueuedReplies
from respkv.server.session.request import Request
from respkv.shard.overload.costs import is_cheap
from respkv.shard.pipeline.batcher import BATCH_COMMANDS_MAX
from respkv.system.clock import Clock

POLL_S: Final = 0.005  # polling keeps callbacks off the path of replies

_WRITE_ALL: Final = frozenset((b"flushall", b"flushdb", b"swapdb"))
_Keys = set[bytes | None]  # None stands for all keys
_Renamed = Mapping[bytes, bytes]  # see `respkv.server.auth.renaming`


@dataclass(slots=True, eq=False)
class _Departure:
    connection: Connection
    deadline: float  # after it, a backlog that waits for its client or in WAIT no longer counts
    keys: _Keys
    batches: list[QueuedReplies]  # those with writes; a closed connection may clear its reply queue
    is_late: bool = False  # a write has waited for it in vain

    def is_unfinished(self, now: float, renamed: _Renamed) -> bool:
        connection = self.connection
        if any(batch.pending for batch in self.batches) or _writing_batches(connection, renamed):
            return True
        may_continue = now < self.deadline or not (connection.is_write_blocked or connection.session.blocked)
        return bool(connection.flow.backlog) and may_continue and not connection.drops_commands

    @property
    def is_in_open_batch(self) -> bool:
        """Whether all its commands are cheap and in one shard's open batch, where nothing can overtake them."""
        connection = self.connection
        if connection.flow.backlog or connection.is_held or len(connection.reply_queue) != 1:
            return False
        entry = connection.reply_queue[0]
        handles = set(entry.handles)
        if len(handles) != 1 or not all(map(is_cheap, commands_of(connection, entry))):
            return False
        handle = handles.pop()
        may_split = handle.state.fetcher.is_cold or handle.throttle.is_active or handle.batched >= BATCH_COMMANDS_MAX
        return not may_split and entry in handle.batcher.callers


class _Wait(NamedTuple):
    earlier: list[_Departure]
    may_join: bool  # the write may follow them in an open batch
    deadline: float


class Departures:
    """The departures of a node, which write `keys`. The commands that they `concern` must pass `hold` and `check`."""

    def __init__(self, config: Live, clock: Clock) -> None:
        self.keys: _Keys = set()
        self.renamed: _Renamed = {}
        self._config = config
        self._now = clock.now
        self._departures: dict[Connection, _Departure] = {}  # oldest first
        self._held: dict[Connection, _Wait] = {}
        self._released: Connection | None = None  # its next write has waited already

    def add(self, connection: Connection) -> None:
        """Notes that the client has closed its side, or that the connection is lost."""
        batches = _writing_batches(connection, self.renamed)
        if (departure := self._departures.get(connection)) is not None:
            departure.batches += batches
            return
        queued = connection.session.transaction.requests if connection.session.transaction is not None else ()
        keys = _written_keys(connection.flow.backlog, self.renamed, has_multi=bool(queued))
        if connection.flow.backlog:
            keys |= _written_keys((each.args for each in queued), {}, has_multi=True)
        commands = [args for batch in batches for args in commands_of(connection, batch)]
        if keys := keys | _written_keys(commands, self.renamed):
            self.keys |= keys
            if not self._departures:
                asyncio.get_running_loop().call_later(POLL_S, self._poll)
            self._departures[connection] = _Departure(connection, self._new_deadline(), keys, batches)

    def concern(self, connection: Connection, commands: list[list[bytes]]) -> bool:
        """Whether one of a client's `commands` may have to wait. It is a quick test that errs on the side of True."""
        if not self.keys or connection is next(iter(self._departures)):
            return False
        if None in self.keys or not self.keys.isdisjoint(chain.from_iterable(commands)):
            return True
        names = {args[0].lower() for args in commands}
        return any(self.renamed.get(name, name).lower() in _WRITE_ALL for name in names)

    def hold(self, connection: Connection, request: Request) -> bool:
        """Pauses the connection and returns True if `request` must wait for a departure."""
        if connection is self._released:  # newer departures must not starve it
            self._released = None
            return False
        earlier = self._overtaken_by(connection, request)
        if not earlier or any(each.is_late for each in earlier):
            return False
        wait = _Wait(earlier, _may_join(request), self._new_deadline())
        if self._is_over(wait):
            return False
        self._held[connection] = wait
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
        keys, found = _written_keys(commands, {}, blocking=True), []
        for each in self._departures.values() if keys else ():
            if each.connection is connection:
                break
            if None in keys or None in each.keys or not each.keys.isdisjoint(keys):
                found.append(each)
        return found

    def _is_over(self, wait: _Wait) -> bool:
        unfinished = (each for each in wait.earlier if each.connection in self._departures)
        return all(wait.may_join and each.is_in_open_batch for each in unfinished)

    def _new_deadline(self) -> float:
        return self._now() + self._config.config.cluster_timeout_ms / 1000

    def _poll(self) -> None:
        now = self._now()
        unfinished = [each for each in self._departures.values() if each.is_unfinished(now, self.renamed)]
        if len(unfinished) < len(self._departures):
            self._departures = {each.connection: each for each in unfinished}
            self.keys = set[bytes | None]().union(*(each.keys for each in unfinished))
        if self._departures:
            asyncio.get_running_loop().call_later(POLL_S, self._poll)
        for connection, wait in list(self._held.items()):
            if not self._is_over(wait):
                if now < wait.deadline:
                    continue
                for each in wait.earlier:
                    each.is_late = True
            del self._held[connection]
            if connection.transport is not None:
                self._released = connection
                connection.resume(HELD)
                self._released = None


def _may_join(request: Request) -> bool:
    """Whether a write is cheap, and goes straight to the open batch of its only key's shard."""
    spec, args = request.spec, request.args
    return is_cheap(args) and not spec.routing.may_block and spec.has_plain_keys and len(spec_keys(spec, args)) == 1


def _writing_batches(connection: Connection, renamed: _Renamed) -> list[QueuedReplies]:
    pending = (each for each in connection.reply_queue if each.pending)
    return [each for each in pending if _written_keys(commands_of(connection, each), renamed)]


def _written_keys(
    commands: Iterable[list[bytes]], renamed: _Renamed, *, has_multi: bool = False, blocking: bool = False
) -> _Keys:
    """Returns the keys that the writes among `commands` name, in any database.

    Blocking commands count only with `blocking`, or in a transaction. `has_multi` says that the commands begin with
    those of an open transaction.
    """
    keys: _Keys = set()
    for args in commands:
        try:
            spec = resolve([renamed.get(args[0].lower(), args[0]), *args[1:]] if renamed else args)
        except RespError:
            continue
        if spec.name == "multi":
            has_multi = True
        elif spec.routing.runs_transaction:
            keys.update(() if has_multi else [None])  # its commands were queued in an earlier batch
            has_multi = False
        elif spec.kind == "data" and spec.is_write and (blocking or has_multi or not spec.routing.may_block):
            keys.update([None] if spec.name.encode() in _WRITE_ALL else spec_keys(spec, args))
    return keys
