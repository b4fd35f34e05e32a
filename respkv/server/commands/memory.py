"""The MEMORY subcommands other than USAGE, which report the process's memory in Redis's terms.

The values match INFO memory. `total.allocated` is the resident size without file-backed pages, since values are stored
in files. `overhead.hashtable.main` is the size of the dicts in the keydir. The allocator is the C library's, so the
allocator fields only repeat what the operating system reports.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from respkv.commands.core.table import command
from respkv.commands.keys import introspect  # noqa: F401 - declares MEMORY itself
from respkv.keyspace.key_counts import used_databases
from respkv.keyspace.system import buckets_of
from respkv.peers.peers import Peers
from respkv.replies.reply import OK, Reply, Verbatim
from respkv.server.clients.registry import ClientRegistry
from respkv.server.commands.containers import declare_help
from respkv.server.dispatch.call import Call
from respkv.server.process import ProcessInfo
from respkv.server.replicas.local import LocalReplicas
from respkv.storage.engine import Statistics
from respkv.system import platform
from respkv.system.memory import process_memory

_PEAK_RATIO: Final = 1.5
_CLIENT_BYTES: Final = 200 << 10
_NO_ISSUE: Final = b"No memory problems were found.\n"

_memory = partial(
    command,
    kind="server",
    group="server",
    since="4.0.0",
    tips="nondeterministic_output request_policy:all_shards response_policy:special",
)


@_memory("MEMORY|STATS", arity=2, routing="inspects_replicas", summary="Show a breakdown of memory usage")
def memory_stats(
    call: Call, replicas: LocalReplicas, clients: ClientRegistry, peers: Peers, process: ProcessInfo
) -> Reply:
    memory = process_memory()
    used, keys = memory.used, sum(len(replica.engine) for replica in replicas)
    main = sum(replica.engine.index_bytes() for replica in replicas)
    expires = sum(replica.engine.expiry_index_bytes for replica in replicas)
    clients.activity.measure()
    client_bytes = clients.activity.totals().buffer_bytes
    links = sum(link.waiting_bytes for link in peers.links.values())
    overhead = process.startup_bytes + main + expires + client_bytes + links
    dataset = max(0, used - overhead)
    gained = max(1, used - process.startup_bytes)
    return {
        b"peak.allocated": memory.peak,
        b"total.allocated": used,
        b"startup.allocated": process.startup_bytes,
        b"replication.backlog": sum(replica.group.log.memory_bytes for replica in replicas),
        b"clients.slaves": 0,
        b"clients.normal": client_bytes,
        b"cluster.links": links,
        b"aof.buffer": 0,
        b"lua.caches": 0,
        b"functions.caches": 0,
        **_databases(replicas),
        b"overhead.total": overhead,
        b"keys.count": keys,
        b"keys.bytes-per-key": max(0, used - process.startup_bytes) // keys if keys else 0,
        b"dataset.bytes": dataset,
        b"dataset.percentage": 100 * dataset / gained,
        b"peak.percentage": 100 * used / max(1, memory.peak),
        b"allocator.allocated": used,
        b"allocator.active": memory.resident,
        b"allocator.resident": memory.resident,
        b"allocator-fragmentation.ratio": memory.resident / max(1, used),
        b"allocator-fragmentation.bytes": memory.mapped,
        b"allocator-rss.ratio": 1.0,
        b"allocator-rss.bytes": 0,
        b"rss-overhead.ratio": 1.0,
        b"rss-overhead.bytes": 0,
        b"fragmentation": memory.resident / max(1, used),
        b"fragmentation.bytes": memory.mapped,
    }


def _databases(replicas: LocalReplicas) -> dict[bytes, Reply]:
    """Returns the `db.N` fields of MEMORY STATS: the size of the key and expiry indexes of each non-empty database."""
    found: dict[bytes, Reply] = {}
    for number in used_databases([replica.engine for replica in replicas]):
        main = expires = 0
        for replica in replicas:
            buckets = buckets_of(number)
            engine: Statistics = replica.engine
            main += engine.index_bytes(buckets)
            if expiring := engine.expiring_count_in(buckets):
                expires += engine.expiry_index_bytes * expiring // engine.expiring_count
        found[b"db.%d" % number] = {
            b"overhead.hashtable.main": main,
            b"overhead.hashtable.expires": expires,
            b"overhead.hashtable.slot-to-keys": 0,
        }
    return found


@_memory("MEMORY|DOCTOR", arity=2, summary="Report memory problems")
def memory_doctor(call: Call, clients: ClientRegistry) -> Reply:
    memory = process_memory()
    found = []
    if memory.peak > _PEAK_RATIO * memory.used:
        found.append(
            "Peak memory: this node's peak usage was more than 150% of its current usage. Retained memory is reused "
            "when needed; MEMORY PURGE releases as much of it as possible."
        )
    clients.activity.measure()
    if clients.activity.totals().buffer_bytes > _CLIENT_BYTES * max(1, len(clients)):
        found.append(
            "Big client buffers: clients use more than 200K each on average. CLIENT LIST shows which of them send "
            "very long pipelines or do not read their replies."
        )
    if not found:
        return Verbatim(_NO_ISSUE)
    problems = "".join(f" * {problem}\n\n" for problem in found)
    return Verbatim(f"Problems with this node's memory:\n\n{problems}".encode())


_ALLOCATOR_COMPLEXITY = "At worst proportional to the allocated memory"


@_memory(
    "MEMORY|MALLOC-STATS",
    arity=2,
    summary="Report that allocator statistics are not supported",
    complexity=_ALLOCATOR_COMPLEXITY,
)
def memory_malloc_stats(call: Call) -> Reply:
    """Replies as Redis does when it is built without jemalloc."""
    return b"Stats not supported for the current allocator"


@_memory(
    "MEMORY|PURGE",
    arity=2,
    summary="Release free memory to the operating system",
    tips="request_policy:all_shards response_policy:all_succeeded",
    complexity=_ALLOCATOR_COMPLEXITY,
)
def memory_purge(call: Call) -> Reply:
    platform.trim_heap()
    return OK


declare_help(
    "MEMORY",
    "4.0.0",
    ("DOCTOR", "Report memory problems."),
    ("MALLOC-STATS", "Report that allocator statistics are not supported."),
    ("PURGE", "Release free memory to the operating system."),
    ("STATS", "Show a breakdown of memory usage."),
    (
        "USAGE <key> [SAMPLES <count>]",
        (
            "Return the bytes that <key> uses, including on disk. For a large collection,\n"
            "<count> parts are sampled: 5 by default, or all for 0."
        ),
    ),
)
