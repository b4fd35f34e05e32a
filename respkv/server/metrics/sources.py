"""The interface through which INFO and the Prometheus endpoint read a node's state."""

from __future__ import annotations

from typing import Protocol

from respkv.cluster.peers import Peers
from respkv.config.live import Live
from respkv.raft.journal import Journal
from respkv.server.auth.access import Access
from respkv.server.clients.registry import ClientRegistry
from respkv.server.events.channels import Channels
from respkv.server.events.tracking import Tracking
from respkv.server.host.acks import Acks
from respkv.server.limits.client_limits import ClientLimits
from respkv.server.limits.eviction import Evictor
from respkv.server.limits.pause import Pause
from respkv.server.metrics.readiness import Readiness
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.traffic import Traffic
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.replica.replica import Replica


class MetricSources(Protocol):
    """The components and values that a node reports on."""

    access: Access
    acks: Acks
    channels: Channels
    client_limits: ClientLimits
    clients: ClientRegistry
    config: Live
    evictor: Evictor
    journal: Journal
    pause: Pause
    peers: Peers
    handles: list[ShardHandle]
    readiness: Readiness
    replicas: list[Replica]
    router: SlotRouter
    stats: Stats
    tracking: Tracking
    traffic: Traffic
    node: str
    run_id: str
    started_at: float
    startup_bytes: int

    @property
    def lookups(self) -> tuple[int, int]:
        """The numbers of keyspace hits and misses."""
