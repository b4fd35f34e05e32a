"""`Replica` assembles a shard's replica on one node: its storage engine, state machine, Raft group and command
pipeline.

In this package, `store` manages the data directory, `maintenance` syncs and compacts it, `snapshots` sends it to
lagging followers, and `repair` describes the recovery from corruption.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import structlog

from respkv.cluster.timeofday import wall_ms
from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.keyspace.system import SystemRecord
from respkv.raft.group import Group, Timing
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.messages import (
    APPEND,
    SNAPSHOT_ACK,
    GroupMessage,
    Introduce,
    Introduced,
    Message,
)
from respkv.raft.rejoin import VoterRecovery
from respkv.raft.snapshot import SnapshotReceiver
from respkv.raft.validation import check
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.leader_hint import LeaderChangeLog
from respkv.shard.pipeline.pace import BatchPacer
from respkv.shard.protocol.validation import check_append
from respkv.shard.replica.gc import GarbageCollector
from respkv.shard.replica.maintenance import ReplicaMaintenance
from respkv.shard.replica.placement import Placement
from respkv.shard.replica.snapshots import Snapshots
from respkv.shard.replica.store import ReplicaStore
from respkv.shard.state.machine import Machine
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

log = structlog.get_logger()

TRANSFER_RETRY_S = 1.0


class Replica:
    """Owns all of a node's state for one shard, except the journal, which the node's replicas share."""

    def __init__(
        self,
        shard: Shard,
        node: str,
        config: Config,
        journal: Journal,
        *,
        send: Callable[[str, Any], bool],
        wake: Callable[[Replica], None],
        worker: Worker,
        fatal: Callable[[BaseException], None],
        disk: Disk,
        now: Callable[[], float],
        identity: Identity | None = None,
        pace: BatchPacer | None = None,
        unix_ms: Callable[[], int] = wall_ms,
    ) -> None:
        self.shard = shard
        self.node = node
        self.dirty = False
        self._config = config
        self._journal = journal
        self._send = send
        self._worker = worker
        self._fatal = fatal
        self._now = now
        self._led_since = now()
        self._leader_news = LeaderChangeLog(node, config.cluster_timeout_ms / 1000, now())
        self.corruption: Damaged | None = None
        self._next_transfer_at = now()
        self._system_listeners: dict[bytes, Callable[[SystemRecord], None]] = {}
        shard_log = journal.logs[shard.id]
        self.store = store = ReplicaStore(shard, config, journal, disk, self._engine_opened)
        self.engine = store.open()
        machine = Machine(self.engine, unix_ms)
        others = [name for name in shard.replicas if name != node]
        timing = Timing(config.election_timeout_ms / 1000, config.heartbeat_ms / 1000)
        self.group = Group(
            shard.id,
            node,
            others,
            shard_log,
            self.engine.applied,
            apply=self._apply,
            apply_chunked=self._apply_chunked,
            send=self._send_raft,
            wake=lambda: wake(self),
            role_changed=self._role_changed,
            timing=timing,
            eager=shard.replicas[0] == node,
            lease=config.read_mode == "lease",
        )
        self.snapshots = Snapshots(self.group, send=send, now=now)
        self.maintenance = ReplicaMaintenance(
            self.engine,
            self.group,
            config,
            journal,
            worker=worker,
            now=now,
            on_corruption=self._on_corruption,
            fatal=fatal,
            trimmable=self.snapshots.trimmable,
        )
        self.handle = ShardHandle(
            shard,
            node,
            self.group,
            machine,
            send=send,
            wake=lambda: wake(self),
            now=now,
            offload=worker.submit,
            fatal=fatal,
            pace=pace,
        )
        self.cleanup = GarbageCollector(self.handle, worker, fatal)
        self.machine.settings.restriction = lambda: self.handle.resource_restriction
        assert self.handle.leader_role is not None
        self.leader_role = self.handle.leader_role
        self.placement = Placement(shard.replicas)
        self.receiver = SnapshotReceiver(
            shard.id, store.incoming_path, disk, send, self._install, store.available_bytes
        )
        self.receiver.drop()  # a partial snapshot left by an earlier process
        self.voter_recovery = VoterRecovery(
            self.group, others, identity or Identity(), send=send, repaired=self._repaired
        )

    @property
    def machine(self) -> Machine:
        """The current state machine. It is replaced when a snapshot is installed or the replica is reset."""
        assert self.handle.machine is not None
        return self.handle.machine

    @property
    def repairs(self) -> int:
        """How often this replica found corruption that the other replicas had to repair."""
        return self.store.repairs

    def _engine_opened(self, engine: Engine) -> None:
        engine.on_damage = self._on_corruption

    # -- called by the group

    def _apply(self, index: int, term: int, command: bytes) -> None:
        self.handle.applier.apply(index, term, command)

    def _apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        return self.handle.applier.apply_chunked(index, term, head, body)

    def _role_changed(self) -> None:
        group = self.group
        self._led_since = self._now()
        if group.leader:
            self.handle.take_command_counts()
            self.placement.begin(self.node, group.elections.transferred_by, self._led_since)
        self.snapshots.stop()
        log.info("leader_elected" if group.leader else "leader_lost", shard=self.shard.id, term=group.term)

    def _send_raft(self, peer: str, message: Message) -> None:
        self._send(peer, message)

    # -- called by the node

    def pump(self) -> None:
        self.dirty = False
        self._run(self.handle.pump)

    def acknowledge_durable(self) -> None:
        """Acknowledges the writes that have become durable since `pump`, in the same loop iteration."""
        self._run(self.leader_role.acknowledge_durable)

    def try_idle(self) -> bool:
        """Returns whether no work is left for the next loop iteration, and updates `dirty` accordingly."""
        self.dirty = not self.leader_role.is_idle
        return not self.dirty

    def apply_acknowledged(self) -> None:
        """Applies the acknowledged entries. Call this at the end of the loop iteration."""
        self._run(self.leader_role.apply_acknowledged)

    def _run(self, step: Callable[[], None]) -> None:
        try:
            step()
        except Damaged:  # an entry cannot be applied here; `_on_corruption` was called
            if self.store.is_only_replica:
                raise
            self._start_over()

    def tick(self) -> None:
        self.machine.tick()
        self.group.tick()
        self.voter_recovery.tick()
        if self.corruption is not None and not self.store.is_only_replica:
            self._prepare_repair()

    def receive(self, peer: str, fields: list[Any]) -> None:
        """Handles a Raft or snapshot message from the replica on `peer`.

        Raises:
            BadMessage: nothing has changed, and the caller must close the link to `peer`.
            LogDivergence: the node must stop.
        """
        message = check(fields)
        if isinstance(message, GroupMessage):
            if message.kind == APPEND and message.entries:
                check_append(self.group.log, message, self.machine.can_run, self.handle.applier.keep_decoded)
            self.group.receive(peer, message)
        elif isinstance(message, Introduce | Introduced):
            self.voter_recovery.receive(peer, message)
        elif message.kind == SNAPSHOT_ACK:
            self.snapshots.acknowledged(peer, message)
        elif self.voter_recovery.voter_status <= VoterStatus.LEARNER:
            try:
                self.receiver.receive(peer, message, self.group.applied)
            except OSError as error:
                self._fatal(error)

    def link_up(self, peer: str) -> None:
        if peer in self.shard.replicas:
            self.group.connected(peer)
            self.voter_recovery.introduce(peer)

    def link_down(self, peer: str) -> None:
        self.handle.link_lost(peer)
        if peer in self.shard.replicas:
            self.group.disconnected(peer)
            self.receiver.drop(peer)
            self.snapshots.drop(peer)

    # -- system records

    def on_system_record(self, name: bytes, changed: Callable[[SystemRecord], None]) -> None:
        """Calls `changed` with the system record `name` now, and again whenever it may have changed."""
        self._system_listeners[name] = changed
        self.machine.settings.on_system = self._on_system
        self._notify_system_listeners()

    def _on_system(self, name: bytes, record: SystemRecord) -> None:
        if name in self._system_listeners:
            self._system_listeners[name](record)

    def _notify_system_listeners(self) -> None:
        with contextlib.suppress(
            Damaged
        ):  # `_on_corruption` was called; this is called again when the replica is refilled
            for name in self._system_listeners:
                self._on_system(name, self.machine.db.system_record(name))

    # -- corruption

    def _on_corruption(self, corruption: Damaged) -> None:
        """Handles the first report of a corrupt live record. `tick` starts the repair."""
        if self.corruption is None:
            self.corruption = corruption
            self.store.report_corruption(corruption)
            self.handle.avoid_plain_reads()

    def _prepare_repair(self) -> None:
        """Transfers leadership away, and resets the replica once another one leads. Until then its data may be
        needed."""
        group, now = self.group, self._now()
        if group.leader:
            if now >= self._next_transfer_at and group.transferring is None:
                self._next_transfer_at = now + TRANSFER_RETRY_S
                self.transfer_leadership()
        elif group.leader_id is not None and group.is_connected(group.leader_id):
            self._start_over()

    def _start_over(self) -> None:
        """Quarantines the files and continues as an empty replica, which the leader will refill."""
        try:
            self._close_files(discard=True)
            self.group.start_over()
            self.voter_recovery.lost()
            self._use(self.store.quarantine())
        except Exception as error:  # noqa: BLE001 - the node must not continue with partial state
            self._fatal(error)
            return
        self.corruption = None

    def _repaired(self) -> None:
        self.handle.wake()

    def _close_files(self, *, discard: bool = False) -> None:
        """Stops all background work on the files and closes the engine. With `discard`, the files are not synced."""
        self.cleanup.stop()
        self.maintenance.stop()
        self.snapshots.stop()
        self.receiver.drop()
        self._close_engine(discard=discard)

    def _close_engine(self, *, discard: bool = False) -> None:
        self.leader_role.abandon_run()
        self.handle.applier.abort()  # no descriptor may be closed while it is written to
        with self.maintenance.files:
            if discard:
                self.engine.fail()
            self.engine.close()

    def _use(self, engine: Engine) -> None:
        self.engine = engine
        self.maintenance.use(engine)
        self.handle.use(self.machine.successor(engine))
        self.handle.installed()
        self._notify_system_listeners()

    # -- snapshots

    def send_snapshots(self) -> None:
        """Starts and supervises the transfers that followers need."""
        wanted = self.snapshots.supervise()
        if not wanted:
            return
        if self._may_send_snapshot():
            self.snapshots.begin(wanted, self.engine)
        else:
            self.maintenance.verify_wanted = True

    def _may_send_snapshot(self) -> bool:
        """Whether the files may be sent as a snapshot: they were verified recently or, if they are corrupt, no other
        replica can lead."""
        if self.corruption is not None:
            return not any(self._may_lead(name) for name in self.shard.replicas)
        return self.maintenance.recently_verified

    def _install(self, index: int, term: int) -> None:
        """Replaces the state with the snapshot that was received."""
        try:
            self.store.check_incoming()
            self.cleanup.stop()
            self.maintenance.stop()
            self._close_engine()
            self._use(self.store.install(index, term))
            self.group.installed(index, term)
        except Damaged as on_corruption:
            self.store.report_corruption(on_corruption)
            self._start_over()
            return
        except Exception as error:  # noqa: BLE001 - the node must not continue with partial state
            self._fatal(error)
            return
        log.info("snapshot_installed", shard=self.shard.id, index=index)

    # -- maintenance and leadership

    def start_maintenance(self) -> None:
        """Starts the periodic background work. Call this about once a second."""
        self._leader_news.poll(self.group, self._now())
        self.machine.db.idle.observe()
        self.cleanup.start()
        self.receiver.outrun(self.group.applied)
        self.maintenance.start()

    def place_leader(self, settled_s: float = 3.0, *, follow_clients: bool = True) -> None:
        """Transfers leadership to the node that `Placement` chooses. Call this about once a second.

        The transfer waits until that node has caught up, this replica has led for `settled_s`, and no slow command is
        suspended here.
        """
        group, placement, now = self.group, self.placement, self._now()
        if (
            not group.leader
            or self.corruption is not None
            or group.transferring is not None
            or self.leader_role.is_suspended
        ):
            return
        if not follow_clients or self.handle.restriction is not None:  # other nodes' clients may still write elsewhere
            placement.reset_target()
        elif placement.is_due(now):
            placement.sample(self.handle.take_command_counts(), now)
        target = placement.target
        if target == self.node or now - self._led_since < settled_s or placement.is_backing_off(now):
            return
        if self._may_lead(target) and group.lag()[target] < 1000:
            returns = target == self.shard.replicas[0]
            log.info("leadership_returned" if returns else "leadership_follows_clients", shard=self.shard.id, to=target)
            placement.note_transfer(now)
            group.transfer(target)

    def prepare_shutdown(self) -> None:
        """Transfers leadership before a shutdown and stops campaigning. Call it again if this replica still becomes
        leader."""
        if self.group.elections.stands:
            self.group.elections.decline_leadership()
        self.transfer_leadership()

    def transfer_leadership(self, to: str | None = None) -> bool:
        """Transfers leadership to node `to`, or else to the most up-to-date follower. Returns whether there is an
        eligible one.

        A suspended slow command is aborted first, so that its sender learns of that before the transferee leads and can
        retry there.
        """
        lag = {name: lag for name, lag in self.group.lag().items() if self._may_lead(name) and to in (None, name)}
        if lag:
            self.leader_role.abandon_run()
            self.group.transfer(min(lag, key=lag.__getitem__))
        return bool(lag)

    def _may_lead(self, name: str) -> bool:
        return name != self.node and self.group.may_lead(name)

    def close(self) -> None:
        self._close_files()
