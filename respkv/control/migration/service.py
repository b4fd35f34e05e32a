"""Connects one node's shards, gate and reports to the slot migration in its cluster map.

Everything runs on ticks and callbacks, so that the deterministic simulation can run it. Ticks only drive retries and
timeouts. Each event that completes a step schedules the next one for the next event loop iteration.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

import structlog
from msgspec.structs import replace

from respkv.cluster.map import Change, ClusterMap, Migration
from respkv.cluster.map_store import MapStore
from respkv.cluster.reports import Report, ShardReport
from respkv.constants.tunables import Tunables
from respkv.control.membership.changes import MembershipChanges
from respkv.control.migration.coordinator import HandoverCoordinator, move_of
from respkv.control.migration.messages import CloseGate, GateDrained, OpenGate, Send
from respkv.control.migration.sizes import StepSizes
from respkv.control.migration.stats import MigrationStats
from respkv.control.planning import steps
from respkv.keyspace.slots import slot_set
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.shard.cross_shard.coordinator import TransactionCoordinator
from respkv.shard.handle import ShardHandle
from respkv.shard.migration.mover import Mover, Phase
from respkv.shard.replica.repair import Repair
from respkv.shard.replica.replica import Replica
from respkv.shard.state.indexes import Indexes
from respkv.system.clock import Clock

log = structlog.get_logger()

_COUNT_KEYS_TICKS: Final = 10
_STATE_EVENTS: Final = {
    "copying": "migration_started",
    "handed_over": "migration_handed_over",
    "aborted": "migration_aborted",
}
_PHASE_EVENTS: Final = {
    Phase.COPYING: "migration_copying",
    Phase.READY: "migration_copied",
    Phase.DROPPING: "migration_dropping",
    Phase.DONE: "migration_dropped",
}


class LocalGate(Protocol):
    """This node's gate, which `respkv.server.clients.gate` implements."""

    restarted_queries: int

    def receive(self, coordinator: str, message: CloseGate | OpenGate) -> None: ...

    def confirm_if_drained(self, send: Send) -> None: ...

    def review(self) -> None: ...


