"""The INFO sections that Redis defines, with this node's values.

Every Redis field is present, in Redis's order. Fields for things that respkv lacks or does not measure (forks, RDB
files, Lua memory, defragmentation, I/O threads) have the value that Redis reports when they are unused.
"""

from __future__ import annotations

import os
import platform
import re
import resource
import sys
import sysconfig
import threading
from collections import Counter
from functools import cache
from typing import Any, Final

from respkv.constants.version import __version__
from respkv.search import libraries
from respkv.server.metrics.sources import MetricSources
from respkv.server.session.subscriptions import CHANNEL, PATTERN, SHARD_CHANNEL
from respkv.storage.engine import Statistics
from respkv.system.memory import process_memory, usable_bytes
from respkv.system.platform import thread_usage

Fields = dict[str, Any]

_LRU_CLOCK_MAX: Final = (1 << 24) - 1
_INFO_SYNTAX: Final = str.maketrans("#:\r\n", "____")  # as Redis replaces it in an error code


def server(sources: MetricSources, *, cluster_view: bool) -> Fields:
    config, clock = sources.config.config, sources.clock
    uptime_s = int(clock.unix_s() - sources.process.started_at)
    hz = sources.config.number("hz")
    return {
        "redis_version": sources.reported_version.current,
        "redis_git_sha1": "00000000",
        "redis_git_dirty": 0,
        "redis_build_id": __version__,
        "respkv_version": __version__,
        "redis_mode": "cluster" if cluster_view else "standalone",
        **_platform_fields(),
        "process_id": os.getpid(),
        "process_supervised": "no",
        "run_id": sources.process.run_id,
        "tcp_port": config.cluster_port if cluster_view else config.port,
        "server_time_usec": clock.unix_us(),
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86_400,
        "hz": hz,
        "configured_hz": hz,
        "lru_clock": int(clock.unix_s()) & _LRU_CLOCK_MAX,
        "executable": sys.executable,
        "config_file": config.file or "",
        "io_threads_active": 0,
        "availability_zone": config.zone,  # as in Valkey
    }


@cache
def _platform_fields() -> Fields:
    compiler_version = re.search(r"\d+(\.\d+)*", platform.python_compiler())
    return {
        "os": f"{platform.system()} {platform.release()} {platform.machine()}",
        "arch_bits": 64 if sys.maxsize > 1 << 32 else 32,
        "monotonic_clock": "POSIX clock_gettime",
        "multiplexing_api": "libuv",
        "atomicvar_api": "c11-builtin" if sysconfig.get_config_var("HAVE_STD_ATOMIC") else "atomic-builtin",
        "gcc_version": compiler_version[0] if compiler_version else "0.0.0",
        "python_version": platform.python_version(),
    }


def clients(sources: MetricSources) -> Fields:
    totals = sources.clients.activity.totals()
    return {
        "connected_clients": len(sources.clients),
        "cluster_connections": len(sources.peers.links),
        "maxclients": sources.config.config.maxclients,
        "client_recent_max_input_buffer": totals.largest_input_bytes,
        "client_recent_max_output_buffer": totals.largest_output_bytes,
        "blocked_clients": len(sources.clients.activity.blocked) + sources.acks.waiting + len(sources.pause.held),
        "tracking_clients": len(sources.tracking.trackers),
        "clients_in_timeout_table": 0,
        **sources.pause.info_fields(),
    }


