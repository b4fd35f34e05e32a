"""The components that INFO and the Prometheus endpoint report on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from respkv.config.live import Live
from respkv.control.membership.changes import MembershipChanges
from respkv.control.migration.stats import MigrationStats
from respkv.control.verification.verifier import Verifier
from respkv.fileio.disk import Disk
from respkv.peers.peers import Peers
from respkv.raft.journal import Journal
from respkv.server.auth.access import Access
from respkv.server.backup.archivers import Archivers
from respkv.server.clients.cursors import Cursors
from respkv.server.clients.registry import ClientRegistry
from respkv.server.erasure.erasures import Erasures
from respkv.server.events.channels import Channels
from respkv.server.events.tracking import Tracking
from respkv.server.identity.reported_version import ReportedVersion
from respkv.server.limits.eviction import Evictor
from respkv.server.limits.pause import Pause
from respkv.server.limits.standby import StandbyGuard
from respkv.server.metrics.overload import OverloadMonitor
from respkv.server.metrics.readiness import Readiness
from respkv.server.metrics.request_latency import RequestLatency
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.traffic import Traffic
from respkv.server.process import ProcessInfo
from respkv.server.replicas.acks import Acks
from respkv.server.replicas.local import LocalReplicas
from respkv.server.routing import SlotRouter
from respkv.shard.cross_shard.stats import CrossShardStats
from respkv.shard.handle import ShardHandle
from respkv.system.clock import Clock
from respkv.system.fetch_pool import FetchPool


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricSources:
    """The components of a node that hold the counters and gauges of INFO and of the Prometheus metrics."""

    access: Access
    acks: Acks
    archivers: Archivers
    changes: MembershipChanges
    channels: Channels
    clients: ClientRegistry
    clock: Clock
    config: Live
    cross_shard: CrossShardStats
    cursors: Cursors
    disk: Disk
    erasures: Erasures
    evictor: Evictor
    fetch_pool: FetchPool
    journal: Journal
    migration: MigrationStats
    overload: OverloadMonitor
    pause: Pause
    peers: Peers
    handles: Sequence[ShardHandle]
    readiness: Readiness
    replicas: LocalReplicas
    reported_version: ReportedVersion
    request_latency: RequestLatency
    router: SlotRouter
    sentinel_master: Callable[[], str]
    standby: StandbyGuard
    stats: Stats
    tracking: Tracking
    traffic: Traffic
    verifier: Verifier
    node: str
    process: ProcessInfo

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
        for user in self.access.users.values():
            user.commands = 0
        self.cross_shard.reset()
        self.migration.reset()
        self.evictor.reset_stats()
        self.overload.reset_stats()
        for histogram in self.request_latency.histograms.values():
            histogram.reset()
        self.fetch_pool.latency.reset()
        self.fetch_pool.blocking_reads = 0
        self.clients.reply_memory.evicted = self.channels.disconnected = 0
        for handle in self.handles:
            handle.expiry.removed = handle.expiry.limit_hits = 0
        for replica in self.replicas:
            replica.machine.lookups.hits = replica.machine.lookups.misses = 0
