"""The INFO sections specific to respkv: `raft`, with one line per replica on this node, and `respkv`.

| field of `raft`               | meaning                                                                            |
| ----------------------------- | ---------------------------------------------------------------------------------- |
| `role`                        | leader, follower, or learner (non-voter: being repaired, or no peer contacted yet) |
| `term`, `leader`              | as known to this replica; `-` if it knows no leader                                |
| `commit`, `applied`, `last`   | log indexes: highest committed, highest applied here, last in the log              |
| `durable`, `synced`           | the indexes up to which the journal and the Bitcask log are on disk                |
| `log_entries`, `log_bytes`    | the size of the retained Raft log                                                  |
| `keys`, `bytes`, `live_bytes` | the size of the Bitcask log; expired keys count until they are removed             |
| `pending_bytes`               | client writes in flight                                                            |
| `standing`                    | voter status: voter, learner, stranger or new; see `respkv.raft.rejoin`            |
| `repairs`                     | times this replica was rebuilt because of corruption since the node started        |
| `lag`, `lag_<node>`           | on a leader, the entries not yet acknowledged by the slowest and by each follower  |
"""

from __future__ import annotations

from typing import Any

from respkv.config.example import is_example_secret
from respkv.server.metrics.sources import MetricSources
from respkv.shard.replica.replica import Replica

Fields = dict[str, Any]


def raft(server: MetricSources) -> Fields:
    return {
        f"shard{replica.shard.id}": ",".join(f"{name}={value}" for name, value in _replica_fields(replica).items())
        for replica in server.replicas
    }


def _replica_fields(replica: Replica) -> Fields:
    group, engine = replica.group, replica.engine
    fields = {
        "role": "leader" if group.leader else "follower" if group.votes else "learner",
        "term": group.term,
        "leader": group.leader_id or "-",
        "commit": group.commit,
        "applied": group.applied,
        "last": group.log.last_index,
        "durable": group.log.durable,
        "synced": engine.synced,
        "log_entries": len(group.log) - 1,
        "log_bytes": group.log.bytes,
        "keys": len(engine),
        "bytes": engine.file_bytes,
        "live_bytes": engine.live_bytes,
        "pending_bytes": replica.handle.pending_bytes,
        "standing": group.log.voter_status.name.lower(),
        "repairs": replica.repairs,
    }
    lag = group.lag()
    if lag:
        fields["lag"] = max(lag.values())
        fields |= {f"lag_{name}": entries for name, entries in sorted(lag.items())}
    return fields


def respkv(server: MetricSources) -> Fields:
    topology, config = server.router.topology, server.config.config
    leads = sum(replica.group.leader for replica in server.replicas)
    problem = server.readiness.problem()
    return {
        "node": server.node,
        "cluster_id": topology.cluster_id,
        "epoch": topology.epoch,
        "topology": topology.fingerprint,
        "nodes": len(topology.nodes),
        "shards": len(topology.shards),
        "replicas_held": len(server.replicas),
        "shards_led": leads,
        "peers_connected": len(server.peers.links),
        "appendfsync": config.appendfsync,
        "read_mode": config.read_mode,
        "journal_bytes": server.journal.file_bytes,
        "journal_sequence": server.journal.sequence,
        "journal_synced": server.journal.synced,
        "entries_proposed": sum(replica.leader_role.proposed for replica in server.replicas),
        "writes_refused": int(any(replica.handle.restriction is not None for replica in server.replicas)),
        "replication_factor": config.cluster.replicas,
        "example_secret": int(is_example_secret(config.cluster.secret)),
        "ready": int(problem is None),
        "not_ready_reason": problem or "",
    }