def memory(sources: MetricSources) -> Fields:
    """Returns the memory section.

    Programs divide `used_memory` by `maxmemory` to see how full the server is, so with that limit it is the usage that
    counts toward it. Otherwise it is `allocator_allocated`: the resident size without mapped files, whose pages the
    kernel can reclaim.
    """
    found, config = process_memory(), sources.config.config
    resident, used, peak = found.resident, found.used, found.peak
    total, keys_bytes = usable_bytes(), sources.evictor.key_bytes()
    collection_bytes, index_bytes = sources.evictor.collection_bytes(), sources.evictor.index_bytes()
    log_bytes = sum(replica.group.log.memory_bytes for replica in sources.replicas)
    clients_bytes = sources.clients.activity.totals().buffer_bytes
    links_bytes = sum(link.waiting_bytes for link in sources.peers.links.values())
    cursors_bytes = sources.cursors.used_bytes
    overhead = min(used, sources.process.startup_bytes + log_bytes + clients_bytes + links_bytes + cursors_bytes)
    counts = [replica.machine.scripts.counts() for replica in sources.replicas]
    scripts, functions, libraries = max(counts, default=(0, 0, 0))
    counted = sources.evictor.maxmemory_used_bytes
    return {
        "used_memory": counted or used,
        "used_memory_human": human(counted or used),
        "used_memory_rss": resident,
        "used_memory_rss_human": human(resident),
        "used_memory_peak": peak,
        "used_memory_peak_human": human(peak),
        "used_memory_peak_perc": f"{100 * used / max(1, peak):.2f}%",
        "used_memory_overhead": overhead,
        "used_memory_startup": sources.process.startup_bytes,
        "used_memory_dataset": used - overhead,
        "used_memory_dataset_perc": f"{100 * (used - overhead) / max(1, used - sources.process.startup_bytes):.2f}%",
        "used_memory_mapped_files": found.mapped,
        "used_memory_keys": keys_bytes,
        "used_memory_collections": collection_bytes,
        "used_memory_indexes": index_bytes,
        "used_memory_cursors": cursors_bytes,
        "allocator_allocated": used,
        "allocator_active": resident,
        "allocator_resident": resident,
        "total_system_memory": total,
        "total_system_memory_human": human(total),
        "used_memory_lua": 0,
        "used_memory_vm_eval": 0,
        "used_memory_lua_human": "0B",
        "used_memory_scripts_eval": 0,
        "number_of_cached_scripts": scripts,
        "number_of_functions": functions,
        "number_of_libraries": libraries,
        "used_memory_vm_functions": 0,
        "used_memory_vm_total": 0,
        "used_memory_vm_total_human": "0B",
        "used_memory_functions": 0,
        "used_memory_scripts": 0,
        "used_memory_scripts_human": "0B",
        "maxmemory": config.maxmemory_bytes,
        "maxmemory_human": human(config.maxmemory_bytes),
        "maxmemory_policy": config.maxmemory_policy,
        "used_data_bytes": sources.evictor.data_bytes(),
        "max_data_bytes": sources.evictor.data_limit_bytes,
        "allocator_frag_ratio": f"{resident / max(1, used):.2f}",
        "allocator_frag_bytes": found.mapped,
        "allocator_rss_ratio": "1.00",
        "allocator_rss_bytes": 0,
        "rss_overhead_ratio": "1.00",
        "rss_overhead_bytes": 0,
        "mem_fragmentation_ratio": f"{resident / max(1, used):.2f}",
        "mem_fragmentation_bytes": found.mapped,
        "mem_not_counted_for_evict": 0 if counted else max(0, used - keys_bytes - collection_bytes - index_bytes),
        "mem_replication_backlog": log_bytes,
        "mem_total_replication_buffers": log_bytes,
        "mem_clients_slaves": 0,
        "mem_clients_normal": clients_bytes,
        "mem_cluster_links": links_bytes,
        "mem_aof_buffer": 0,
        "mem_allocator": "libc",
        "active_defrag_running": 0,
        "lazyfree_pending_objects": 0,
        "lazyfreed_objects": 0,
    }


def human(count: int) -> str:
    """Formats a size in bytes as Redis does, for example `1.50M`."""
    value = float(count)
    if count < 1024:
        return f"{count}B"
    for unit in "KMGT":
        value /= 1024
        if value < 1024:
            return f"{value:.2f}{unit}"
    return f"{value / 1024:.2f}P"