class Migrations(Service):
    """Does this node's part in slot migrations.

    Args:
        transactions: the coordinator of cross-shard transactions.
        wake: schedules an event loop iteration.

    Attributes:
        is_active: the caller must call `begin_iteration` and `end_iteration` in each event loop iteration.
    """

    messages = (CloseGate, OpenGate, GateDrained)

    def __init__(
        self,
        maps: MapStore,
        handles: Sequence[ShardHandle],
        messenger: Messenger,
        *,
        replicas: Mapping[int, Replica],
        changes: MembershipChanges,
        gate: LocalGate,
        transactions: TransactionCoordinator,
        stats: MigrationStats,
        wake: Callable[[], None],
        announce_stall: Callable[[], None],
        clock: Clock,
        tunables: Tunables,
    ) -> None:
        self.is_active = False
        self._maps = maps
        self._handles = handles
        self._replicas = replicas
        self._send = messenger.send
        self._changes = changes
        self._gate = gate
        self._clock = clock
        self._wake_loop = wake
        self._announce_stall = announce_stall
        self._coordinator = HandoverCoordinator(
            maps,
            handles,
            changes,
            transactions,
            stats,
            messenger=messenger,
            wake=self._wake,
            clock=clock,
            tunables=tunables,
        )
        self._movers: list[Mover] = []
        self._change: Change | None = None  # the running change, if it moves slots
        self._migration: Migration | None = None
        self._keys: int | None = None  # about how many keys it moves; None if they must be counted again
        self._sizes: StepSizes | None = None  # of the last change, whether or not it moves slots
        self._ticks = 0
        self._is_due = False
        self._progress: object = None
        self._logged_phase: tuple[int, Phase] | None = None

    # -- the cluster map

    def follow(self, cluster_map: ClusterMap) -> None:
        """Passes the migration of a new cluster map to the shards. It executes no client command."""
        change = cluster_map.change if cluster_map.change is not None and cluster_map.change.transfers else None
        migration = None if change is None else change.migration
        if self._change is not None and (change is None or change.id != self._change.id):
            self._reclaim(self._change)
        if migration != self._migration:
            self._log_transition(self._migration, migration)
            self._keys = None
        self._change, self._migration = change, migration
        self._movers += [
            Mover(
                handle,
                self._target_handle,
                self._wake_movers,
                self._announce_stall,
                partial(self._repair_of, handle.shard),
            )
            for handle in self._handles[len(self._movers) :]
        ]
        move, ended_id = None, cluster_map.revision
        if migration is not None:
            move = move_of(migration)._replace(is_target_new=not cluster_map.topology.shards[migration.target].tokens)
            ended_id = migration.id if migration.state == "aborted" else migration.id - 1
        for mover in self._movers:
            mover.follow(move, ended_id)
        if change is not None or self.is_active:
            self._wake()

    def _log_transition(self, before: Migration | None, after: Migration | None) -> None:
        if before is not None and (after is None or after.id != before.id):
            log.info("migration_finished", migration=before.id)
        if after is not None:
            event, slots = _STATE_EVENTS[after.state], len(after.slots)
            log.info(event, migration=after.id, source=after.source, target=after.target, slots=slots)

    def _reclaim(self, ended: Change) -> None:
        """Frees the disk space of the keys that the local replicas have dropped during a change.

        That can rewrite a whole shard, so it is not worth doing after each of the change's migrations.
        """
        owners = self._maps.current.topology.slots
        dropped = {each.target if owners[each.ranges[0][0]] == each.source else each.source for each in ended.transfers}
        for shard in sorted(dropped):
            machine = self._handles[shard].state.writer
            if machine is not None and not machine.engine.closed:
                machine.engine.reclaim(wholly=True)

    def _repair_of(self, shard: int) -> Repair:
        return self._replicas[shard].repair

    def _target_handle(self, shard: int) -> ShardHandle | None:
        """Returns the handle for copying to `shard`, or None while one of its replicas is out of memory or disk."""
        is_full = steps.no_room_reason(shard, self._maps.current.topology.shards[shard].replicas, self._changes.view())
        return None if is_full else self._handles[shard]

    # -- scheduling

    def tick(self) -> None:
        self._ticks += 1
        if self._ticks % _COUNT_KEYS_TICKS == 0:
            self._keys = None
        for mover in self._movers:
            mover.tick()
        self.wake_if_active()

    def _wake(self) -> None:
        self._is_due = self.is_active = True
        self._wake_loop()

    def _wake_movers(self) -> None:
        """Schedules only `Mover.resume`. That happens for every request, so the other steps would add up."""
        self.is_active = True
        self._wake_loop()

    def wake_if_active(self) -> None:
        """Schedules the next step, if slots are being moved."""
        if self.is_active:
            self._wake()

    def begin_iteration(self) -> None:
        """Takes the steps that have become possible. Opening the gate executes the commands that it has held."""
        for mover in self._movers:
            mover.resume()
        if not self._is_due:
            return
        self._is_due = False
        self._changes.tick()
        self._gate.review()
        self._coordinator.advance()
        if (progress := self._read_progress()) != self._progress:
            self._progress = progress
            self._on_progress()
        self.is_active = self._is_due or self._change is not None

    def end_iteration(self) -> None:
        """Checks whether this iteration has drained the gate or completed a phase of the migration."""
        self._gate.confirm_if_drained(self._send)
        if self._is_due or self._read_progress() != self._progress:
            self._wake()

    def _read_progress(self) -> object:
        """Returns a value that changes whenever the migration enters another phase on this node."""
        migration = self._migration
        if migration is None:
            return None
        shards = migration.source, migration.target
        phases = [status and status.phase for status in (self._movers[shard].status() for shard in shards)]
        epochs = [self._handles[shard].state.slot_epoch for shard in shards]
        indexes = self._target_indexes(migration)
        is_indexing = indexes is not None and (indexes.is_unready or indexes.has_many_deferred_keys)
        return migration.id, migration.state, phases, epochs, is_indexing

    def _target_indexes(self, migration: Migration) -> Indexes | None:
        """Returns the search indexes of the local replica that is staging the keys of `migration`, if there is one."""
        machine = self._handles[migration.target].state.writer
        return None if migration.state != "copying" or machine is None or machine.engine.closed else machine.indexes

    def _on_progress(self) -> None:
        """Starts the next phase of the source or the target without waiting for a tick, and logs it."""
        migration = self._migration
        for shard in () if migration is None else (migration.source, migration.target):
            self._movers[shard].tick()
            status = self._movers[shard].status()
            if status is not None and (status.migration, status.phase) != self._logged_phase:
                self._logged_phase = status.migration, status.phase
                event = _PHASE_EVENTS[status.phase]
                log.info(event, migration=status.migration, shard=shard)

    def close(self) -> None:
        for mover in self._movers:
            mover.close()

    # -- reports

    def extend_report(self, report: Report) -> Report:
        """Adds the sizes of the running change and the state of its migration to this node's report."""
        if (change := self._maps.current.change) is not None:
            if self._sizes is None or self._sizes.change.id != change.id:
                self._sizes = StepSizes(change, self._clock)
            self._sizes.measure(self._handles)
            report = self._sizes.extend_report(report)
        if self._migration is None:
            return report
        shards = tuple(self._extend_shard_report(each, self._migration) for each in report.shards)
        indexes = self._target_indexes(self._migration)
        return replace(
            report,
            shards=shards,
            handover_problem=self._coordinator.problem,
            unindexed_keys=0 if indexes is None else indexes.unindexed_keys,
            restarted_queries=self._gate.restarted_queries,
        )

    def _extend_shard_report(self, report: ShardReport, migration: Migration) -> ShardReport:
        handle, status = self._handles[report.shard], self._movers[report.shard].status()
        role = handle.attachment.leader_role
        report = replace(report, is_busy=role is not None and role.execution.is_delayed)
        if status is None or status.phase is Phase.DONE:
            return report
        if status.phase is Phase.DROPPING:  # a cancellation that is not committed yet may hide no slots
            return replace(report, hidden_slots=len(migration.slots))
        assert handle.state.writer is not None
        if self._keys is None:
            self._keys = slot_set(frozenset(migration.slots)).estimate_keys(handle.state.writer.engine)
        keys, is_ready = self._keys, status.phase is Phase.READY
        return replace(
            report,
            migration=migration.id,
            keys=keys,
            copied_keys=keys if is_ready else min(keys, status.staged_keys),
            is_ready=is_ready,
            blocked_by=status.problem,
        )

    # -- peers

    def receive(self, sender: str, message: CloseGate | OpenGate | GateDrained) -> None:
        if isinstance(message, GateDrained):
            self._coordinator.on_drained(sender, message)
        else:
            self._gate.receive(sender, message)
        self._wake_loop()

    def link_up(self, peer: str) -> None:
        self._coordinator.link_changed(peer)
        self.wake_if_active()

    link_down = link_up
