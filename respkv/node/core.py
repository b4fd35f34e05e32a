"""The core of a node: its replicas, its server, and the routing of peer messages, link events and ticks to them.

The core opens no socket, starts no thread and sets no timer. It receives its clock, disk and network in an
`Environment`, and its caller drives it with `tick` and `maintain`. `respkv.node.node` runs it in a real process, and
the deterministic simulation in `tests/sim` runs the same code.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.cluster.handlers import HandlerRegistry
from respkv.cluster.peers import Peers
from respkv.cluster.timeofday import TimeOfDay
from respkv.cluster.topology import Shard, Topology
from respkv.config import Config
from respkv.config.example import may_found
from respkv.config.live import Live
from respkv.fileio.disk import Disk, make_directory
from respkv.net.schema import BadMessage
from respkv.node import manifest
from respkv.node.journal_sync import JournalSync, SyncDone, Syncer
from respkv.node.scheduler import Scheduler
from respkv.node.vetting import Vetting
from respkv.raft import validation as raft_messages
from respkv.raft.clock import Clock
from respkv.raft.follower import LogDivergence
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.messages import INTRODUCE
from respkv.server.auth import users
from respkv.server.events import peer_messages
from respkv.server.host import acks, endpoints
from respkv.server.limits import eviction
from respkv.server.limits.disk_space import DiskSpaceMonitor
from respkv.server.server import Server
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.pace import BatchPacer
from respkv.shard.protocol import messages as shard_messages
from respkv.shard.replica import shard_count
from respkv.shard.replica.repair import open_journal
from respkv.shard.replica.replica import Replica
from respkv.system.threads import Worker

TICK_S: Final = 0.025
SLOW_TICK_EVERY: Final = 4  # Raft runs on every tick, everything else on every fourth
MAINTENANCE_S: Final = 0.5


@dataclass(frozen=True, kw_only=True)
class Environment:
    """The services that a `NodeCore` receives from the process or the simulation that runs it.

    Attributes:
        now: returns the event loop's time in seconds.
        call_soon: schedules a callback for the next loop iteration.
        disk: performs all writes to files.
        worker: runs blocking jobs off the event loop.
        make_syncer: creates the executor of the journal's fdatasync calls.
        make_peers: creates the links to the other nodes. They must report to the core's `deliver`, `link_up`,
            `link_down`, `other_topology` and `time_of_day`, and call `scheduler.schedule` when they have output.
        make_replica: creates a replica; takes the arguments of `Replica`.
        fatal: stops the node immediately.
        stop: requests a graceful shutdown.
        restart: requests a graceful shutdown and a new start, after the node has learned the cluster's shard count.
    """

    now: Callable[[], float]
    call_soon: Callable[[Callable[[], None]], object]
    disk: Disk
    worker: Worker
    make_syncer: Callable[[SyncDone], Syncer]
    make_peers: Callable[[NodeCore], Peers]
    make_replica: Callable[..., Replica] = Replica
    fatal: Callable[[BaseException], None]
    stop: Callable[[], None]
    restart: Callable[[], None]


@dataclass(frozen=True)
class DataDirectory:
    """A data directory that has been checked against the configuration and locked by opening its journal."""

    manifest: manifest.Manifest
    journal: Journal
    identity: Identity

    @classmethod
    def open(cls, config: Config, topology: Topology, disk: Disk) -> DataDirectory:
        """Opens `config.dir`, creating it if necessary. Raises StartError, OSError and the errors of `Journal.open`."""
        found = manifest.inspect(config.dir, topology, config.node)
        make_directory(config.dir, disk)
        journal = open_journal(config, topology.shards_of(config.node), disk)
        try:
            return cls(found, journal, Identity(config.dir / "journal", disk))
        except BaseException:
            journal.close()
            raise


class NodeCore:
    """Assembles the components of one node and routes events to them.

    Creating it opens the storage of every replica, which can take long. It raises StartError, StorageError, UsersError,
    ConfigError or OSError if the node cannot start.

    Attributes:
        replicas: this node's replicas by shard number.
        handles: one for every shard of the cluster, in order, whether or not it has a replica here.
    """

    def __init__(self, live: Live, topology: Topology, directory: DataDirectory, environment: Environment) -> None:
        self.live = live
        self.config = config = live.config
        self.topology = topology
        self.journal = directory.journal
        self.journal.on_failure = environment.fatal
        self.pace = BatchPacer(Clock.now)
        self.scheduler = Scheduler(environment.call_soon, self.pace, environment.fatal)
        self.time_of_day = TimeOfDay()
        self._environment = environment
        self._shard_count = shard_count.ShardCountGuess(config, topology, environment.disk)
        self._is_restarting = False
        self._ticks = 0
        self.peers = environment.make_peers(self)
        self.replicas = {
            shard.id: self._make_replica(shard, directory.identity) for shard in topology.shards_of(config.node)
        }
        environment.disk.sync_dir(config.dir)  # makes the journal's and the replicas' directory entries durable
        self.handles = [self._handle(shard) for shard in topology.shards]
        self._headroom = DiskSpaceMonitor(
            live, environment.disk, [replica.handle for replica in self.replicas.values()]
        )
        groups = {shard: replica.group for shard, replica in self.replicas.items()}
        self.journal_sync = JournalSync(live, self.journal, groups, environment.make_syncer)
        self.vetting = Vetting(
            config.dir,
            directory.manifest,
            topology,
            config.node,
            identity=directory.identity,
            groups=groups,
            links=self.peers,
            disk=environment.disk,
            may_found=may_found(config),
        )
        self.peers.gate = _FatalGate(self.vetting, environment.fatal)
        self.server = self._make_server()
        self._handlers = self._register_handlers()
        self.scheduler.attach(self.server, self.peers, self.journal, self.journal_sync.syncer.end_iteration)
        self.server.shared_users.start()

    # -- assembly

    def _make_replica(self, shard: Shard, identity: Identity) -> Replica:
        environment = self._environment
        return environment.make_replica(
            shard,
            self.config.node,
            self.config,
            self.journal,
            send=self.peers.send,
            wake=self.scheduler.wake,
            worker=environment.worker,
            fatal=environment.fatal,
            disk=environment.disk,
            now=environment.now,
            identity=identity,
            pace=self.pace,
            unix_ms=self.time_of_day.now_ms,
        )

    def _handle(self, shard: Shard) -> ShardHandle:
        replica = self.replicas.get(shard.id)
        if replica is not None:
            return replica.handle
        wake, now = self.scheduler.schedule, self._environment.now
        handle = ShardHandle(shard, self.config.node, None, None, send=self.peers.send, wake=wake, now=now)
        self.scheduler.remote.append(handle)
        return handle

    def _make_server(self) -> Server:
        environment = self._environment
        server = Server(
            self.live,
            self.topology,
            self.config.node,
            self.handles,
            list(self.replicas.values()),
            self.journal,
            self.peers,
            wake=self.scheduler.schedule,
            stop=environment.stop,
        )
        server.sync_journal = self.journal_sync.request
        server.shared_users = users.SharedUsers(
            server.access,
            self.handles[users.SHARD],
            self.replicas.get(users.SHARD),
            self.peers,
            self.config.dir / "users",
            environment.worker,
            environment.disk,
        )
        return server

    def _register_handlers(self) -> HandlerRegistry:
        server, handlers = self.server, HandlerRegistry(len(self.handles))
        handlers.register(raft_messages.SHAPES, self._to_replica)
        handlers.register(shard_messages.SHAPES, self._to_shard_handle)
        handlers.register(acks.SHAPES, server.acks.receive)
        handlers.register(users.SHAPES, server.shared_users.receive)
        handlers.register(peer_messages.SHAPES, server.peer_messages.receive)
        handlers.register(eviction.SHAPES, server.evictor.receive)
        handlers.register(endpoints.SHAPES, server.endpoints.receive)
        return handlers

    # -- peer messages

    def deliver(self, peer: str, message: list[Any]) -> None:
        """Handles a message from `peer`. Raises BadMessage, after which the link must be closed.

        Any other error is fatal: it is either a contradiction in the log or a bug in the middle of a state change.
        """
        try:
            self._handlers.dispatch(peer, message)
        except BadMessage:
            raise
        except Exception as error:  # noqa: BLE001
            self._environment.fatal(error)

    def _to_replica(self, peer: str, message: Any) -> None:
        kind, shard = message[0], message[1]
        replica = self.replicas.get(shard)
        if replica is None or self._shard_count.is_open or self.vetting.is_suspended:
            return
        if kind == INTRODUCE and not self.vetting.introduced(peer, message):
            return
        try:
            replica.receive(peer, message)
        except LogDivergence:
            self.vetting.diverged(peer, shard)

    def _to_shard_handle(self, peer: str, message: Any) -> None:
        self.handles[message[1]].receive(peer, message)

    # -- link events

    def link_up(self, peer: str) -> None:
        """Tells all components that the link to `peer` has passed vetting and carries traffic."""
        self._or_fatal(self._link_up, peer)

    def link_down(self, peer: str) -> None:
        """Tells all components that the link to `peer` has been lost or blocked."""
        self._or_fatal(self._link_down, peer)

    def other_topology(self, fingerprint: str) -> None:
        """Handles a peer whose topology differs. If this node only guessed the shard count, it restarts with theirs."""
        self._or_fatal(self._correct_shard_count, fingerprint)

    def _or_fatal(self, action: Callable[[str], None], argument: str) -> None:
        """Stops the node if `action` fails, because the components that missed the event would wait forever."""
        try:
            action(argument)
        except Exception as error:  # noqa: BLE001
            self._environment.fatal(error)

    def _link_up(self, peer: str) -> None:
        self._shard_count.confirm(peer)
        self.peers.send(peer, self.server.endpoints.message())
        for replica in self.replicas.values():
            replica.link_up(peer)
        self.server.notifier.link_up(peer)
        self.server.shared_users.link_up(peer)

    def _link_down(self, peer: str) -> None:
        self.server.link_down(peer)
        for replica in self.replicas.values():
            replica.link_down(peer)
        for handle in self.scheduler.remote:
            handle.link_lost(peer)
        self.server.shared_users.link_down(peer)

    def _correct_shard_count(self, fingerprint: str) -> None:
        if not self._is_restarting and self._shard_count.correct(fingerprint):
            self._is_restarting = True
            self._environment.restart()

    # -- time

    def tick(self) -> None:
        """Drives elections, heartbeats and timeouts. Call it every `TICK_S`; any exception is fatal."""
        if not (self._shard_count.is_open or self.vetting.is_suspended):
            for replica in self.replicas.values():
                replica.tick()
        if self._ticks % SLOW_TICK_EVERY == 0:
            self._headroom.poll()
            self.server.tick()
            self.server.shared_users.tick()
            self.server.readiness.tick()
            for handle in self.handles:
                handle.tick()
        self._ticks += 1

    def maintain(self) -> None:
        """Starts the periodic maintenance of clients, files and leaders. Call it every `MAINTENANCE_S`; any exception
        is fatal."""
        self.server.close_idle()
        self.server.outbox.tick()
        self.server.stats.sample()
        self.server.client_limits.poll()
        self.vetting.review()
        self.journal.release()
        for replica in self.replicas.values():
            replica.start_maintenance()
            replica.send_snapshots()
            replica.place_leader(follow_clients=self.live.config.follow_clients)

    # -- shutdown

    def close(self) -> None:
        """Syncs and closes the journal and the replicas. The links and client connections must be closed already."""
        self.journal_sync.syncer.stop()
        self.scheduler.is_closed = True
        self.journal.close()
        for replica in self.replicas.values():
            replica.close()


class _FatalGate:
    """Passes link events to `Vetting`, and stops the node on any error other than a malformed message."""

    def __init__(self, vetting: Vetting, fatal: Callable[[BaseException], None]) -> None:
        self.link_up = vetting.link_up
        self.link_down = vetting.link_down
        self._vetting = vetting
        self._fatal = fatal

    def heard(self, name: str, claim: Any) -> None:
        try:
            self._vetting.heard(name, claim)
        except BadMessage:
            raise
        except Exception as error:  # noqa: BLE001
            self._fatal(error)
