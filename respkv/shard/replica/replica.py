"""A shard's replica on one node: data files, machine, Raft group and proposer, put together.

`respkv.shard.replica.maintenance` sees to its files, `respkv.shard.replica.snapshots` copies them to followers that
lag, and `respkv.shard.replica.repair` tells what happens if they are damaged.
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
from respkv.raft.log import Standing
from respkv.raft.messages import (
    APPEND,
    SNAPSHOT_ACK,
    GroupMessage,
    Introduce,
    Introduced,
    Message,
)
from respkv.raft.rejoin import Membership
from respkv.raft.snapshot import SnapshotReceiver
from respkv.raft.validation import check
from respkv.shard.handle import Proposer
from respkv.shard.pipeline.leader_hint import LeaderNews
from respkv.shard.pipeline.pace import Pace
from respkv.shard.protocol.validation import check_append
from respkv.shard.replica.gc import Cleanup
from respkv.shard.replica.maintenance import Upkeep
from respkv.shard.replica.placement import Placement
from respkv.shard.replica.snapshots import Snapshots
from respkv.shard.replica.store import ReplicaStore
from respkv.shard.state.machine import Machine
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker

log = structlog.get_logger()

HAND_OVER_EVERY_S = 1.0


class Replica:
    """Owns everything that a node has of a shard but the journal."""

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
        pace: Pace | None = None,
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
        self._leader_news = LeaderNews(node, config.cluster_timeout_ms / 1000, now())
        self.damage: Damaged | None = None
        self._hand_over_at = now()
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
            apply_long=self._apply_long,
            send=self._send_raft,
            wake=lambda: wake(self),
            role_changed=self._role_changed,
            timing=timing,
            eager=shard.replicas[0] == node,
            lease=config.read_mode == "lease",
        )
        self.snapshots = Snapshots(self.group, send=send, now=now)
        self.upkeep = Upkeep(
            self.engine,
            self.group,
            config,
            journal,
            worker=worker,
            now=now,
            damaged=self._damaged,
            fatal=fatal,
            trimmable=self.snapshots.trimmable,
        )
        self.proposer = Proposer(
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
        self.cleanup = Cleanup(self.proposer, worker, fatal)
        self.machine.settings.refusal = lambda: self.proposer.resource_refusal
        assert self.proposer.leading is not None
        self.leading = self.proposer.leading
        self.placement = Placement(shard.replicas)
        self.receiver = SnapshotReceiver(
            shard.id, store.incoming_path, disk, send, self._install, store.available_bytes
        )
        self.receiver.drop()  # what an earlier process has left
        self.membership = Membership(self.group, others, identity or Identity(), send=send, repaired=self._repaired)

    @property
    def machine(self) -> Machine:
        """The state to read from."""
        assert self.proposer.machine is not None
        return self.proposer.machine

    @property
    def repairs(self) -> int:
        """How often this replica found corruption that the other replicas had to repair."""
        return self.store.repairs

    def _engine_opened(self, engine: Engine) -> None:
        engine.on_damage = self._damaged

    # -- called by the group

    def _apply(self, index: int, term: int, command: bytes) -> None:
        self.proposer.applying.apply(index, term, command)

    def _apply_long(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        return self.proposer.applying.apply_long(index, term, head, body)

    def _role_changed(self) -> None:
        group = self.group
        self._led_since = self._now()
        if group.leader:
            self.proposer.take_command_counts()
            self.placement.begin(self.node, group.elections.giver, self._led_since)
        self.snapshots.stop()
        log.info("leader_elected" if group.leader else "leader_lost", shard=self.shard.id, term=group.term)

    def _send_raft(self, peer: str, message: Message) -> None:
        self._send(peer, message)

    # -- called by the node

    def pump(self) -> None:
        self.dirty = False
        self._run(self.proposer.pump)

    def answer_durable(self) -> None:
        """Answers what the disk has got since `pump`, in the same turn."""
        self._run(self.leading.answer_durable)

    def goes_idle(self) -> bool:
        """Whether nothing is left for the next turn: then it is not `dirty`."""
        self.dirty = not self.leading.is_idle
        return not self.dirty

    def apply_answered(self) -> None:
        """Applies what was answered. To be called at the end of the turn."""
        self._run(self.leading.apply_acknowledged)

    def _run(self, step: Callable[[], None]) -> None:
        try:
            step()
        except Damaged:  # an entry cannot be applied here; `_damaged` was called
            if self.store.is_only_replica:
                raise
            self._start_over()

    def tick(self) -> None:
        self.machine.tick()
        self.group.tick()
        self.membership.tick()
        if self.damage is not None and not self.store.is_only_replica:
            self._prepare_repair()

    def receive(self, peer: str, fields: list[Any]) -> None:
        """A Raft or snapshot message from the replica on `peer`.

        Raises:
            BadMessage: nothing has changed; the link to `peer` is to be broken.
            LogDivergence: the node must stop.
        """
        message = check(fields)
        if isinstance(message, GroupMessage):
            if message.kind == APPEND and message.entries:
                check_append(self.group.log, message, self.machine.can_run, self.proposer.applying.keep_decoded)
            self.group.receive(peer, message)
        elif isinstance(message, Introduce | Introduced):
            self.membership.receive(peer, message)
        elif message.kind == SNAPSHOT_ACK:
            self.snapshots.acknowledged(peer, message)
        elif self.membership.standing <= Standing.LEARNER:
            try:
                self.receiver.receive(peer, message, self.group.applied)
            except OSError as error:
                self._fatal(error)

    def link_up(self, peer: str) -> None:
        if peer in self.shard.replicas:
            self.group.connected(peer)
            self.membership.introduce(peer)

    def link_down(self, peer: str) -> None:
        self.proposer.link_lost(peer)
        if peer in self.shard.replicas:
            self.group.disconnected(peer)
            self.receiver.drop(peer)
            self.snapshots.drop(peer)

    # -- the system's own records

    def on_system_record(self, name: bytes, changed: Callable[[SystemRecord], None]) -> None:
        """Calls `changed` with the record of this name now, and whenever it may have changed."""
        self._system_listeners[name] = changed
        self.machine.settings.on_system = self._on_system
        self._tell_system()

    def _on_system(self, name: bytes, record: SystemRecord) -> None:
        if name in self._system_listeners:
            self._system_listeners[name](record)

    def _tell_system(self) -> None:
        with contextlib.suppress(Damaged):  # `_damaged` was called; this is called again when the replica is refilled
            for name in self._system_listeners:
                self._on_system(name, self.machine.db.system_record(name))

    # -- damage

    def _damaged(self, damage: Damaged) -> None:
        """A record that is in use is not intact."""
        if self.damage is None:
            self.damage = damage
            self.store.report_corruption(damage)
            self.proposer.avoid_plain_reads()

    def _prepare_repair(self) -> None:
        """Begins anew once another replica leads. Until then this one may be needed."""
        group, now = self.group, self._now()
        if group.leader:
            if now >= self._hand_over_at and group.transferring is None:
                self._hand_over_at = now + HAND_OVER_EVERY_S
                self.hand_over()
        elif group.leader_id is not None and group.is_connected(group.leader_id):
            self._start_over()

    def _start_over(self) -> None:
        """Puts the files aside and goes on with an empty replica that the leader will fill."""
        try:
            self._close_files(worthless=True)
            self.group.start_over()
            self.membership.lost()
            self._use(self.store.quarantine())
        except Exception as error:  # noqa: BLE001 - the node must not go on with half a state
            self._fatal(error)
            return
        self.damage = None

    def _repaired(self) -> None:
        self.proposer.wake()

    def _close_files(self, *, worthless: bool = False) -> None:
        """Ends all use of the log's files. `worthless`: they need not be synced."""
        self.cleanup.stop()
        self.upkeep.stop()
        self.snapshots.stop()
        self.receiver.drop()
        self._close_engine(worthless=worthless)

    def _close_engine(self, *, worthless: bool = False) -> None:
        self.leading.abandon_run()
        self.proposer.applying.abort()  # no descriptor may be closed while it is written to
        with self.upkeep.files:
            if worthless:
                self.engine.fail()
            self.engine.close()

    def _use(self, engine: Engine) -> None:
        self.engine = engine
        self.upkeep.use(engine)
        self.proposer.use(self.machine.successor(engine))
        self.proposer.installed()
        self._tell_system()

    # -- snapshots

    def send_snapshots(self) -> None:
        """Starts and supervises the transfers that followers need."""
        wanted = self.snapshots.supervise()
        if not wanted:
            return
        if self._may_be_copied():
            self.snapshots.begin(wanted, self.engine)
        else:
            self.upkeep.verify_wanted = True

    def _may_be_copied(self) -> bool:
        """Whether the files were verified lately. Damaged ones are sent only if nobody else can lead."""
        if self.damage is not None:
            return not any(self._may_lead(name) for name in self.shard.replicas)
        return self.upkeep.verified_lately

    def _install(self, index: int, term: int) -> None:
        """Replaces the state by the files received."""
        try:
            self.store.check_incoming()
            self.cleanup.stop()
            self.upkeep.stop()
            self._close_engine()
            self._use(self.store.install(index, term))
            self.group.installed(index, term)
        except Damaged as damaged:
            self.store.report_corruption(damaged)
            self._start_over()
            return
        except Exception as error:  # noqa: BLE001 - the node must not go on with half a state
            self._fatal(error)
            return
        log.info("snapshot_installed", shard=self.shard.id, index=index)

    # -- upkeep

    def start_upkeep(self) -> None:
        """To be called about once a second."""
        self._leader_news.look(self.group, self._now())
        self.machine.db.idle.observe()
        self.cleanup.start()
        self.receiver.outrun(self.group.applied)
        self.upkeep.start()

    def place_leader(self, settled_s: float = 3.0, *, follow_clients: bool = True) -> None:
        """Hands leadership to where it belongs (`Placement`), once the replica there has caught up and this one has led
        for `settled_s`, but not while commands run here that take long. To be called about once a second."""
        group, placement, now = self.group, self.placement, self._now()
        if not group.leader or self.damage is not None or group.transferring is not None or self.leading.is_suspended:
            return
        if not follow_clients or self.proposer.refusal is not None:  # other nodes' clients may still write elsewhere
            placement.settle()
        elif placement.is_due(now):
            placement.look(self.proposer.take_command_counts(), now)
        home = placement.home
        if home == self.node or now - self._led_since < settled_s or placement.rests(now):
            return
        if self._may_lead(home) and group.lag()[home] < 1000:
            returns = home == self.shard.replicas[0]
            log.info("leadership_returned" if returns else "leadership_follows_clients", shard=self.shard.id, to=home)
            placement.tried(now)
            group.transfer(home)

    def step_aside(self) -> None:
        """Hands leadership over before a stop, and takes it no more. To be called again if it comes back."""
        if self.group.elections.stands:
            self.group.elections.stand_aside()
        self.hand_over()

    def hand_over(self, to: str | None = None) -> bool:
        """Hands leadership to node `to`, or else to the follower that has most of the log. Whether there is one.

        Commands that take long are left to it at once: who has sent them must hear that before it leads."""
        lag = {name: lag for name, lag in self.group.lag().items() if self._may_lead(name) and to in (None, name)}
        if lag:
            self.leading.abandon_run()
            self.group.transfer(min(lag, key=lag.__getitem__))
        return bool(lag)

    def _may_lead(self, name: str) -> bool:
        return name != self.node and self.group.may_lead(name)

    def close(self) -> None:
        self._close_files()
