"""Builds the client-facing components of a node, connects them, and drives them for the node's event loop."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import structlog

from respkv import errors
from respkv.cluster.peers import Peers
from respkv.cluster.topology import Topology
from respkv.config import Config
from respkv.config.live import Live
from respkv.keyspace.collections.encodings import LIMITS, Encodings
from respkv.raft.journal import Journal
from respkv.resp.limits import Limits
from respkv.server.auth.access import Access
from respkv.server.auth.renaming import PLAIN, renamed, without
from respkv.server.auth.users import SharedUsers
from respkv.server.clients import slow_path
from respkv.server.clients.backlog import NodeBacklog
from respkv.server.clients.connection import Connection
from respkv.server.clients.registry import ClientRegistry
from respkv.server.clients.reply_writer import ReplyWriter
from respkv.server.commands.client_lines import client_line
from respkv.server.dispatch.batched import BatchedRoute
from respkv.server.dispatch.general import GeneralRoute
from respkv.server.dispatch.hooks import Hooks
from respkv.server.dispatch.runner import CommandRunner
from respkv.server.dispatch.scripts import ScriptBridge
from respkv.server.events.changes import Feed
from respkv.server.events.channels import Channels
from respkv.server.events.flushes import log_script_flush
from respkv.server.events.monitor import Monitors
from respkv.server.events.notify import Notifier
from respkv.server.events.outbox import Outbox
from respkv.server.events.peer_messages import PeerMessages
from respkv.server.events.pubsub import Messaging
from respkv.server.events.tracking import Tracking
from respkv.server.host.acks import Acks
from respkv.server.host.endpoints import Endpoints
from respkv.server.host.memory import process_memory
from respkv.server.limits.client_limits import ClientLimits
from respkv.server.limits.eviction import Evictor
from respkv.server.limits.fairness import TimeSlices
from respkv.server.limits.pause import Pause
from respkv.server.metrics.readiness import Readiness
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.metrics.traffic import Traffic
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.replica.replica import Replica
from respkv.storage.engine import Snapshot

log = structlog.get_logger()


class Server:
    """Owns the components that all connections of a node share. No component imports this class.

    `wake` schedules a loop iteration and `stop` shuts the node down. Raises UsersError and ConfigError.

    Attributes:
        shared_users: set by the node after construction.
        sync_journal: set by the node; requests an fdatasync in the modes where writes do not wait for one.
        fault: handles an unexpected exception in a client's commands.
    """

    shared_users: SharedUsers

    def __init__(
        self,
        config: Live,
        topology: Topology,
        node: str,
        handles: Sequence[ShardHandle],
        replicas: Sequence[Replica],
        journal: Journal,
        peers: Peers,
        *,
        wake: Callable[[], None],
        stop: Callable[[], None],
    ) -> None:
        self.config = config
        self.node = node
        self.handles = list(handles)
        self.replicas = list(replicas)
        self.journal = journal
        self.peers = peers
        self.stop = stop
        self.sync_journal: Callable[[], None] = lambda: None
        self.fault: Callable[[Connection, Exception], None] = drop_connection
        self.run_id = secrets.token_hex(20)
        self.started_at = time.time()
        self.startup_bytes = process_memory().used
        self.snapshots: dict[int, Snapshot] = {}  # open backup snapshots, by client ID
        self.cron_paused = False  # set by DEBUG PAUSE-CRON
        self.scripts_may_debug = False  # set by DEBUG SET-DISABLE-DENY-SCRIPTS
        self.stats = Stats()
        self.timekeeper = Timekeeper(self.stats)
        self.endpoints = Endpoints(topology, node, self._broadcast)
        self.router = SlotRouter(topology, node, self.handles, peers.links, self.endpoints.moved)
        self.acks = Acks(node, self.handles, peers.send)
        self.evictor = Evictor(node, self.handles, self.replicas, self._broadcast, self.timekeeper.latency.note)
        self._build_clients(wake)
        self._build_events()
        self._build_dispatch(wake)
        for handle in self.handles:
            handle.hooks.on_slow = self.timekeeper.applied_slowly
            handle.hooks.on_script_flush = partial(log_script_flush, handle.shard)
            handle.hooks.backlog = NodeBacklog(peers)
        for replica in self.replicas:
            replica.machine.settings.script_server = ScriptBridge(self, replica.handle.shard)
        config.watch(self._configure)

    def _build_clients(self, wake: Callable[[], None]) -> None:
        self.limits = Limits()
        self.writer = ReplyWriter(self.stats, wake)
        self.outbox = Outbox(wake)
        self.clients = ClientRegistry(self.config, self.stats, self.writer, self.outbox.waiting_bytes)
        self.client_limits = ClientLimits(self.clients)
        self.traffic = Traffic(self.clients, self.peers)
        self.access = Access(self.config, self.clients)
        self.access.line_of = partial(client_line, self.clients, self.router)
        self.clients.on_remove += [self.outbox.forget, self._release]

    def _build_events(self) -> None:
        clients, handles = self.clients, self.handles
        self.channels = Channels(self.outbox.push)
        self.access.subscriptions_of = self.channels.subscriptions_of
        self.peer_messages = messages = PeerMessages(self.peers)
        self.messaging = Messaging(self.channels, messages)
        self.tracking = Tracking(clients, self.outbox, self.router.shard_of_slot, len(handles), self.run_id[:16])
        self.feed = Feed(self.node, handles, messages, self.tracking)
        self.notifier = Notifier(
            handles, self.channels, messages, self.feed, partial(clients.set_slow_path, slow_path.MISS_EVENTS)
        )
        self.monitors = Monitors(self.outbox, partial(clients.set_slow_path, slow_path.MONITORED))
        self.pause = Pause(messages, self._pause_changed)
        clients.on_unsubscribe.append(self._unsubscribe)
        clients.on_remove.append(self.pause.forget)

    def _build_dispatch(self, wake: Callable[[], None]) -> None:
        config = self.config.config
        self.renamed = renamed(config.rename_command)
        if not config.enable_scripts:
            self.renamed |= without("scripting")
        self.clients.set_slow_path(slow_path.RENAMED, on=not self.renamed.keys().isdisjoint(PLAIN))
        self.readiness = Readiness(config, self.router.topology.shards, self.handles, self.peers.links, self.access)
        self.hooks = Hooks(self.pause, self.tracking, self.monitors, self.replicas)
        self.shares = TimeSlices(wake)
        general = GeneralRoute(
            config=self.config,
            router=self.router,
            access=self.access,
            hooks=self.hooks,
            timekeeper=self.timekeeper,
            readiness=self.readiness,
            renamed=self.renamed,
            context=self,
        )
        batched = BatchedRoute(self.router, self.timekeeper, self.renamed)
        self.runner = CommandRunner(batched, general, self.writer, self.shares, self.timekeeper, self._on_fault)

    def _configure(self, config: Config) -> None:
        self.limits.max_bulk_bytes = config.proto_max_bulk_bytes
        self.limits.query_buffer_bytes = config.client_query_buffer_bytes
        self.writer.output_bytes_max = config.client_output_buffer.normal.hard_bytes
        self.outbox.limit = config.client_output_buffer.pubsub
        self.notifier.configure(config.notify_keyspace_events)
        self.tracking.keys_max = config.tracking_table_max_keys
        self.tracking.evict()
        self.runner.pending_bytes_max = config.pending_bytes_max
        self.timekeeper.configure(config)
        encodings = Encodings(*map(self.config.number, LIMITS))
        for replica in self.replicas:
            replica.handle.state.set_encodings(encodings)
            replica.machine.settings.slow_s = self.timekeeper.slow_s
            replica.machine.settings.busy_s = config.busy_reply_threshold_ms / 1000
            replica.engine.merge_dead_ratio = config.merge_dead_ratio
        for handle in self.handles:
            handle.timeout_s = config.cluster_timeout_ms / 1000
        self.clients.set_slow_path(slow_path.TIMED, self.timekeeper.exact)
        self.evictor.configure(config)
        self.endpoints.configure(config)
        self.client_limits.configure(config)

    # -- for command handlers

    def replica(self, shard: int) -> Replica:
        """Returns this node's replica of a shard. Raises RespError if the node has none."""
        for replica in self.replicas:
            if replica.shard.id == shard:
                return replica
        raise errors.generic(f"this node holds no replica of shard {shard}")

    @property
    def lookups(self) -> tuple[int, int]:
        """The numbers of keyspace hits and misses."""
        counts = [replica.machine.lookups for replica in self.replicas]
        hits, misses = sum(each.hits for each in counts), sum(each.misses for each in counts)
        return self.stats.hits + hits, self.stats.misses + misses

    def reset_stats(self) -> None:
        """Resets the counters, as CONFIG RESETSTAT does."""
        self.stats.reset()
        self.traffic.reset()
        self.evictor.reset_stats()
        self.client_limits.evicted = 0
        for handle in self.handles:
            handle.expired = handle.expiry_limit_hits = 0
        for replica in self.replicas:
            replica.machine.lookups.hits = replica.machine.lookups.misses = 0

    # -- connections

    def connect(self, cluster_view: bool) -> Connection:
        """Returns the protocol object for a client that a listener has accepted."""
        return Connection(
            executor=self.runner,
            writer=self.writer,
            registry=self.clients,
            access=self.access,
            limits=self.limits,
            cluster_view=cluster_view,
        )

    def busy_clients(self) -> list[int]:
        """Returns the IDs of the clients that are waiting for a reply."""
        return [connection.session.id for connection in self.clients.values() if connection.reply_queue]

    def close_blocked(self) -> None:
        """Disconnects the clients that are in a blocking command, as Redis does at shutdown."""
        self.clients.close_blocked()

    def close_idle(self) -> None:
        """Disconnects the clients that have been idle for longer than `timeout`."""
        self.clients.close_idle()

    def close_surplus(self) -> None:
        """Disconnects the longest-idle clients that exceed `maxclients`."""
        self.clients.close_surplus()

    def _unsubscribe(self, connection: Connection) -> None:
        session = connection.session
        if session.subscriptions is not None:
            self.channels.leave(connection)
        if session.tracker is not None:
            self.tracking.turn_off(connection)
        if session.monitors:
            self.monitors.remove(connection)

    def _release(self, connection: Connection) -> None:
        self.traffic.gone(connection.socket)
        if connection.session.id in self.snapshots:
            self.snapshots.pop(connection.session.id).close()

    def _on_fault(self, connection: Connection, error: Exception) -> None:
        self.fault(connection, error)

    # -- peers

    def link_down(self, peer: str) -> None:
        """Handles the loss of the link to a peer."""
        self.peer_messages.link_down(peer)
        self.feed.link_down(peer)
        self.notifier.link_down(peer)

    def _broadcast(self, message: Any) -> None:
        for peer in list(self.peers.links):
            self.peers.send(peer, message)

    # -- periodic work

    def tick(self) -> None:
        """Does the periodic work. The node calls this about ten times per second."""
        self.peer_messages.tick()
        self.feed.tick()
        self.pause.tick()
        if not self.cron_paused:
            self.evictor.poll()
            self.tracking.evict()
            self.remove_expired()

    def remove_expired(self) -> None:
        """Proposes the removal of expired keys in the shards that this node leads, except during CLIENT PAUSE."""
        if not self.pause.active:
            began_at = time.perf_counter()
            for handle in self.handles:
                handle.remove_expired()
            self.stats.expire_s += time.perf_counter() - began_at

    def _pause_changed(self, active: bool) -> None:
        self.clients.set_slow_path(slow_path.PAUSED, active)
        if not active:
            self.remove_expired()

    # -- one loop iteration

    def begin_iteration(self) -> None:
        """Resumes the clients that have yielded, then executes the commands that have arrived."""
        self.shares.begin_iteration(self.fault)
        self.runner.run_arrived()

    def send_queued(self) -> None:
        """Writes the replies that are ready, without the pending push messages."""
        self.writer.send_queued()

    def send_answers(self) -> None:
        """Writes the pending push messages and the replies that are ready.

        The recipients of messages go first, so that cache invalidations are sent before the write is acknowledged.
        """
        self.tracking.end_iteration()
        notified = self.outbox.move_to_connections()
        if notified:
            self.writer.prioritize(notified)
        self.writer.send_queued()

    def end_iteration(self) -> None:
        """Writes all replies that this loop iteration has completed."""
        self.writer.flush_scheduled()
        self.send_answers()
        self.shares.end_iteration()


def drop_connection(connection: Connection, error: Exception) -> None:
    """Logs an unexpected exception and disconnects the client whose command raised it."""
    log.error("connection_failed", client=connection.session.id, address=connection.session.address, exc_info=error)
    connection.abort()
