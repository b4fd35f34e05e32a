"""Keeps a write whose client has stopped waiting from taking effect after later ones.

A library that times out writes again, on the same connection, a new one or one from its pool. The node therefore
raises a *write fence* on the keys of each departure and late write (`respkv.server.dispatch.unfinished_writes`), and
lifts it when they have finished. A write that names such a key waits on its own connection. The fence of a late write
also covers its connection's other writes, as far as they must keep their order across shards.

Clients that write one key and close without reading the reply form a line of departures. Their writes are submitted
as one merged pipeline, which keeps their order and shares a commit.

A write is refused in two cases:

- No fence ahead of it has been lifted for the cluster timeout.
- Its connection has a late write on a shard that it does not need. The connection's reads would wait with it.

A client that has gone would not learn of a refusal, so its write waits instead, for as long as the node is ready. It
is dropped only under overload, as in any other line.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from respkv.commands.core.table import find
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.order import Order
from respkv.server.dispatch.unfinished_writes import (
    Departure,
    Key,
    LateWrites,
    Renamed,
    Wildcard,
    keys_written_by,
    unfinished_keys,
    wildcard_of,
    writing_batches,
)
from respkv.server.limits.client_line import ClientLine, drop_waiting
from respkv.server.metrics.readiness import Readiness
from respkv.server.routing import SlotRouter
from respkv.server.session.request import Request
from respkv.shard.handle import ShardHandle
from respkv.shard.overload.budget import Budget
from respkv.shard.pipeline.batching.batcher import ClientBatch

POLL_S: Final = 0.005  # polling keeps callbacks off the path of replies
KEYS_MAX: Final = 100_000  # once this many are fenced, the fence of further late writes covers all keys

_Fence = Departure | LateWrites


@dataclass(slots=True, eq=False)
class _Wait:
    connection: Connection
    keys: set[Key]
    own: list[LateWrites]  # those of its connection that it must follow whatever their keys
    number: int  # it follows the departures with a lower number, so that later ones cannot starve it
    fence: _Fence | None = None  # the one that it waits for now
    deadline: float = 0.0


class Fences:
    """The write fences of a node. While any is `raised`, the commands that they `concern` must pass `hold`.

    `merge` submits the backlogs of some leading connections of a line together, and returns those connections.
    """

    def __init__(
        self,
        router: SlotRouter,
        order: Order,
        gate: Gate,
        readiness: Readiness,
        renamed: Renamed,
        budget: Budget,
        merge: Callable[[Iterable[Connection]], Collection[Connection]],
    ) -> None:
        self.raised: set[_Fence] = set()
        self._router = router
        self._order = order
        self._gate = gate
        self._readiness = readiness
        self._renamed = renamed
        self._now = router.handles[0].clock.now
        self._merge = merge
        self._departures: dict[Connection, Departure] = {}
        self._late: list[LateWrites] = []
        self._lines: dict[Key, deque[_Fence]] = {}  # late writes come first, because they wait for nothing
        self._number = 0  # of the next departure
        self._held: dict[Connection, _Wait] = {}
        self._held_line = ClientLine(budget)  # it only decides what is dropped
        self._resumed: _Wait | None = None  # its connection is executing its backlog

    # -- raising and lifting

    def raise_for_departure(self, connection: Connection) -> None:
        """Notes that the client has closed its side, or that the connection is lost."""
        batches = writing_batches(connection, self._renamed)
        if (departure := self._departures.get(connection)) is not None:
            departure.batches += batches
        elif keys := unfinished_keys(connection, self._renamed):
            departure = Departure(connection, self._number, self._new_deadline(), keys, batches)
            self._departures[connection] = departure
            self._number += 1
            self._raise(departure, deque.append)

    def raise_for_timeout(self, handle: ShardHandle, batch: ClientBatch) -> None:
        """Fences the writes of a batch whose outcome is unknown. Call it before their clients are told."""
        if (late := LateWrites.of(handle, batch)).sessions:
            if late.keys and len(self._lines) >= KEYS_MAX:
                late.keys = {Wildcard.ALL}
            for session in late.sessions:
                session.late_batches += 1
            self._late.append(late)
            self._raise(late, deque.appendleft)

    def _raise(self, fence: _Fence, add: Callable[[deque[_Fence], _Fence], None]) -> None:
        if not self.raised:
            asyncio.get_running_loop().call_later(POLL_S, self._poll)
        self.raised.add(fence)
        for key in fence.keys:
            add(self._lines.setdefault(key, deque()), fence)

    def _lift(self, fence: _Fence) -> None:
        self.raised.remove(fence)
        self._held_line.progress_at = self._now()
        for key in fence.keys:
            self._lines[key].remove(fence)
            if not self._lines[key]:
                del self._lines[key]

    def _lift_finished(self, now: float) -> None:
        for departure in [each for each in self._departures.values() if not each.is_unfinished(now, self._renamed)]:
            self._lift(self._departures.pop(departure.connection))
        for late in self._late.copy():
            if not late.is_unfinished:
                self._lift(late)
                self._late.remove(late)
                for session in late.sessions:
                    session.late_batches -= 1
            elif not self._gate.is_closed:  # otherwise the node would never drain
                late.send_barrier()

    def _new_deadline(self) -> float:
        return self._now() + self._router.handles[0].batcher.timeout_s

    # -- holding

    def concern(self, connection: Connection, commands: list[list[bytes]]) -> bool:
        """Whether one of a client's `commands` may have to wait. It is a quick test that errs on the side of True."""
        if connection.session.late_batches:
            return True
        keys: set[Key] = set(self._lines.keys() & chain.from_iterable(commands))
        for name in {args[0].lower() for args in commands}:
            spec = find(self._renamed.get(name, name))
            if spec is not None and not spec.first and (spec.is_write or spec.subcommands):
                keys.add(wildcard_of(spec))
        return self._first_fence(keys, self._number_of(connection)) is not None

    def hold(self, connection: Connection, request: Request) -> bool:
        """Pauses the connection and returns True if `request` must wait for a fence."""
        wait = self._wait_of(connection, request)
        if wait is None or self._is_refused(wait):
            return False
        self._held[connection] = wait
        self._held_line.join(connection, 0)
        connection.flow.pause(HELD)
        return True

    def refuses(self, connection: Connection, request: Request) -> bool:
        """Whether `request` is fenced although `hold` has let it pass."""
        return self._wait_of(connection, request) is not None

    def _wait_of(self, connection: Connection, request: Request) -> _Wait | None:
        """Returns None if no fence covers the request."""
        if not self.raised:
            return None
        requests, transaction = [request], connection.session.transaction
        if transaction is not None:
            requests = transaction.requests if request.spec.routing.runs_transaction else []
        if not (keys := {key for each in requests for key in keys_written_by(each.spec, each.args)}):
            return None
        own = self._own_late_writes(connection, requests, keys) if connection.session.late_batches else []
        wait = _Wait(connection, keys, own, self._number_of(connection))
        self._update(wait)
        return None if wait.fence is None else wait

    def _own_late_writes(self, connection: Connection, requests: list[Request], keys: set[Key]) -> list[LateWrites]:
        """Without an order across shards, they count only if one of the two writes may span shards."""
        session = connection.session
        if self._router.only_handle is not None:
            return []
        follows_all = self._order.is_ordered(session) or any(each.spec.routing.uses_scripts for each in requests)
        follows_all = follows_all or len(self._shards_of(keys)) != 1
        return [late for late in self._late if session in late.sessions and (follows_all or late.spans_shards)]

    def _shards_of(self, keys: set[Key]) -> set[ShardHandle]:
        return {self._router.handle_of(key) for key in keys if isinstance(key, bytes)}

    def _is_refused(self, wait: _Wait) -> bool:
        resumed = self._resumed
        if resumed is not None and resumed.connection is wait.connection and resumed.fence is not None:
            return True  # this write, or one before it in the backlog, has waited in vain
        return any(late.handle not in self._shards_of(wait.keys) for late in wait.own) and self._may_refuse(wait)

    def _number_of(self, connection: Connection) -> int:
        if self._resumed is not None and self._resumed.connection is connection:
            return self._resumed.number
        return self._departures[connection].number if connection in self._departures else self._number

    def _first_fence(self, keys: Collection[Key], number: int) -> _Fence | None:
        """Returns a fence on one of `keys` that is a late write's, or that of a departure before `number`."""
        named = self._lines if Wildcard.ALL in keys else (Wildcard.ALL, *keys)
        firsts = (self._lines[key][0] for key in named if key in self._lines)
        return next((each for each in firsts if isinstance(each, LateWrites) or each.number < number), None)

    def _update(self, wait: _Wait) -> None:
        if wait.fence not in self.raised:
            own = (late for late in wait.own if late in self.raised)
            wait.fence = next(own, None) or self._first_fence(wait.keys, wait.number)
            wait.deadline = self._new_deadline()

    # -- releasing

    def _poll(self) -> None:
        now = self._now()
        self._lift_finished(now)
        if self.raised:  # otherwise all writes are released below
            asyncio.get_running_loop().call_later(POLL_S, self._poll)
        for wait in list(self._held.values()):
            if wait.connection not in self._held:
                continue
            self._update(wait)
            if wait.fence is None and (merged := self._merge(self._line_from(wait.connection))):
                for connection in merged:
                    self._release(connection)
            elif wait.fence is None or (now >= wait.deadline and self._may_refuse(wait)):
                self._resume(self._release(wait.connection))

    def tick(self) -> None:
        """Drops the held commands of departed clients while too many wait."""
        for connection in self._held:  # its backlog was not known when it joined
            self._held_line.join(connection, len(connection.flow.backlog))
        for connection in self._held_line.tick():
            self._release(connection)
            drop_waiting(connection, HELD)

    def _release(self, connection: Connection) -> _Wait:
        self._held_line.leave(connection)
        return self._held.pop(connection)

    def _may_refuse(self, wait: _Wait) -> bool:
        return not wait.connection.has_departed or self._readiness.problem() is not None

    def _resume(self, wait: _Wait) -> None:
        if wait.connection.transport is not None:
            self._resumed = wait
            wait.connection.resume(HELD)
            self._resumed = None

    def _line_from(self, first: Connection) -> Iterator[Connection]:
        """Yields `first` and the held departures behind it, as long as each follows only those that were yielded."""
        if first not in self._departures or Wildcard.ALL in self._lines:
            return
        places: Counter[Key] = Counter()
        for fence in max((self._lines[key] for key in self._departures[first].keys), key=len):
            if isinstance(fence, LateWrites) or fence.connection not in self._held:
                return
            if (not places and fence.connection is not first) or fence.connection.session.late_batches:
                return
            if any(self._lines[key][places[key]] is not fence for key in fence.keys):
                return
            places.update(fence.keys)
            yield fence.connection
