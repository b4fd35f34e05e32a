"""The gate, which pauses a node's clients while slots change their owner.

While it is closed, no command is routed to a shard. A connection stops at its first command that uses one, as in CLIENT
PAUSE. A command that is between two of its steps continues through `Gate.run`. Clients that are blocked on the moving
slots are withdrawn from the source's wait queues, and are routed again when the gate opens.

The gate is *drained* when this node has no request in flight to the source, the target or shard 0, which executes all
cross-shard transactions. The coordinator starts the handover once every node has confirmed that.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from operator import attrgetter

import structlog

from respkv.cluster.map import Migration
from respkv.cluster.map_store import MapStore
from respkv.commands.core.table import Spec
from respkv.control.migration.messages import CloseGate, GateDrained, OpenGate, Send, affected_shards
from respkv.control.migration.stats import MigrationStats
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.clients.registry import ClientRegistry
from respkv.server.clients.slow_path import GATED
from respkv.shard.handle import ShardHandle, wake_waiting_reads
from respkv.system.clock import Clock

log = structlog.get_logger()


def _has_requests_in_flight(handle: ShardHandle) -> bool:
    """Whether a request that this node has submitted to the shard has no outcome yet."""
    inflight, reads, role = handle.inflight, handle.reads, handle.attachment.leader_role
    if handle.batcher.callers or inflight.forwards or reads.waiting or reads.asked or handle.blocked.unresolved():
        return True
    batches = inflight.queued_or_proposed() + ([] if role is None else role.execution.batches)
    return any(batch.origin is None for batch in batches)


@dataclass(slots=True)
class _Closure:
    """The request of the node `coordinator` for which the gate is closed."""

    coordinator: str
    number: int
    migration: Migration
    deadline: float
    is_confirmed: bool = False


class Gate:
    """The gate of one node. `handles` is indexed by shard number.

    Attributes:
        unsubmitted: the transactions that have been routed, but will submit some of their parts later. They do not wait
            for the gate, which is not drained while there are any.
        restarted_queries: the number of running search queries that a handover has started again. The next handover
            waits for them before it closes the gate.
    """

    def __init__(
        self,
        maps: MapStore,
        handles: Sequence[ShardHandle],
        clients: ClientRegistry,
        stats: MigrationStats,
        clock: Clock,
    ) -> None:
        self.unsubmitted: set[object] = set()
        self.restarted_queries = 0
        self._maps = maps
        self._handles = handles
        self._clients = clients
        self._stats = stats
        self._now = clock.now
        self._term = 0  # the highest in which a coordinator has sent a message
        self._closure: _Closure | None = None
        self._closed_at = 0.0
        self._held: dict[Connection, None] = {}
        self._deferred: list[Callable[[], None]] = []

    @property
    def is_closed(self) -> bool:
        return self._closure is not None

    # -- clients

    def hold(self, connection: Connection, spec: Spec) -> bool:
        """Pauses the connection and returns True if the gate is closed and executing `spec` would use a shard."""
        if self._closure is None:
            return False
        is_routed = spec.kind == "data" and connection.session.transaction is None  # MULTI only queues it
        if not (is_routed or spec.routing.waits_for_gate):
            return False
        self._held[connection] = None
        connection.flow.pause(HELD)
        return True

    def run(self, submit: Callable[[], None]) -> None:
        """Calls `submit`, which routes and submits a request, now if the gate is open and otherwise when it opens."""
        if self._closure is None:
            submit()
        else:
            self._deferred.append(submit)

    def forget(self, connection: Connection) -> None:
        self._held.pop(connection, None)

    def reroute_blocked(self, slots: Container[int]) -> None:
        """Withdraws the clients that are blocked on keys of `slots`. They are routed again once the gate is open."""
        blocked = [connection.blocked for connection in self._clients.values() if connection.blocked is not None]
        for command in sorted(blocked, key=attrgetter("sequence")):
            command.reroute(slots)

    # -- the coordinator's messages

    def receive(self, coordinator: str, message: CloseGate | OpenGate) -> None:
        """Obeys a message, unless a later leader of shard 0 has sent one already."""
        if message.term < self._term:
            return
        self._term = message.term
        migration = self._maps.current.copying
        if isinstance(message, OpenGate):
            self._open("the coordinator has opened it")
        elif migration is not None and migration.id == message.migration:
            self._close(_Closure(coordinator, message.number, migration, self._now() + message.timeout_s))

    def confirm_if_drained(self, send: Send) -> None:
        """Tells the coordinator, once per request, that the gate is closed and nothing is in flight."""
        closure = self._closure
        if closure is None or closure.is_confirmed or self.unsubmitted:
            return
        if not any(_has_requests_in_flight(self._handles[shard]) for shard in affected_shards(closure.migration)):
            closure.is_confirmed = True
            send(closure.coordinator, GateDrained(0, closure.number))

    def review(self) -> None:
        """Opens the gate if this node's map shows that the migration was handed over or aborted, or at the timeout."""
        closure, copying = self._closure, self._maps.current.copying
        if closure is None:
            return
        if copying is None or copying.id != closure.migration.id:
            self._open("the cluster map has changed")
        elif self._now() >= closure.deadline:
            self._open("no coordinator has reported the outcome in time")

    def _close(self, closure: _Closure) -> None:
        if self._closure is None:
            self._closed_at = self._now()
            self._stats.gate_closures += 1
            self._clients.set_slow_path(GATED, True)
            log.info("gate_closed", migration=closure.migration.id, coordinator=closure.coordinator)
            wake_waiting_reads(self._handles)  # those of slow clients may be forwarded now
        self._closure = closure
        self.reroute_blocked(frozenset(closure.migration.slots))

    def _open(self, reason: str) -> None:
        if self._closure is None:
            return
        closed_s = self._now() - self._closed_at
        self._stats.gate_s += closed_s
        log.info("gate_opened", migration=self._closure.migration.id, closed_ms=round(closed_s * 1000), reason=reason)
        self._closure = None
        self._clients.set_slow_path(GATED, False)
        deferred, held, self._deferred, self._held = self._deferred, self._held, [], {}
        for submit in deferred:  # first, so that throttled commands do not overtake blocked clients
            submit()
        for connection in held:
            connection.resume(HELD)
