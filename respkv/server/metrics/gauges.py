"""The Prometheus metrics of a node: their names, help texts and sources. Values are read only at scrape time."""

from __future__ import annotations

from collections.abc import Callable

from respkv.server.metrics.histogram import Histogram
from respkv.server.metrics.prometheus import Metrics
from respkv.server.metrics.sources import MetricSources
from respkv.shard.replica.replica import Replica


def node_metrics(server: MetricSources, fsync_seconds: Histogram) -> Metrics:
    """Returns the metrics of the node that `server` describes."""
    metrics, stats = Metrics(), server.stats
    metrics.register("commands_total", "Commands received from clients.", lambda: stats.commands, kind="counter")
    metrics.register("errors_total", "Error replies to clients.", lambda: stats.errors, kind="counter")
    metrics.register(
        "keyspace_hits_total", "Key lookups that found the key.", lambda: server.lookups[0], kind="counter"
    )
    metrics.register("keyspace_misses_total", "Key lookups that missed.", lambda: server.lookups[1], kind="counter")
    metrics.register("connections_total", "Connections accepted.", lambda: stats.connections, kind="counter")
    metrics.register("connected_clients", "Open client connections.", lambda: len(server.clients))
    metrics.register("peers_connected", "Connected peers.", lambda: len(server.peers.links))
    metrics.register("journal_bytes", "Size of the journal's files.", lambda: server.journal.file_bytes)
    for name, about, read in _SHARD:
        metrics.register(name, about, _by_shard(server, read), labels=("shard",))
    metrics.register_histogram("fsync_seconds", "Duration of each fdatasync of the journal.", fsync_seconds)
    return metrics


_SHARD: tuple[tuple[str, str, Callable[[Replica], int]], ...] = (
    ("shard_is_leader", "1 if this replica leads its shard.", lambda replica: int(replica.group.leader)),
    (
        "shard_is_learner",
        "1 if this replica does not vote: it is being repaired, or has not yet contacted the other nodes.",
        lambda replica: int(not replica.group.votes),
    ),
    (
        "shard_repairs",
        "Times this replica was rebuilt because of corruption since the node started.",
        lambda replica: replica.repairs,
    ),
    ("shard_term", "Raft term.", lambda replica: replica.group.term),
    ("shard_commit_index", "Highest log index known to be committed.", lambda replica: replica.group.commit),
    ("shard_applied_index", "Highest log index applied on this node.", lambda replica: replica.group.applied),
    (
        "shard_lag_entries",
        "On a leader, the replication lag of the slowest follower, in entries.",
        lambda replica: max(replica.group.lag().values(), default=0),
    ),
    ("shard_keys", "Keys, including expired keys not yet removed.", lambda replica: len(replica.engine)),
    ("shard_bytes", "Size of the data files.", lambda replica: replica.engine.file_bytes),
    ("shard_pending_bytes", "Bytes of client writes in flight.", lambda replica: replica.handle.pending_bytes),
)


def _by_shard(server: MetricSources, read: Callable[[Replica], int]) -> Callable[[], dict[tuple[str, ...], int]]:
    return lambda: {(str(replica.shard.id),): read(replica) for replica in server.replicas}
