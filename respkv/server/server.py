"""The server as its connections and commands see it: who is connected, what is counted, and where the shards are."""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from os import write
from typing import TYPE_CHECKING, Any, Final

import structlog

from respkv import errors
from respkv.cluster.peers import Peers
from respkv.cluster.topology import Shard, Topology
from respkv.config import Config
from respkv.config.live import Live
from respkv.keyspace.collections.encodings import LIMITS, Encodings
from respkv.raft.group import Clock
from respkv.raft.journal import Journal
from respkv.reply import RespError
from respkv.resp.limits import Limits
from respkv.server.auth.access import Access
from respkv.server.auth.renaming import PLAIN, renamed, without
from respkv.server.clients.connection import Connection
from respkv.server.clients.pipeline import Runner
from respkv.server.commands.client_lines import client_line
from respkv.server.dispatch.blocking import BlockedCall
from respkv.server.dispatch.scripts import Surroundings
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
from respkv.server.limits.fairness import Shares
from respkv.server.limits.pause import Pause
from respkv.server.metrics.readiness import Readiness
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.metrics.traffic import Traffic
from respkv.server.session.backlog import NodeBacklog
from respkv.shard.handle import Proposer
from respkv.shard.replica.replica import Replica
from respkv.storage import Snapshot

if TYPE_CHECKING:
    from respkv.commands.core.table import Spec
    from respkv.server.auth.users import SharedUsers
    from respkv.server.session.bursts import Burst
    from respkv.server.session.session import Session

log = structlog.get_logger()

DIRECT_BYTES: Final = 64 << 10  # what is longer may have to wait in part, and would be copied

# Reasons that concern every client for which a connection may not take the fast way (`Connection.dispatch_all`).
MONITORED: Final = 1 << 0
PAUSED: Final = 1 << 1
MISSES_WATCHED: Final = 1 << 2
RENAMED: Final = 1 << 3
MEASURED: Final = 1 << 4


