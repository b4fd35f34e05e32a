"""The INFO sections specific to respkv: `raft`, `respkv` and `membership`.

`raft` has one line per replica on this node. The voter status says what durable Raft state a replica has lost: nothing
(`voter`), log entries or data (`learner`), also its term and vote (`stranger`), or not known yet (`new`). Only a
`voter` votes.

| field of `raft`               | meaning                                                                            |
| ----------------------------- | ---------------------------------------------------------------------------------- |
| `role`                        | leader, follower, or learner (non-voter: being repaired, or no peer contacted yet) |
| `term`, `leader`              | as known to this replica; `-` if it knows no leader                                |
| `commit`, `applied`, `last`   | log indexes: highest committed, highest applied here, last in the log              |
| `durable`, `synced`           | the indexes up to which the journal and the data files are on disk                 |
| `log_entries`, `log_bytes`    | the size of the retained Raft log                                                  |
| `log_spool_bytes`             | the trimmed entries that are kept on disk for members that lack them               |
| `keys`, `bytes`, `live_bytes` | the size of the data files; expired keys count until they are removed              |
| `pending_bytes`               | client writes in flight                                                            |
| `commands`                    | received from clients and other nodes; on a leader, its rate is the shard's load   |
| `standing`                    | voter status: voter, learner, stranger or new; see `respkv.raft.rejoin`            |
| `repairs`                     | repairs of corruption that this replica has begun since the node started           |
| `corrupt`                     | 1 if its files must be replaced                                                    |
| `unreadable_keys`             | its stored keys that have a corrupt record                                         |
| `lost_keys`                   | those of them that are unreadable on every voter                                   |
| `prepared`, `prepared_ms`     | 1 if it awaits the outcome of a cross-shard transaction, and for how long it has   |
| `rejects`                     | the resources for lack of which this node rejects writes to the shard              |
| `long_script`, `script_ms`    | script or function, if one blocks the writes for long, and its running time        |
| `time_ahead_ms`               | how far shard time is ahead of the time of day, rounded to seconds; normally 0     |
| `lag`, `lag_<node>`           | on a leader, the entries not yet acknowledged by the slowest and by each follower  |
"""

from __future__ import annotations

from typing import Any, Final

from respkv.cluster.comparison import ComparisonReport
from respkv.cluster.join import missing_join, stray_loopback_address
from respkv.config.advice import secret_mistakes
from respkv.config.guessable import is_example_secret
from respkv.control.status_info import to_info
from respkv.scripting import has_lua
from respkv.server.metrics.cold_reads import cold_read_fields
from respkv.server.metrics.counters import MIGRATION_COUNTERS, cross_shard_fields
from respkv.server.metrics.shortages import rejecting_resources, shortage_fields
from respkv.server.metrics.sources import MetricSources
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.replica.replica import Replica
from respkv.storage.engine import Statistics

Fields = dict[str, Any]
_LONG_SCRIPT_S: Final = 5  # with a higher busy-reply-threshold, writes wait instead of failing, which is no healthier


def raft(sources: MetricSources) -> Fields:
    return {
        f"shard{replica.shard.id}": ",".join(f"{name}={value}" for name, value in _replica_fields(replica).items())
        for replica in sources.replicas
    }


def _replica_fields(replica: Replica) -> Fields:
    group, locks = replica.group, replica.machine.locks
    engine: Statistics = replica.engine
    fields = {
        "role": "leader" if group.leader else "learner" if group.is_learner else "follower",
        "term": group.term,
        "leader": group.leader_id or "-",
        "commit": group.commit,
        "applied": group.applied,
        "last": group.log.last_index,
        "durable": group.log.durable,
        "synced": engine.synced,
        "log_entries": len(group.log) - 1,
        "log_bytes": group.log.bytes,
        "log_spool_bytes": replica.spool.bytes,
        "keys": len(engine),
        "bytes": engine.file_bytes,
        "live_bytes": engine.live_bytes,
        "pending_bytes": replica.handle.pending_bytes,
        "standing": group.log.voter_status.name.lower(),
        "halted": int(group.is_halted),
        "repairs": replica.repairs,
        "corrupt": int(replica.repair.replacement.is_required),
        "unreadable_keys": len(replica.repair.keys.unreadable),
        "lost_keys": len(replica.repair.keys.lost),
        "prepared": int(locks.has_intent),
        "prepared_ms": int(locks.held_s * 1000),
        "commands": replica.handle.traffic.total,
        "rejects": "+".join(rejecting_resources(replica)),
        "time_ahead_ms": replica.machine.time.ahead_ms(),
    }
    script = replica.machine.scripts.running
    if script is not None and (
        replica.handle.admission.restrictions["shard"] is not None or script.seconds >= _LONG_SCRIPT_S
    ):
        fields["long_script"] = "function" if script.is_function else "script"
        fields["script_ms"] = int(script.seconds * 1000)
    lag = group.lag()
    if lag:
        fields["lag"] = max(lag.values())
        fields |= {f"lag_{name}": entries for name, entries in sorted(lag.items())}
    return fields