def persistence(sources: MetricSources) -> Fields:
    """Returns the persistence section.

    The AOF fields describe the journal and erasures. The RDB fields report no unsaved changes.
    """
    journal, backup, erasures = sources.journal, sources.archivers.status(), sources.erasures
    return {
        "loading": 0,
        "async_loading": 0,
        "current_cow_peak": 0,
        "current_cow_size": 0,
        "current_cow_size_age": 0,
        "current_fork_perc": "0.00",
        "current_save_keys_processed": 0,
        "current_save_keys_total": 0,
        "rdb_changes_since_last_save": 0,
        "rdb_bgsave_in_progress": 0,
        "rdb_last_save_time": int(journal.saved_at()),
        "rdb_last_bgsave_status": "ok",
        "rdb_last_bgsave_time_sec": -1,
        "rdb_current_bgsave_time_sec": -1,
        "rdb_saves": 0,
        "rdb_last_cow_size": 0,
        "rdb_last_load_keys_expired": 0,
        "rdb_last_load_keys_loaded": 0,
        "aof_enabled": 1,
        "aof_rewrite_in_progress": int(erasures.is_running),
        "aof_rewrite_scheduled": int(erasures.is_scheduled),
        "aof_last_rewrite_time_sec": int(erasures.last_s),
        "aof_current_rewrite_time_sec": int(erasures.current_s),
        "aof_last_bgrewrite_status": "err" if erasures.failures else "ok",
        "aof_rewrites": erasures.count,
        "aof_rewrites_consecutive_failures": erasures.failures,
        "aof_last_write_status": "ok",
        "aof_last_cow_size": 0,
        "module_fork_in_progress": 0,
        "module_fork_last_cow_size": 0,
        "aof_current_size": journal.file_bytes,
        "aof_base_size": journal.file_bytes,
        "aof_pending_rewrite": 0,
        "aof_buffer_length": 0,
        "aof_pending_bio_fsync": int(journal.sequence > journal.synced),
        "aof_delayed_fsync": 0,
        **{f"backup_{name}": value for name, value in (vars(backup) if backup else {}).items()},
    }


def stats(sources: MetricSources) -> Fields:
    counted, (hits, misses) = sources.stats, sources.lookups
    total, kib_per_s = sources.traffic.total(), sources.traffic.kib_per_s
    exceeded_s, exceeding_s = sources.evictor.exceeded_s
    return {
        "total_connections_received": counted.connections,
        "total_commands_processed": counted.commands,
        "instantaneous_ops_per_sec": counted.commands_per_s,
        "total_net_input_bytes": total.received + total.peers_received,
        "total_net_output_bytes": total.sent + total.peers_sent,
        "total_net_repl_input_bytes": total.peers_received,
        "total_net_repl_output_bytes": total.peers_sent,
        "instantaneous_input_kbps": f"{kib_per_s.received + kib_per_s.peers_received:.2f}",
        "instantaneous_output_kbps": f"{kib_per_s.sent + kib_per_s.peers_sent:.2f}",
        "instantaneous_input_repl_kbps": f"{kib_per_s.peers_received:.2f}",
        "instantaneous_output_repl_kbps": f"{kib_per_s.peers_sent:.2f}",
        "rejected_connections": counted.rejected,
        "sync_full": 0,
        "sync_partial_ok": 0,
        "sync_partial_err": 0,
        "expired_keys": sum(handle.expiry.removed for handle in sources.handles),
        "expired_stale_perc": f"{_stale_percent(sources):.2f}",
        "expired_time_cap_reached_count": sum(handle.expiry.limit_hits for handle in sources.handles),
        "expire_cycle_cpu_milliseconds": int(counted.expire_s * 1000),
        "evicted_keys": sources.evictor.evicted,
        "evicted_clients": sources.clients.reply_memory.evicted,
        "total_eviction_exceeded_time": int(exceeded_s * 1000),
        "current_eviction_exceeded_time": int(exceeding_s * 1000),
        "keyspace_hits": hits,
        "keyspace_misses": misses,
        "pubsub_channels": sources.channels.active_count(CHANNEL),
        "pubsub_patterns": sources.channels.active_count(PATTERN),
        "pubsubshard_channels": sources.channels.active_count(SHARD_CHANNEL),
        "pubsub_gap_disconnections": sources.channels.disconnected,
        "latest_fork_usec": 0,
        "total_forks": 0,
        "migrate_cached_sockets": 0,
        "slave_expires_tracked_keys": 0,
        "active_defrag_hits": 0,
        "active_defrag_misses": 0,
        "active_defrag_key_hits": 0,
        "active_defrag_key_misses": 0,
        "total_active_defrag_time": 0,
        "current_active_defrag_time": 0,
        "tracking_total_keys": sources.tracking.keys_count(),
        "tracking_total_items": sources.tracking.items,
        "tracking_total_prefixes": sources.tracking.prefixes_count(),
        "unexpected_error_replies": 0,
        "total_error_replies": counted.errors,
        "dump_payload_sanitizations": 0,
        "total_reads_processed": counted.reads,
        "total_writes_processed": counted.writes,
        "io_threaded_reads_processed": 0,
        "io_threaded_writes_processed": 0,
        "reply_buffer_shrinks": 0,
        "reply_buffer_expands": 0,
    }


