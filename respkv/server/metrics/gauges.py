"""The Prometheus metrics of a node: their names, help texts and sources. Values are read only at scrape time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from respkv.acl.user import DEFAULT, User
from respkv.cluster.comparison import ComparisonReport
from respkv.constants.version import __version__
from respkv.reporting.histogram import Histogram
from respkv.search import libraries
from respkv.server.metrics.backup import BACKUP_GAUGES
from respkv.server.metrics.certificates import CERTIFICATE_GAUGES
from respkv.server.metrics.cold_reads import register_cold_read_metrics
from respkv.server.metrics.counters import CROSS_SHARD_COUNTERS, MIGRATION_COUNTERS
from respkv.server.metrics.membership import MEMBERSHIP_GAUGES
from respkv.server.metrics.prometheus import Metrics
from respkv.server.metrics.resources import register_resource_metrics
from respkv.server.metrics.shortages import register_shortage_gauges, rejecting_resources
from respkv.server.metrics.sources import MetricSources
from respkv.shard.replica.replica import Replica
from respkv.text.printable import printable


def node_metrics(sources: MetricSources, fsync_seconds: Histogram, *, lists_users: bool = False) -> Metrics:
    """Returns this node's Prometheus metrics, which read their values from `sources` at each scrape.

    `sources` holds the node's components. `fsync_seconds` has the durations of the syncs of the journal. Without
    `lists_users`, they name no user but `default`.
    """
    metrics, stats = Metrics(), sources.stats
    metrics.register("build_info", "1, with the node's release.", lambda: {(__version__,): 1}, labels=("version",))
    metrics.register("commands_total", "Commands received from clients.", lambda: stats.commands, kind="counter")
    metrics.register(
        "user_commands_total",
        "Commands of the clients of each ACL user.",
        lambda: _commands_by_user(sources.access.users.values() if lists_users else [sources.access.users[DEFAULT]]),
        kind="counter",
        labels=("user",),
    )
    metrics.register("errors_total", "Error replies to clients.", lambda: stats.errors, kind="counter")
    metrics.register(
        "keyspace_hits_total", "Key lookups that found the key.", lambda: sources.lookups[0], kind="counter"
    )
    metrics.register("keyspace_misses_total", "Key lookups that missed.", lambda: sources.lookups[1], kind="counter")
    metrics.register("connections_total", "Connections accepted.", lambda: stats.connections, kind="counter")
    metrics.register("connected_clients", "Open client connections.", lambda: len(sources.clients))
    metrics.register(
        "pubsub_gap_disconnections_total",
        "Subscribers that were disconnected because they may have missed a message.",
        lambda: sources.channels.disconnected,
        kind="counter",
    )
    metrics.register("peers_connected", "Connected peers.", lambda: len(sources.peers.links))
    metrics.register("journal_bytes", "Size of the journal's files.", lambda: sources.journal.file_bytes)
    register_resource_metrics(metrics, sources)
    register_shortage_gauges(metrics, sources)
    register_cold_read_metrics(metrics, sources.fetch_pool)
    sources.request_latency.register(metrics)
    sources.overload.register(metrics)
    CROSS_SHARD_COUNTERS.register(metrics, sources.cross_shard)
    MIGRATION_COUNTERS.register(metrics, sources.migration)
    for name, about, read in _SHARD:
        metrics.register(name, about, _by_shard(sources, read), labels=("shard",))
    metrics.register(
        "follower_round_trip_seconds",
        "On a leader, the moving average of the time until a follower acknowledges a message.",
        lambda: {
            (str(replica.shard.id), follower): seconds
            for replica in list(sources.replicas)
            for follower, seconds in replica.group.replicator.round_trips_s().items()
        },
        labels=("shard", "follower"),
    )
    metrics.register_gauges(sources.changes.status, MEMBERSHIP_GAUGES)
    metrics.register_gauges(sources.archivers.status, BACKUP_GAUGES)
    metrics.register_gauges(lambda: sources.process.certificates, CERTIFICATE_GAUGES)
    metrics.register(
        "tls_reload_failed",
        "1 while the node rejects its changed TLS files.",
        lambda: int(sources.process.has_tls_reload_failed()),
    )
    metrics.register(
        "replica_mismatch",
        "1 if the replicas of the shard are known to differ.",
        _by_report(sources, lambda report: int(report.mismatch is not None)),
        labels=("shard",),
    )
    metrics.register(
        "replica_compared_timestamp_seconds",
        "Unix time of the last completed comparison of all replicas of the shard; 0 if none is known.",
        _by_report(sources, lambda report: report.compared_ms // 1000),
        labels=("shard",),
    )
    metrics.register_histogram("fsync_seconds", "Duration of each fdatasync of the journal.", fsync_seconds)
    return metrics


_SHARD: tuple[tuple[str, str, Callable[[Replica], float]], ...] = (
    ("shard_is_leader", "1 if this replica leads its shard.", lambda replica: int(replica.group.leader)),
    (
        "shard_is_learner",
        "1 if this replica does not vote: it is being repaired, or has not yet contacted the other nodes.",
        lambda replica: int(replica.group.is_learner),
    ),
    (
        "shard_is_halted",
        "1 if this replica stores no writes, because its disk is full.",
        lambda replica: int(replica.group.is_halted),
    ),
    (
        "shard_repairs",
        "Repairs of corruption that this replica has begun since the node started.",
        lambda replica: replica.repairs,
    ),
    (
        "shard_is_corrupt",
        "1 if this replica has unreadable keys, or files that must be replaced.",
        lambda replica: int(replica.repair.is_needed),
    ),
    (
        "shard_rejects_writes",
        "1 if this node rejects writes to the shard for lack of disk space, memory or file descriptors.",
        lambda replica: int(bool(rejecting_resources(replica))),
    ),
    (
        "shard_log_spool_bytes",
        "Trimmed log entries that this replica keeps on disk for members that lack them.",
        lambda replica: replica.spool.bytes,
    ),
    ("shard_term", "Raft term.", lambda replica: replica.group.term),
    ("shard_commit_index", "Highest log index known to be committed.", lambda replica: replica.group.commit),
    ("shard_applied_index", "Highest log index applied on this node.", lambda replica: replica.group.applied),
    (
        "shard_lag_entries",
        "On a leader, the replication lag of the slowest follower, in entries.",
        lambda replica: max(replica.group.lag().values(), default=0),
    ),
    ("shard_bytes", "Size of the data files.", lambda replica: replica.engine.file_bytes),
    ("shard_pending_bytes", "Bytes of client writes in flight.", lambda replica: replica.handle.pending_bytes),
    (
        "shard_prepared",
        "1 if this replica has prepared a cross-shard transaction and awaits its outcome.",
        lambda replica: int(replica.machine.locks.has_intent),
    ),
    (
        "shard_prepared_seconds",
        "Time for which this replica has awaited the outcome of a cross-shard transaction; 0 if it awaits none.",
        lambda replica: replica.machine.locks.held_s,
    ),
    # No label names an index, because scrapes are not authenticated.
    ("search_indexes", "Search indexes of this replica.", lambda replica: len(replica.machine.indexes.indexers)),
    (
        "search_memory_bytes",
        "Estimated memory of this replica's search indexes.",
        lambda replica: replica.machine.indexes.memory_bytes,
    ),
    (
        "search_documents",
        "Documents in this replica's search indexes, counted once per index.",
        lambda replica: sum(len(indexer.index) for indexer in replica.machine.indexes.started),
    ),
    (
        "search_pending_keys",
        "Written keys that this replica has yet to index, counted once per index.",
        lambda replica: sum(len(indexer.pending) for indexer in replica.machine.indexes.started),
    ),
    (
        "search_is_building",
        "1 if this replica is building a search index, whose queries have to wait.",
        lambda replica: int(replica.machine.indexes.is_building),
    ),
    (
        "search_library_failed",
        "1 if a library that this replica's search indexes need cannot be loaded.",
        lambda replica: int(bool(libraries.failure(replica.machine.indexes.indexers))),
    ),
    (
        "search_has_upkeep",
        "1 if a search index of this replica has background work that makes queries faster, such as an HNSW graph.",
        lambda replica: int(any(indexer.index.has_upkeep for indexer in replica.machine.indexes.started)),
    ),
)


def _commands_by_user(users: Iterable[User]) -> Counter[tuple[str, ...]]:
    counts: Counter[tuple[str, ...]] = Counter()
    for user in users:
        counts[(printable(user.name),)] += user.commands  # two names may be escaped alike
    return counts


def _by_shard(sources: MetricSources, read: Callable[[Replica], float]) -> Callable[[], dict[tuple[str, ...], float]]:
    return lambda: {(str(replica.shard.id),): read(replica) for replica in list(sources.replicas)}


def _by_report(
    sources: MetricSources, read: Callable[[ComparisonReport], int]
) -> Callable[[], dict[tuple[str, ...], int]]:
    return lambda: {(str(shard),): read(report) for shard, report in sources.verifier.reports.items()}