def membership(sources: MetricSources) -> Fields:
    return {"metrics_port": sources.config.config.metrics_port} | to_info(sources.changes.status())


def respkv(sources: MetricSources) -> Fields:
    topology, config = sources.router.topology, sources.config.config
    leads = sum(replica.group.leader for replica in sources.replicas)
    problem = sources.readiness.problem()
    return {
        "node": sources.node,
        "cluster_id": topology.cluster_id,
        "epoch": topology.epoch,
        "topology": topology.fingerprint,
        "nodes": len(topology.nodes),
        "shards": len(topology.live_shards),
        "replicas_held": len(sources.replicas),
        "shards_led": leads,
        "peers_connected": len(sources.peers.links),
        "peers_tls": sum(link.is_tls for link in sources.peers.links.values()),
        **{f"tls_{role}_start_time": each.start for role, each in sources.process.certificates.items()},
        **{f"tls_{role}_expiry_time": each.expiry for role, each in sources.process.certificates.items()},
        "tls_reload_failed": int(sources.process.has_tls_reload_failed()),
        "engine": config.engine,
        "appendfsync": config.appendfsync,
        "read_mode": config.read_mode,
        "strict_standalone": int(config.strict_standalone),
        **_refused_cluster_client(sources),
        "reserved_clients": len(sources.clients.capacity.reserved),
        "ordered_pipelines": int(config.ordered_pipelines),
        "follow_clients": int(config.follow_clients),
        "redis_version_option": config.redis_version,
        "journal_bytes": sources.journal.file_bytes,
        "journal_sequence": sources.journal.sequence,
        "journal_synced": sources.journal.synced,
        "entries_proposed": sum(replica.leader_role.proposer.proposed for replica in sources.replicas),
        **shortage_fields(sources),
        "replication_factor": min(len(shard.replicas) for shard in topology.owning_shards),
        "members_refounded": "+".join(sources.peers.vetter.refounders if sources.peers.vetter else ()),
        "missing_join": missing_join(config, topology),
        "stray_loopback_address": stray_loopback_address(sources.node, topology),
        **{f"directory_warning{number}": text for number, text in enumerate(sources.process.directory_warnings)},
        "example_secret": int(is_example_secret(config.cluster.secret)),
        "lua_missing": int(config.enable_scripts and not has_lua()),
        "secret_mistakes": "+".join(f"{option}/{kind}" for option, kind in secret_mistakes(config).items()),
        "overridden_credentials": "+".join(sources.access.overridden()),
        "standby_read_only": int(sources.standby.read_only is not None),
        "sentinel_master": sources.sentinel_master(),
        "ready": int(problem is None),
        "not_ready_reason": problem or "",
        **sources.request_latency.info_fields(),
        **sources.overload.info_fields(),
        **cold_read_fields(sources.fetch_pool, sum(sources.lookups)),
        **cross_shard_fields(sources.cross_shard, sources.stats.commands),
        "gathering_shards": "+".join(map(str, _busy_shards(sources))),
        **MIGRATION_COUNTERS.info_fields(sources.migration),
        **_comparison_fields(sources.verifier.reports),
    }


def _refused_cluster_client(sources: MetricSources) -> Fields:
    if (refused := sources.stats.refused_cluster_client) is None:
        return {}
    address, refused_at = refused
    return {"refused_cluster_client": address, "refused_cluster_client_seconds": int(sources.clock.now() - refused_at)}


def _busy_shards(sources: MetricSources) -> list[int]:
    """Returns the shards that the rounds of this node, as the coordinator, use enough to attract their leaders."""
    if (home := sources.handles[COORDINATOR_SHARD].leadership.group) is None:
        return []
    round_trip_s = max(map(home.replicator.shortest_round_trip_s, home.configuration.voters), default=0.0)
    handles = (sources.handles[shard.id] for shard in sources.router.topology.live_shards)
    return [
        handle.shard
        for handle in handles
        if handle.traffic.rounds.coordinator == sources.node
        and handle.traffic.rounds.waiting_share(round_trip_s, handle.clock.now())
    ]


def _comparison_fields(reports: dict[int, ComparisonReport]) -> Fields:
    """Returns the INFO fields for `reports`, which has each shard's latest comparison of its replicas' checksums.

    `differs` lists the replicas that disagree with a majority, and is empty if no checksum has a majority.
    """
    mismatches = {shard: report.mismatch for shard, report in reports.items() if report.mismatch is not None}
    fields: Fields = {
        "replica_mismatches": len(mismatches),
        "replicas_compared_time": min(report.compared_ms for report in reports.values()) // 1000,
    }
    for shard, mismatch in mismatches.items():
        fields[f"mismatch_shard{shard}"] = "differs=" + "+".join(mismatch.suspects if mismatch.has_majority else ())
    return fields