def _stale_percent(sources: MetricSources) -> float:
    """Returns the percentage of keys with an expiry that have expired but are not yet removed."""
    stale = expiring = 0
    for replica in sources.replicas:
        engine: Statistics = replica.engine
        stale += engine.deadlines.estimate_due(range(engine.bucket_count), replica.machine.time.now_ms())
        expiring += engine.expiring_count
    return 100 * stale / max(1, expiring)


def replication(sources: MetricSources) -> Fields:
    """Returns the replication section, without its first fields, which depend on the client's view."""
    return {
        "master_failover_state": "no-failover",
        "master_replid": sources.process.run_id,
        "master_replid2": "0" * 40,
        "master_repl_offset": sum(replica.group.applied for replica in sources.replicas),
        "second_repl_offset": -1,
        "repl_backlog_active": 0,
        "repl_backlog_size": sources.config.config.journal_keep_bytes,
        "repl_backlog_first_byte_offset": 0,
        "repl_backlog_histlen": 0,
    }


def cpu(sources: MetricSources) -> Fields:
    own, children = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
    fields = {
        "used_cpu_sys": own.ru_stime,
        "used_cpu_user": own.ru_utime,
        "used_cpu_sys_children": children.ru_stime,
        "used_cpu_user_children": children.ru_utime,
    }
    if threading.current_thread() is threading.main_thread():
        main = thread_usage()
        fields |= {"used_cpu_sys_main_thread": main.ru_stime, "used_cpu_user_main_thread": main.ru_utime}
    return {name: f"{seconds:.6f}" for name, seconds in fields.items()}


def commandstats(sources: MetricSources) -> Fields:
    """Returns the commandstats section. Times are event loop time, excluding waits for the disk or other nodes."""
    return {
        f"cmdstat_{spec.name}": (
            f"calls={found.calls},usec={found.seconds * 1e6:.0f},"
            f"usec_per_call={found.seconds * 1e6 / max(1, found.calls):.2f},"
            f"rejected_calls={found.rejected},failed_calls={found.failed}"
        )
        for spec, found in sources.stats.commands_called().items()
    }


def errorstats(sources: MetricSources) -> Fields:
    counts: Counter[str] = Counter()
    for code, count in sources.stats.error_codes.items():
        counts[code.translate(_INFO_SYNTAX)] += count
    return {f"errorstat_{code}": f"count={count}" for code, count in sorted(counts.items())}


def latencystats(sources: MetricSources) -> Fields:
    if not sources.stats.tracking:
        return {}
    requested = sources.config.config.latency_percentiles
    return {
        f"latency_percentiles_usec_{spec.name}": ",".join(
            f"p{percent:g}={micros:.3f}"
            for percent, micros in zip(requested, found.times.percentiles(requested), strict=True)
        )
        for spec, found in sources.stats.commands_called().items()
        if found.times.count
    }


def search(sources: MetricSources) -> Fields:
    """Returns the search section. Its figures cover this node's replicas, including followers."""
    replicas = [replica.machine.indexes for replica in sources.replicas]
    indexers = [indexer for indexes in replicas for indexer in indexes.started]
    return {
        "search_number_of_indexes": max((len(indexes.indexers) for indexes in replicas), default=0),
        "search_used_memory_indexes": sources.evictor.index_bytes(),
        "search_documents": sum(len(indexer.index) for indexer in indexers),
        "search_indexing_failures": sum(len(indexer.failures) for indexer in indexers),
        "search_indexing": int(any(indexes.is_building for indexes in replicas)),
        "search_pending_keys": sum(len(indexer.pending) for indexer in indexers),
        "search_save_pending": int(any(replica.index_files.is_save_pending for replica in sources.replicas)),
        "search_upkeep_pending": int(any(indexer.index.has_upkeep for indexer in indexers)),
        "search_library_failure": libraries.failure(each for indexes in replicas for each in indexes.indexers),
    }
