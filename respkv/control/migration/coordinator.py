"""Decides when a migration is handed over. It runs on the coordinator.

Once the source reports that its copy has caught up, and the target has indexed it, the coordinator closes the gate
(`respkv.server.clients.gate`) on all connected nodes, waits for their confirmations, executes the handover and
publishes the new cluster map, which opens the gates. If that has not succeeded within a time limit, it opens them
itself and retries later with twice the limit.

A coordinator that loses its leadership sends nothing more, because its handover may still commit. The next one knows
the outcome as soon as it has applied an entry of its own term.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap, Migration
from respkv.cluster.map_store import MapStore
from respkv.cluster.reports import ReportView
from respkv.constants.tunables import Tunables
from respkv.control.membership.changes import MembershipChanges
from respkv.control.migration.index_wait import IndexWait
from respkv.control.migration.messages import CloseGate, GateDrained, OpenGate, affected_shards
from respkv.control.migration.stats import MigrationStats
from respkv.control.planning import steps
from respkv.control.planning.migration import after_handover, source_report
from respkv.keyspace.system import SystemRecord
from respkv.peers.messenger import Announced, Messenger
from respkv.replies.reply import RespError
from respkv.shard.cross_shard.coordinator import TransactionCoordinator
from respkv.shard.handle import ShardHandle
from respkv.shard.migration.handover import Handover, hand_over
from respkv.shard.migration.mover import Move
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.protocol.migration import not_caught_up
from respkv.system.clock import Clock

log = structlog.get_logger()

BACKOFF_FACTOR: Final = 3
"""After a failure, the gates stay open for this many times the limit."""
CATCH_UP_S: Final = 0.05
"""The delay before a handover is repeated, with the gates closed, because the source had too much left to copy."""


def move_of(migration: Migration) -> Move:
    return Move(migration.id, migration.source, migration.target, frozenset(migration.slots))


@dataclass(slots=True, eq=False)
class _GateClosure:
    """One closure of the gates for `handover`, which writes the map `successor` and moves about `keys` keys.

    Attributes:
        deadline: the time at which the gates are opened again, unless the handover is in flight.
        drained: the nodes that have confirmed `request`.
        retry_at: the earliest time at which the handover is executed.
    """

    request: CloseGate
    handover: Handover
    successor: ClusterMap
    keys: int
    deadline: float
    drained: set[str] = field(default_factory=set)
    retry_at: float = float("-inf")
    is_in_flight: bool = False


class HandoverCoordinator:
    """Hands over the migration in this node's map while the node leads shard 0.

    Args:
        transactions: the coordinator of cross-shard transactions.
        wake: schedules a call of `advance`.

    Attributes:
        problem: why the handover was last postponed, for the operator; empty if it was not.
    """

    def __init__(
        self,
        maps: MapStore,
        handles: Sequence[ShardHandle],
        changes: MembershipChanges,
        transactions: TransactionCoordinator,
        stats: MigrationStats,
        *,
        messenger: Messenger,
        wake: Callable[[], None],
        clock: Clock,
        tunables: Tunables,
    ) -> None:
        self.problem = ""
        self._maps = maps
        self._home = handles[COORDINATOR_SHARD]
        self._changes = changes
        self._transactions = transactions
        self._stats = stats
        self._messenger = messenger
        self._wake = wake
        self._now = clock.now
        self._closure: _GateClosure | None = None
        self._closures = 0
        self._index_wait = IndexWait()
        self._limit_s = self._first_limit_s = tunables.handover_first_limit_s
        self._retry_at = float("-inf")
        self._gates: Announced[CloseGate | OpenGate] = Announced(messenger)

    def advance(self) -> None:
        """Takes the next step, if any, and tells each node whether its gate should be closed."""
        closure, migration, group = self._closure, self._maps.current.copying, self._home.leadership.group
        if closure is not None and closure.is_in_flight:
            self._announce(closure.request)
            return
        if migration is None or group is None or not group.readable or self._changes.is_map_pending:
            self._closure, self.problem, self._limit_s, self._retry_at = None, "", self._first_limit_s, float("-inf")
            self._gates.withdraw()
            return
        if closure is None or not self._is_current(closure, group.term):
            self._closure = self._plan(migration, group.term) if self._now() >= self._retry_at else None
        if self._closure is not None:
            self._continue(self._closure)
        self._announce(OpenGate(0, group.term) if self._closure is None else self._closure.request)

    def on_drained(self, node: str, message: GateDrained) -> None:
        if self._closure is not None and message.number == self._closure.request.number:
            self._closure.drained.add(node)
            self._wake()

    def link_changed(self, peer: str) -> None:
        """Forgets the confirmation that arrived over the previous link to `peer`, whose process may have restarted."""
        if self._closure is not None:
            self._closure.drained.discard(peer)

    def _announce(self, message: CloseGate | OpenGate) -> None:
        if self._gates.set(message):
            self._messenger.send(self._messenger.node, message)

    def _nodes(self) -> set[str]:
        return {self._messenger.node, *self._messenger.peers}

    def _is_current(self, closure: _GateClosure, term: int) -> bool:
        return closure.request.term == term and closure.handover.known_revision == self._maps.current.revision

    def _plan(self, migration: Migration, term: int) -> _GateClosure | None:
        """Returns a new closure if the handover is likely to succeed at once. The gates are still open meanwhile."""
        current, view = self._maps.current, self._changes.view()
        report = source_report(migration, view)
        if report is None or not report.is_ready or steps.blocked_by(current, view):
            return None
        if (busy := _busy_shard(migration, view)) is not None:
            self.problem = f"a script or a slow command is running on shard {busy}"
            return None
        if reason := self._index_wait.reason(migration, view, self._now()):
            self.problem = reason
            return None
        successor = replace(after_handover(current, migration.id, report.keys), revision=current.revision + 1)
        record = SystemRecord(successor.revision, successor.to_bytes())
        handover = Handover(move_of(migration), successor.topology.epoch, current.revision, record)
        self._closures += 1
        request = CloseGate(0, term, self._closures, migration.id, self._limit_s + self._home.batcher.timeout_s)
        log.info("gates_closing", migration=migration.id, limit_ms=round(self._limit_s * 1000))
        return _GateClosure(request, handover, successor, report.keys, self._now() + self._limit_s)

    def _continue(self, closure: _GateClosure) -> None:
        """Executes the handover if all gates are drained, or gives up at the deadline.

        A confirmation also shows that the node has the migration in its map, and so syncs every write to disk.
        """
        missing, now = sorted(self._nodes() - closure.drained), self._now()
        if not missing and now >= closure.retry_at:
            closure.is_in_flight = True
            log.info("handover_started", migration=closure.request.migration)
            hand_over(self._transactions, closure.handover, partial(self._on_outcome, closure))
        elif missing and now >= closure.deadline:
            self._postpone(closure, f"commands are still in flight on {', '.join(missing)}")

    def _on_outcome(self, closure: _GateClosure, error: RespError | None) -> None:
        """Handles the handover's outcome. It is unknown only if this node has lost the leadership of shard 0."""
        closure.is_in_flight = False
        if error is None:
            self._publish(closure)
        elif error == not_caught_up() and self._now() < closure.deadline:
            closure.retry_at = self._now() + CATCH_UP_S
        else:
            self._postpone(closure, error.text.partition(" ")[2])
        self._wake()

    def _publish(self, closure: _GateClosure) -> None:
        self._closure, stats = None, self._stats
        stats.handovers += 1
        stats.slots_moved += len(closure.handover.move.slots)
        stats.keys_moved += closure.keys
        log.info("handover_committed", migration=closure.request.migration, keys=closure.keys)
        self._changes.publish(closure.successor)

    def _postpone(self, closure: _GateClosure, reason: str) -> None:
        self._closure, self.problem = None, reason
        self._stats.handover_retries += 1
        self._retry_at = self._now() + BACKOFF_FACTOR * self._limit_s
        self._limit_s = min(2 * self._limit_s, max(self._home.batcher.timeout_s, self._first_limit_s))
        log.info("handover_postponed", migration=closure.request.migration, reason=reason)


def _busy_shard(migration: Migration, view: ReportView) -> int | None:
    """Returns a shard whose running script would keep the gates closed, if there is one. All must have a leader."""
    return next((shard for shard in affected_shards(migration) if view.leaders[shard][1].is_busy), None)