class Server:
    """What is shared by all connections of a node. Built by the node, which sets the parts that it owns.

    Raises UsersError, ConfigError.
    """

    shared_users: SharedUsers

    def __init__(
        self,
        config: Live,
        topology: Topology,
        node: str,
        proposers: Sequence[Proposer],
        replicas: Sequence[Replica],
        journal: Journal,
        peers: Peers,
        *,
        wake: Callable[[], None],
        stop: Callable[[], None],
    ) -> None:
        self.config = config
        self.topology = topology
        self.node = node
        self.proposers = list(proposers)
        self.replicas = list(replicas)
        self.journal = journal
        self.peers = peers
        self.stop = stop
        self.acks = Acks(node, self.proposers, peers.send)
        self.startup_bytes = process_memory().used
        self.shard_of_slot = bytes(topology.slots)  # small enough to stay in the cache
        self.proposer_of_slot = tuple(self.proposers[shard] for shard in topology.slots)
        self.stats = Stats()
        self.timekeeper = Timekeeper(self.stats)
        self.evictor = Evictor(node, self.proposers, self.replicas, self._broadcast, self.timekeeper.latency.note)
        self.clients: dict[int, Connection] = {}
        self.blocked: dict[int, BlockedCall] = {}  # clients that wait for a key, by their session's id
        self.traffic = Traffic(self.clients, peers)
        self.access = Access(config, self.clients)
        self.access.line_of = client_line
        self.readiness = Readiness(config.config, topology.shards, self.proposers, peers.links, self.access)
        self.renamed = renamed(config.config.rename_command)
        if not config.config.enable_scripts:
            self.renamed |= without("scripting")
        self.limits = Limits()
        self.client_limits = ClientLimits(self.clients)
        self.endpoints = Endpoints(topology, node, self._broadcast)
        self.run_id = secrets.token_hex(20)
        self.dispatch_reasons = 0 if self.renamed.keys().isdisjoint(PLAIN) else RENAMED
        self.outbox = Outbox(wake)
        self.channels = Channels(self.outbox.push)
        self.access.subscriptions_of = self.channels.subscriptions_of
        self.peer_messages = PeerMessages(peers)
        self.messaging = Messaging(self.channels, self.peer_messages)
        self.tracking = Tracking(self.clients, self.outbox, topology.slots, len(topology.shards), self.run_id[:16])
        self.feed = Feed(node, self.proposers, self.peer_messages, self.tracking)
        self.notifier = Notifier(
            self.proposers, self.channels, self.peer_messages, self.feed, partial(self._dispatch_all, MISSES_WATCHED)
        )
        self.monitors = Monitors(self.outbox, partial(self._dispatch_all, MONITORED))
        self.pause = Pause(self.peer_messages, self._paused)
        self.started_at = time.time()
        self.snapshots: dict[int, Snapshot] = {}  # that clients read, by their ids
        self.cron_paused = False  # by DEBUG PAUSE-CRON
        self.scripts_may_debug = False  # by DEBUG SET-DISABLE-DENY-SCRIPTS
        self.sync_journal: Callable[[], None] = lambda: None  # asks for an fdatasync where writes do not wait for one
        self.wake = wake
        self.shares = Shares(wake)
        self.runner = Runner(self)
        self.fault: Callable[[Connection, Exception], None] = drop  # told of what escapes a client's commands
        self._finished: list[Connection] = []
        self.posted: list[tuple[Connection, bytes]] = []  # to be sent at the end of this turn
        self.output_bytes_max = 0
        self.pending_bytes_max = 0
        for proposer in self.proposers:
            proposer.hooks.on_slow = self.timekeeper.applied_slowly
            proposer.hooks.on_script_flush = partial(log_script_flush, proposer.shard)
            proposer.hooks.backlog = NodeBacklog(peers)
        for replica in self.replicas:
            replica.machine.settings.surroundings = Surroundings(self, replica.proposer.shard)
        config.watch(self._configure)

    def _configure(self, config: Config) -> None:
        self.limits.max_bulk_bytes = config.proto_max_bulk_bytes
        self.limits.query_buffer_bytes = config.client_query_buffer_bytes
        self.output_bytes_max = config.client_output_buffer.normal.hard_bytes
        self.outbox.limit = config.client_output_buffer.pubsub
        self.notifier.configure(config.notify_keyspace_events)
        self.tracking.keys_max = config.tracking_table_max_keys
        self.tracking.evict()
        self.pending_bytes_max = config.pending_bytes_max
        self.timekeeper.configure(config)
        encodings = Encodings(*map(self.config.number, LIMITS))
        for replica in self.replicas:
            replica.proposer.state.set_encodings(encodings)
            replica.machine.settings.slow_s = self.timekeeper.slow_s
            replica.machine.settings.busy_s = config.busy_reply_threshold_ms / 1000
            replica.engine.merge_dead_ratio = config.merge_dead_ratio
        for proposer in self.proposers:
            proposer.timeout_s = config.cluster_timeout_ms / 1000
        self._dispatch_all(MEASURED, self.timekeeper.exact)
        self.evictor.configure(config)
        self.endpoints.configure(config)
        self.client_limits.configure(config)

    def _broadcast(self, message: Any) -> None:
        for peer in list(self.peers.links):
            self.peers.send(peer, message)

    def replica(self, shard: int) -> Replica:
        """This node's of a shard. Raises RespError if it holds none."""
        for replica in self.replicas:
            if replica.shard.id == shard:
                return replica
        raise errors.generic(f"this node holds no replica of shard {shard}")

    @property
    def lookups(self) -> tuple[int, int]:
        """How many keys commands found, and did not find, that they looked for in order to read them."""
        machines = [replica.machine for replica in self.replicas]
        hits, misses = (
            sum(machine.lookups.hits for machine in machines),
            sum(machine.lookups.misses for machine in machines),
        )
        return self.stats.hits + hits, self.stats.misses + misses

    def reset_stats(self) -> None:
        """Counts from 0 again, as CONFIG RESETSTAT asks for."""
        self.stats.reset()
        self.traffic.reset()
        self.evictor.reset_stats()
        self.client_limits.evicted = 0
        for proposer in self.proposers:
            proposer.expired = proposer.expiry_cut = 0
        for replica in self.replicas:
            replica.machine.lookups.hits = replica.machine.lookups.misses = 0

    # -- connections

    def connect(self, cluster_view: bool) -> Connection:
        """Returns the protocol object for a client that a listener has accepted."""
        return Connection(self, cluster_view)

    def close_blocked(self) -> None:
        """Disconnects the clients that are in a blocking command, as Redis does at shutdown."""
        for blocked in list(self.blocked.values()):
            blocked.close()

    def busy_clients(self) -> list[int]:
        """Returns the IDs of the clients that are waiting for a reply."""
        return [number for number, connection in self.clients.items() if connection.waiting]

    @property
    def is_protected(self) -> bool:
        """Whether it serves clients of this machine alone: anybody else might use it, too."""
        return self.config.config.protected_mode and self.access.without_password

    def admit(self, connection: Connection) -> RespError | None:
        """Registers a new client; returns why not, if not: there are too many, or it is a stranger to a node that
        anybody might use (`protected-mode`)."""
        config = self.config.config
        refusal = None
        if len(self.clients) >= config.maxclients:
            refusal = errors.max_clients()
        elif self.is_protected and not connection.is_local:
            refusal = errors.protected_mode()
        if refusal is not None:
            self.stats.rejected += 1
            return refusal
        self.stats.connections += 1
        self.clients[connection.session.id] = connection
        return None

    def forget(self, connection: Connection) -> None:
        self.clients.pop(connection.session.id, None)
        self.detach(connection)
        self.outbox.forget(connection)
        if connection.session.id in self.snapshots:
            self.snapshots.pop(connection.session.id).close()
        self.pause.forget(connection)
        if connection.session.id in self.blocked:
            self.blocked[connection.session.id].leave()

    def detach(self, connection: Connection) -> None:
        """The client is gone, or begins anew: it listens to nothing any more."""
        session = connection.session
        if session.subscriptions is not None:
            self.channels.leave(connection)
        if session.tracker is not None:
            self.tracking.turn_off(connection)
        if session.monitors:
            self.monitors.remove(connection)

    def _dispatch_all(self, reason: int, on: bool) -> None:
        """For a reason that concerns every client, those to come included."""
        dispatch_reasons = self.dispatch_reasons | reason if on else self.dispatch_reasons & ~reason
        if dispatch_reasons != self.dispatch_reasons:
            self.dispatch_reasons = dispatch_reasons
            for connection in self.clients.values():
                connection.dispatch_all(reason, on)

    def _paused(self, active: bool) -> None:
        self._dispatch_all(PAUSED, active)
        if not active:
            self.remove_expired()

    def remove_expired(self) -> None:
        """Asks for the removal of what has expired, where this node leads; not during a pause."""
        if not self.pause.active:
            began_at = time.perf_counter()
            for proposer in self.proposers:
                proposer.remove_expired()
            self.stats.expire_s += time.perf_counter() - began_at

    # -- other nodes

    def link_down(self, peer: str) -> None:
        self.peer_messages.link_down(peer)
        self.feed.link_down(peer)
        self.notifier.link_down(peer)

    def tick(self) -> None:
        """To be called about ten times per second."""
        self.peer_messages.tick()
        self.feed.tick()
        self.pause.tick()
        if not self.cron_paused:
            self.evictor.look()
            self.tracking.evict()
            self.remove_expired()

    def finished(self, connection: Connection) -> None:
        """A burst of `connection` has all its replies: it is flushed at the end of this turn."""
        if not connection.flush_scheduled:
            connection.flush_scheduled = True
            self._finished.append(connection)
            self.wake()

    def post(self, connection: Connection, data: bytes) -> None:
        """`data` is sent at the end of this turn: so what many clients get leaves in a row, and one that waits for the
        next reply on another core is not put to sleep and woken again for each."""
        if not self.posted:
            self.wake()
        self.posted.append((connection, data))

    def posted_bytes(self) -> Counter[Connection]:
        """What leaves at the end of this turn."""
        found: Counter[Connection] = Counter()
        for connection, data in self.posted:
            found[connection] += len(data)
        return found

    def send_posted(self) -> None:
        posted, self.posted = self.posted, []
        self.stats.writes += len(posted)
        for connection, data in posted:
            transport, sent = connection.transport, 0
            if transport is None:
                continue
            # Past the transport, which takes longer, as long as that holds nothing back.
            if (
                len(data) <= DIRECT_BYTES
                and connection.direct_fd >= 0
                and not (transport.get_write_buffer_size() or transport.is_closing())
            ):
                try:
                    sent = write(connection.direct_fd, data)
                except OSError:  # the transport will meet it, too, and knows what to do
                    sent = 0
            if sent < len(data):
                connection.send(data[sent:])

    def send_answers(self) -> None:
        """Sends what is posted, and with it what clients are told by now, who come first: when a write is answered,
        those who have cached its key are to know."""
        self.tracking.end_turn()
        told = self.outbox.hand_out()
        if told:
            self.posted = _in_one_write_each(self.posted, told)
        self.send_posted()

    def begin_turn(self) -> None:
        """Goes on with what was put off, then runs what clients have sent."""
        self.shares.begin_turn(self.fault)
        self.runner.run_arrived()

    def end_turn(self) -> None:
        """Sends the replies that this turn has brought."""
        finished, self._finished = self._finished, []
        for connection in finished:
            connection.flush()
        self.send_answers()
        self.shares.end_turn()

    def owner(self, shard: Shard) -> str:
        """The node to which a client of the cluster view should go for this shard.

        That is its leader; while none can be reached from here, a node where the command can wait for the next one.
        """
        leader = self.reachable_leader(shard)
        if leader is not None:
            return leader
        if self.node in shard.replicas:
            return self.node
        return next((name for name in shard.replicas if name in self.peers.links), shard.replicas[0])

    def concerned(self, session: Session, spec: Spec) -> list[Proposer]:
        """By a command that names no key: all shards, in the cluster view those for which its clients should come here.

        If there are none, what is about scripts still concerns all: every node knows them.
        """
        if not session.cluster_view:
            return self.proposers
        shards = self.topology.shards_of(self.node)
        found = [self.proposers[shard.id] for shard in shards if self.owner(shard) == self.node]
        return found or (self.proposers if spec.group == "scripting" else [])

    def reachable_leader(self, shard: Shard) -> str | None:
        """The shard's leader, if it is this node or one that this node has a link to."""
        leader = self.proposers[shard.id].leader()
        if leader is None or not (leader[0] == self.node or leader[0] in self.peers.links):
            return None
        return leader[0]

    def crowded(self, burst: Burst) -> bool:
        """Whether a shard that the burst writes to has more waiting than it should."""
        limit = self.pending_bytes_max
        for proposer in burst.proposers:  # noqa: SIM110 - once per burst, and `any` costs three times as much
            if proposer.pending_bytes > limit:
                return True
        return False

    def close_idle(self) -> None:
        """Closes the clients that were silent for longer than `timeout` allows."""
        limit = self.config.config.timeout_s
        if limit:
            oldest = Clock.now() - limit
            for connection in list(self.clients.values()):
                session = connection.session
                # It listens, or was put off.
                may_be_silent = session.subscriptions is not None or session.monitors or connection.held
                if session.last_at < oldest and not (connection.waiting or may_be_silent):
                    connection.abort()

    def close_surplus(self) -> None:
        """Closes those of more than `maxclients` that were silent for longest."""
        staying = [connection for connection in self.clients.values() if not connection.closing]
        surplus = len(staying) - self.config.config.maxclients
        if surplus > 0:
            log.warning("clients_closed", count=surplus, reason="files need their descriptors")
            for connection in sorted(staying, key=lambda each: each.session.last_at)[:surplus]:
                connection.abort()

    def log_output_limit(self, connection: Connection) -> None:
        log.warning("client_output_limit", client=connection.session.id, address=connection.session.address)


def drop(connection: Connection, error: Exception) -> None:
    """What a fault of ours costs: the connection of the client whose command met it."""
    log.error("connection_failed", client=connection.session.id, address=connection.session.address, exc_info=error)
    connection.abort()


def _in_one_write_each(
    posted: list[tuple[Connection, bytes]], first: Iterable[Connection]
) -> list[tuple[Connection, bytes]]:
    """What is posted to each client in one piece, beginning with those of `first`."""
    parts: dict[Connection, list[bytes]] = {connection: [] for connection in first}
    for connection, data in posted:
        parts.setdefault(connection, []).append(data)
    return [(connection, b"".join(pieces)) for connection, pieces in parts.items() if pieces]
