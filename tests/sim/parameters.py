"""The parameters that a seed selects: the shape of the cluster, its speed, its workload and its faults.

A *feature* is a kind of fault, workload or setting that a seed either has or lacks.
"""

from __future__ import annotations

import math
import random
import string
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from respkv.config import Config
from respkv.constants.tunables import Tunables

ALL_NODES = string.ascii_letters

# The possible faults and their relative weights.
FAULTS = {
    "nothing": 3.0,
    "cut": 1.0,
    "silent cut": 1.5,
    "one-way cut": 1.0,
    "bridge": 0.5,
    "isolated leader": 1.0,
    "leader in a minority": 0.5,
    "heal": 3.0,
    "kill": 1.0,
    "power": 1.5,
    "power everywhere": 0.4,
    "die at a step": 1.5,
    "start": 4.0,
    "pause": 1.0,
    "transfer": 1.0,
    "wall clock": 0.7,
    "slow disk": 0.7,
    "disk error": 0.3,
    "flaky link": 0.7,
    "half-deaf leader": 0.5,
    "deaf follower": 0.5,
    "short terms": 0.3,
}

# Operator mistakes (`tests.sim.faults.operator_mistakes`), in the seeds that have them.
MISTAKES = {"backup": 3.0, "stale restore": 4.0, "swap directories": 1.0, "copy directory": 2.0, "run alone": 2.0}

# The operator's requests (`tests.sim.workloads.changes`) and their relative weights.
REQUESTS = {"join": 1.0, "replace": 3.0, "remove": 1.5, "replicas": 4.0, "move": 3.0, "address": 0.3, "cancel": 0.4}

# The requests that move slots, and those that disturb them, in the seeds with migrations.
SHARD_REQUESTS = {"add shard": 5.0, "remove shard": 4.0, "rebalance": 2.0, "cancel": 1.2}

# Faults that destroy one node's data (`tests.sim.faults.data_loss`), in the seeds that change members.
DATA_LOSS = {"disk loss": 6.0, "machine loss": 2.0}

# Faults that make a node short of disk space (`faults.degraded`), as shares of the weight of all other faults.
DEGRADATION = {"low disk": 0.15, "disk freed": 0.1}

# Faults that fill a disk (`tests.sim.faults.full_disk`), likewise as shares.
FULL_DISKS = {"full disk": 0.2, "disk emptied": 0.2}

# Faults that corrupt the files of all nodes (`tests.sim.faults.corrupt_replicas`), likewise as shares.
CORRUPTION = {"corrupt data": 0.5, "corrupt journals": 0.2, "repair step": 0.2}

# Faults that leave a record fewer intact copies than a majority (`tests.sim.faults.lost_copies`), likewise as shares.
LOST_COPIES = {"corrupt copies": 0.3, "corrupt headers": 0.01}

# Added to these weights in the seeds with costly commands, which need a cluster that serves for most of the time.
OVERLOAD_FAULTS = {"heal": 10.0, "start": 10.0, "transfer": 4.0, "flaky link": 2.0}

FAMILY_SEEDS = 100_000_000
CHANGES_FROM = 100_000_000  # the first seed that changes members
REPLACEMENTS_FROM = 190_000_000  # the first of those seeds in which nodes soon count as lost
CROSS_SHARD_FROM = 200_000_000  # the first seed with the cross-shard workload
MIGRATIONS_FROM = 300_000_000  # the first seed that adds and removes shards
LARGE_CLUSTER_FROM = 390_000_000  # the first of those seeds with `LARGE_CLUSTER_NODES` nodes
LARGE_CLUSTER_NODES = 30
DEGRADED_FROM = 400_000_000  # the first seed with degraded nodes
CUT_LINK_FROM = 500_000_000  # the first seed in which a link stays cut
FULL_DISK_FROM = 600_000_000  # the first seed in which disks fill up
CORRUPTION_FROM = 700_000_000  # the first seed that corrupts all replicas
ROCKSDB_FROM = 780_000_000  # the first of 10 million among those seeds that run RocksDB
LOST_BLOCKS_FROM = 789_000_000  # the first seed with RocksDB in which a block may be corrupt on a majority
LOST_COPIES_FROM = 790_000_000  # the first of those seeds in which a record may be corrupt on a majority
COMBINED_FROM = 800_000_000  # the first seed that may combine any of these families, on either engine
COLD_FROM = 900_000_000  # the first of those seeds with cold reads
SLOW_LINKS_FROM = 1_000_000_000  # the first of those seeds with large responses on slow links
ORDER_FROM = 1_100_000_000  # the first seed that checks a connection's order
OVERLOAD_FROM = 1_200_000_000  # the first seed in which commands take time
READ_BURSTS_FROM = 1_300_000_000  # the first seed that may have simultaneous MGETs
STABLE_LEADER_FROM = 1_400_000_000  # the first seed in which only a follower's links fail
BANKS_FROM = 1_500_000_000  # the first seed in which scripts move money between shards
BULK_SENDERS_FROM = 1_590_000_000  # the first of those seeds with clients that send before they read
ALL_FEATURES_FROM = 1_600_000_000  # the first seed after the families


class Feature(NamedTuple):
    """All seeds of `family` have the feature, and `share` of the higher ones, but none below `shared_from`."""

    share: float
    family: range = range(0)
    shared_from: int = 0


def _family(first: int, count: int = FAMILY_SEEDS) -> range:
    return range(first, first + count)


FEATURES = {
    "sends any size": Feature(0.85),
    "transactions": Feature(0.3),
    "large values": Feature(0.25),
    "skewed clients": Feature(0.2),
    "one wrong clock": Feature(0.33),
    "frozen clocks": Feature(0.5),
    "mixed read modes": Feature(0.5),  # of the seeds with a lease
    "long values": Feature(0.15),
    "legacy journals": Feature(0.11),
    "bad disk": Feature(0.09),
    "inline sync": Feature(0.38),
    "idle journal": Feature(0.2),
    "small spool": Feature(0.3),
    "small page cache": Feature(0.33),
    "scripts": Feature(0.17),
    "collections": Feature(0.25),
    "small pages": Feature(0.5),  # of the seeds with collections
    "mistakes": Feature(0.15),
    "changes": Feature(0.47, _family(CHANGES_FROM)),
    "replacements": Feature(0.4, range(REPLACEMENTS_FROM, CROSS_SHARD_FROM), shared_from=ALL_FEATURES_FROM),  # of those
    "cross-shard": Feature(0.37, _family(CROSS_SHARD_FROM, 2 * FAMILY_SEEDS)),
    "migrations": Feature(0.57, _family(MIGRATIONS_FROM)),  # of the cross-shard seeds
    "missed gate": Feature(0.5),  # of the seeds with migrations
    "degraded nodes": Feature(0.3, _family(DEGRADED_FROM)),
    "cut link": Feature(0.1, _family(CUT_LINK_FROM)),
    "full disks": Feature(0.16, _family(FULL_DISK_FROM)),
    "corruption": Feature(0.22, _family(CORRUPTION_FROM)),
    "read cache": Feature(0.2),  # of the seeds with corruption
    "lost copies": Feature(0.25, range(LOST_BLOCKS_FROM, COMBINED_FROM)),  # likewise
    "rocksdb": Feature(0.34, range(ROCKSDB_FROM, LOST_COPIES_FROM), shared_from=COMBINED_FROM),
    "mixed engines": Feature(0.25),  # of the seeds with RocksDB
    "cold reads": Feature(0.5, _family(COLD_FROM)),
    "slow links": Feature(0.25, _family(SLOW_LINKS_FROM)),
    "client tasks": Feature(0.3, _family(ORDER_FROM)),
    "ordered pipelines": Feature(0.8),  # of the seeds with client tasks
    "notifications": Feature(0.6),  # likewise
    "shared commits": Feature(0.7, shared_from=ALL_FEATURES_FROM),  # likewise
    "late writes": Feature(0.3, shared_from=ALL_FEATURES_FROM),  # of the seeds with several shards
    "late acks": Feature(0.5, shared_from=ALL_FEATURES_FROM),
    "overload": Feature(0.5, _family(OVERLOAD_FROM)),
    "pairs": Feature(0.4),  # of the seeds with overload
    "read bursts": Feature(0.5, shared_from=READ_BURSTS_FROM),  # of the seeds with strings across shards
    "stable leader": Feature(0.04, _family(STABLE_LEADER_FROM)),
    "banks": Feature(0.5, _family(BANKS_FROM)),  # of the cross-shard seeds
    "gathered leaders": Feature(0.6, shared_from=BANKS_FROM),  # likewise
    "no following": Feature(0.2, shared_from=BANKS_FROM),  # likewise
    "slow scripts": Feature(0.6, shared_from=BANKS_FROM),  # likewise
    "script faults": Feature(0.7, shared_from=BANKS_FROM),  # likewise
    "bulk senders": Feature(0.3, range(BULK_SENDERS_FROM, ALL_FEATURES_FROM)),
}


def has(seed: int, feature: str) -> bool:
    """Each feature has its own generator, so features are independent, and a new one changes no other."""
    share, family, shared_from = FEATURES[feature]
    if seed < max(family.stop, shared_from):
        return seed in family
    return random.Random(f"has {feature} {seed}").random() < share


# The client tasks of those seeds (`tests.sim.workloads.connection_order`).
MESSAGE_TASKS = ("writer", "writer", "subscriber", "subscriber", "poller")
CACHE_TASKS = ("caching writer", "caching reader")
PIPELINE_TASKS = ("pipeliner", "pipeliner", "pipeliner", "pipeline listener")
KEYSPACE_TASKS = ("script reader", "renamer", "renamer")
QUEUE_TASKS = ("worker", "worker")
EFFECT_TASKS = ("publisher", "publisher", "caching subscriber")
DELIVERY_TASKS = ("announcer", "announcer", "listener", "listener", "listener")
NOTIFICATIONS = {"notify_keyspace_events": "E$"}  # the options that a "notified subscriber" needs

LARGE_VALUES: dict[str, Any] = {
    "mib": 100, "message_bytes": 100, "window_bytes": 800, "value_bytes": (1, 99, 100, 1500, 4000),
}  # fmt: skip

PAUSED_LEADERS: dict[str, Any] = {
    "nodes": 3, "replicas": 3, "shards": 1, "clients": 2, "think_s": 0.2, "kinds": ("string",), "lease_nodes": "",
    "drop": 0.0, "reorder": 0.0, "duplicate": 0.0, "again": 0.0, "clocks_freeze": True, "steps": 4,
    "faults": dict.fromkeys(FAULTS, 0.0) | {"paused leader": 1.0},
}  # fmt: skip

LATE_ACKS: dict[str, Any] = {
    "nodes": 3, "replicas": 3, "shards": 1, "clients": 4, "think_s": 0.01, "kinds": ("string",), "steps": 2,
    "lease_nodes": "", "faults": dict.fromkeys(FAULTS, 0.0) | {"late acks": 1.0},
}  # fmt: skip


# Tunables with which a few keys are packed, split into leaves and loaded in bulk.
_TINY_LEAVES = (("keydir_packed_leaf_keys_max", 2), ("keydir_chunk_records", 8), ("deadline_small_leaf_keys", 1))
KEYDIRS = (
    (),
    (("keydir_dict_keys_max", 0), *_TINY_LEAVES),  # by writes
    (("keydir_unpacked_keys_max", 4), ("keydir_small_table_keys", 0), *_TINY_LEAVES),  # by maintenance and by starts
)


COLLECTIONS: dict[str, Any] = {"kinds": ("list", "list", "hash", "sorted set"), "page_items": 4}

# Extra workload for migrations: commands that execute on one shard, and name keys that it may have staged.
HIDDEN_KEY_KINDS = ("cross-shard set", "cross-shard set", "cross-shard list") * 3


@dataclass(frozen=True)
class Parameters:
    """The parameters of one simulation. All times are in simulated seconds."""

    nodes: int = 3
    shards: int = 1
    replicas: int = 3
    lease_nodes: str = ""  # the names of the nodes whose `read_mode` is `lease`
    timeout_ms: int = 1000
    segment_bytes: int = 8192
    journal_segment_bytes: int = 8192
    journal_keep_bytes: int = 4096
    spool_data_multiple: float = 1.0  # higher if a few keys should not limit the log spool
    journal_idles: bool = False  # the journal counts as idle, and shrinks, after a short lull
    window_bytes: int = 8 << 20
    message_bytes: int = 1 << 20
    return_after_s: float = 3.0
    busy_per_s: float = 500.0  # see respkv.shard.replica.leader_placement
    skewed_clients: bool = False  # most clients connect to one node
    sync_s: tuple[float, float] = (0.0005, 0.004)
    appendfsync: str = "always"  # with any other policy, a power failure may lose acknowledged writes
    power_fails: bool = True  # otherwise a power failure only kills the process
    inline_sync: bool = False  # nodes sync inline if the disk is fast, and delay writes to batch them
    sends_any_size: bool = False  # a batch need not be as large as those in flight, so more executions run ahead
    latency_s: tuple[float, float] = (0.0005, 0.003)
    drop: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    again: float = 0.0  # the average number of old messages replayed with each new one
    late_s: float = 2.0  # the maximum delay of a reordered message
    drift: float = 0.0
    wall_skew_s: float = 0.0
    one_wrong_clock: bool = False  # all wall clocks but one are correct
    clocks_freeze: bool = False  # a pause freezes the clocks too, as in a virtual machine, unless they time a lease
    leases_freeze: bool = False  # even then, which allows stale reads
    clients: int = 6
    think_s: float = 0.01
    tasks: tuple[str, ...] = ()  # the client tasks that run beside the clients
    task_think_s: float = 0.1
    keys: int = 3  # per kind of command
    pipeline_max: int = 4
    value_bytes: tuple[int, ...] = (1,)
    cache_bytes: int = 1 << 14  # the read cache
    keydir: tuple[tuple[str, int], ...] = ()  # one of `KEYDIRS`
    limits_pages: bool = False  # few pages of collections stay in memory
    mib: int = 1 << 20  # replaces 1 MiB as the unit in which large values are chunked
    page_items: int = 512  # items per page of a collection
    kinds: tuple[str, ...] = ("string", "string", "counter", "append", "group")
    burst_kinds: tuple[str, ...] = ()  # the kinds whose keys `tests.sim.workloads.read_bursts` reads
    cross_shard: bool = False  # the workload is `workloads.cross_shard_workload`
    gathers_leaders: bool = False  # leaders are moved to the coordinator's node (`tests.sim.faults.script_faults`)
    slows_scripts: bool = False  # their calls take time, and use up the participants' time slices
    script_fault_s: float = 0.0  # the mean time between two faults in the middle of a script; 0 for none
    migrates: bool = False  # slots may move, so their ownership is checked
    spares: int = 0  # the nodes that ask to join when the faults begin
    part_rows: int = 4  # records per part of a migration
    staging_s: float = 0.0  # the minimum duration of a migration's copy, as if its slots held much more data
    databases: tuple[int, ...] = (0,)  # the groups of keys are distributed over these
    preloads: bool = False  # keys of every type are written before the faults begin, and read at the end
    watch_delay_s: float = 0.0  # the maximum delay between WATCH and EXEC
    inherits: bool = False  # the journals start with uncommitted entries of version 0.1.0
    mistakes: bool = False  # an operator mixes up the nodes' directories
    degrades: bool = False  # nodes run short of disk space
    keeps_link_cut: bool = False  # after the other faults, one link is cut until leadership has settled
    fills_disks: bool = False  # disks fill up; after the other faults, one stays full until leadership has settled
    corrupts: bool = False  # the files of all nodes are corrupted, but each record stays intact on a majority
    loses_copies: bool = False  # with `corrupts`: some records do not
    has_cold_reads: bool = False  # see `tests.sim.faults.cold_faults`
    slow_response_bytes: int = Tunables().slow_response_bytes
    cost_s: float = 0.0  # the maximum duration of a costly command (`tests.sim.costs`)
    costly_share: float = 0.0  # of the commands of all workloads
    gives_up: float = 0.0  # the share of the clients' pipelines for which they have little patience
    slow_run_s: float = Tunables().slow_run_s
    rocksdb_nodes: str = ""  # the names of the nodes that run RocksDB
    leader_stays: bool = False  # no fault could justify a change of leader
    requests: dict[str, float] = field(default_factory=dict)  # empty if the members never change
    request_s: float = 1.0  # the maximum time between two requests
    requests_max: float = math.inf  # the operator stops when this many requests have been accepted
    replica_counts: tuple[int, ...] = (1, 3, 5, 3)  # the cycle that `shard replicas` requests follow
    aimed: float = 0.0  # the probability of a fault right after each step of a change (`tests.sim.faults.aimed_faults`)
    first_faults: tuple[str, ...] = ()  # injected before the random ones, and before the first request
    is_scenario: bool = False  # a `Sim` drives it
    options: dict[str, Any] = field(default_factory=dict)  # further fields of every node's `Config`
    tunables: Tunables | None = None  # by default `small_tunables`
    steps: int = 24
    step_s: float = 0.5
    faults: dict[str, float] = field(default_factory=lambda: dict(FAULTS))

    @property
    def orders_pipelines(self) -> bool:
        return bool(self.options.get("ordered_pipelines", True))


def small_tunables(parameters: Parameters) -> Tunables:
    """Returns limits and intervals that a few keys and a few simulated seconds reach."""
    mib = parameters.mib
    return Tunables(
        append_slice_bytes=8 * mib,
        value_chunk_bytes=mib,
        log_chunk_bytes=mib,
        large_value_bytes=mib,
        slow_response_bytes=parameters.slow_response_bytes,
        slow_run_s=parameters.slow_run_s,
        write_history_bytes_max=4 * mib,
        entry_replies_bytes_max=min(16 * mib, Tunables().entry_replies_bytes_max),
        entry_reads_bytes_max=min(mib // 16, Tunables().entry_reads_bytes_max),
        page_items_max=parameters.page_items,
        replication_message_bytes=parameters.message_bytes,
        replication_window_bytes=parameters.window_bytes,
        journal_page_bytes=64,  # segments are as small as 4 KiB
        journal_idle_segment_bytes=2048,
        journal_idle_after_s=0.4 if parameters.journal_idles else math.inf,
        journal_idle_bytes=2048,
        members_connected_s=0.4,
        spool_data_multiple=parameters.spool_data_multiple,
        clock_jump_accepted_after_s=1.5,
        placement_busy_per_s=parameters.busy_per_s,
        placement_sample_every_s=0.3,
        placement_lasting_s=parameters.return_after_s,
        placement_backoff_s=parameters.return_after_s,
        placement_tenure_min_s=parameters.return_after_s,
        slot_scan_step_keys=8,
        migration_part_rows=parameters.part_rows,
        migration_large_key_bytes=1000,
        migration_probed_pages_max=4,
        migration_delete_keys=4,
        **dict(parameters.keydir),
    )


def for_scenario(nodes: int, shards: int, replicas: int, tunables: Tunables, options: dict[str, Any]) -> Parameters:
    """Returns the parameters of a `Sim`: no random faults, and the shipped settings except for smaller files."""
    config = Config(**{"segment_bytes": 1 << 20, "journal_segment_bytes": 1 << 20} | options)
    return Parameters(
        nodes=nodes,
        shards=shards,
        replicas=replicas,
        lease_nodes=ALL_NODES if config.read_mode == "lease" else "",
        timeout_ms=config.cluster_timeout_ms,
        segment_bytes=config.segment_bytes,
        journal_segment_bytes=config.journal_segment_bytes,
        journal_keep_bytes=config.journal_keep_bytes,
        appendfsync=config.appendfsync,
        cache_bytes=config.read_cache_bytes,
        clients=0,
        think_s=0.1,
        pipeline_max=1,
        keys=8,
        kinds=("counter",),
        watch_delay_s=0.3,
        cross_shard=True,
        migrates=True,
        is_scenario=True,
        options=options,
        tunables=tunables,
    )


def choose(seed: int, bias: dict[str, Any] | None = None) -> Parameters:
    """Returns the parameters of a seed. `bias` overrides the fields that it names; fault weights are merged."""
    rng = random.Random(~seed)
    nodes = rng.choice((3, 3, 3, 5))
    faults = {name: weight * rng.choice((0, 1, 1, 3)) for name, weight in FAULTS.items()}
    faults |= {"nothing": 3.0, "heal": 3.0, "start": 4.0}
    lossy = rng.random() < 0.4
    parameters = Parameters(
        nodes=nodes,
        shards=rng.choice((1, 1, 1, 2, 3)),
        replicas=rng.choice((3, nodes)),
        lease_nodes=rng.choice((ALL_NODES, "", "")),
        timeout_ms=rng.choice((300, 1000, 1000, 3000)),
        segment_bytes=rng.choice((2048, 8192, 1 << 16)),
        journal_segment_bytes=rng.choice((4096, 16384, 1 << 16)),
        journal_keep_bytes=rng.choice((0, 2048, 16384)),
        window_bytes=rng.choice((1000, 8 << 20, 8 << 20)),
        message_bytes=rng.choice((1, 300, 1 << 20)),
        return_after_s=rng.choice((0.5, 3.0, 3.0)),
        sync_s=rng.choice(((0.0005, 0.004), (0.0005, 0.004), (0.001, 0.08))),
        latency_s=rng.choice(((0.0005, 0.003), (0.0005, 0.003), (0.001, 0.04))),
        drop=rng.random() * 0.15 * lossy,
        duplicate=rng.random() * 0.15 * lossy,
        reorder=rng.random() * 0.15 * lossy,
        again=rng.choice((0.0, 0.0, 0.0, 0.2)),
        drift=rng.choice((0.0, 0.04)),
        wall_skew_s=rng.choice((0.0, 0.1, 1000.0)),
        clients=rng.choice((3, 5, 8)),
        think_s=rng.choice((0.005, 0.02, 0.05)),
        keys=rng.choice((1, 2, 4, 8)),
        pipeline_max=rng.choice((1, 3, 8)),
        value_bytes=rng.choice(((1,), (1, 1, 1, 200), (1, 1, 100, 1500))),
        kinds=rng.choice((
            ("string",), ("string", "counter"), ("string", "counter", "append", "group"),
            ("bits", "group", "counter"),
            ("string", "counter", "append", "group", "expiring"), ("string", "counter", "flush"),
        )),
        steps=rng.choice((10, 20, 30)),
        step_s=rng.choice((0.2, 0.5, 1.0)),
        faults=faults,
        sends_any_size=True,
    )  # fmt: skip
    if bias:
        parameters = replace(parameters, **bias | {"faults": faults | bias.get("faults", {})})
    else:
        parameters = _with_other_families(_with_variations(parameters, seed), seed)
        parameters = _with_read_bursts(_with_overload(_with_client_tasks(parameters, seed), seed), seed)
        parameters = _with_bulk_senders(_with_late_writes(_with_cross_shard_scripts(parameters, seed), seed), seed)
        parameters = _with_replacements(parameters, seed)
        parameters = _with_late_acks(parameters, seed)
    return _with_stable_leader(parameters) if parameters.leader_stays else parameters


def _with_variations(parameters: Parameters, seed: int) -> Parameters:
    """Adds the features that seeds of every family may have."""
    rng = random.Random(f"variations {seed}")
    if has(seed, "transactions"):
        parameters = replace(parameters, kinds=(*parameters.kinds, "transaction"), watch_delay_s=rng.choice((0.0, 0.3)))
    if has(seed, "large values"):
        parameters = replace(parameters, **LARGE_VALUES)
    if has(seed, "skewed clients"):
        parameters = replace(parameters, busy_per_s=2.0, skewed_clients=True)
    if has(seed, "one wrong clock"):
        parameters = replace(parameters, one_wrong_clock=True, drift=0.0)
    if has(seed, "long values"):
        parameters = replace(parameters, kinds=(*parameters.kinds, "long"))
    if has(seed, "bad disk") or has(seed, "corruption"):
        parameters = replace(parameters, cache_bytes=0, faults=parameters.faults | {"corruption": 5.0})
    if has(seed, "frozen clocks"):
        parameters = replace(parameters, clocks_freeze=True, faults=parameters.faults | {"paused leader": 3.0})
    return replace(
        parameters,
        sends_any_size=has(seed, "sends any size"),
        lease_nodes=parameters.lease_nodes[seed % 2 :: 2] if has(seed, "mixed read modes") else parameters.lease_nodes,
        inherits=has(seed, "legacy journals"),
        inline_sync=has(seed, "inline sync"),
        journal_idles=has(seed, "idle journal"),
        limits_pages=has(seed, "small page cache"),
        spool_data_multiple=1.0 if has(seed, "small spool") else 100.0,
        keydir=rng.choice(KEYDIRS),
    )


def _with_other_families(parameters: Parameters, seed: int) -> Parameters:
    # Other families would leave the seeds of these few requests.
    if seed in FEATURES["client tasks"].family:
        return parameters
    if seed in FEATURES["overload"].family:
        return replace(_with_more_kinds(parameters, seed), step_s=1.0)
    if seed in FEATURES["banks"].family:
        parameters = _with_migrations(_with_cross_shard_workload(parameters, seed), seed)
        return _with_cold_reads(_with_rocksdb(parameters, seed), seed)
    return _with_slow_links(_with_cold_reads(_with_rocksdb(_with_families(parameters, seed), seed), seed), seed)


def _with_families(parameters: Parameters, seed: int) -> Parameters:
    """Adds the workloads and faults that depend on the seed's range."""
    if has(seed, "stable leader"):  # the features below give leaders reasons to change
        return replace(_with_more_kinds(parameters, seed), leader_stays=True)
    if has(seed, "corruption") and has(seed, "lost copies"):
        return _with_lost_copies(parameters, seed)
    parameters = _with_changes(_with_mistakes(_with_more_kinds(parameters, seed), seed), seed)
    parameters = _with_migrations(_with_cross_shard_workload(parameters, seed), seed)
    parameters = _with_full_disks(_with_cut_link(_with_degraded_nodes(parameters, seed), seed), seed)
    return _with_corruption(parameters, seed)


def _with_more_kinds(parameters: Parameters, seed: int) -> Parameters:
    if has(seed, "scripts"):
        parameters = replace(parameters, kinds=(*parameters.kinds, "script", "script"))
    if has(seed, "collections") and not parameters.inherits:  # version 0.1.0 had no collections
        page_items = 4 if has(seed, "small pages") else Parameters.page_items
        parameters = replace(parameters, kinds=parameters.kinds + COLLECTIONS["kinds"], page_items=page_items)
    return parameters


def _with_mistakes(parameters: Parameters, seed: int) -> Parameters:
    if not has(seed, "mistakes") or "corruption" in parameters.faults:
        return parameters
    return replace(parameters, mistakes=True, faults=parameters.faults | MISTAKES)


def _with_changes(parameters: Parameters, seed: int) -> Parameters:
    """Adds membership changes. The simulation is longer and its workload lighter, so that several changes fit."""
    if not has(seed, "changes"):
        return parameters
    rng = random.Random(f"changes {seed}")
    if "corruption" in parameters.faults:  # a corrupt replica needs two others
        parameters = replace(parameters, replica_counts=(3, 5, 4))
    else:
        counts = rng.choice(((1, 3, 5, 3), (1, 3, 5, 3), (1, 3), (3, 5), (3, 4), (3,), (1, 2, 3, 4, 2)))
        parameters = replace(parameters, replica_counts=counts)
        if not parameters.mistakes and rng.random() < 0.6:
            parameters = replace(parameters, faults=parameters.faults | DATA_LOSS)
        if not (parameters.mistakes or parameters.inherits) and rng.random() < 0.3:
            parameters = replace(parameters, nodes=rng.choice((1, 1, 3)), replicas=1)
    return replace(
        parameters,
        requests={name: weight * rng.choice((0.2, 1, 1, 3)) for name, weight in REQUESTS.items()},
        request_s=rng.choice((0.3, 1.0)),
        aimed=rng.choice((0.02, 0.05, 0.15)),
        faults=parameters.faults | {"nothing": rng.choice((6.0, 80.0)), "heal": 14.0, "start": 18.0},
        one_wrong_clock=False,  # it takes three nodes to outvote a clock
        clients=min(parameters.clients, 4),
        think_s=rng.choice((0.05, 0.2, 0.5)),
        steps=rng.choice((20, 40)),
        step_s=2.0,
        **rng.choice(({}, {}, {}, {}, *({"appendfsync": each, "power_fails": False} for each in ("everysec", "no")))),
    )


def _with_replacements(parameters: Parameters, seed: int) -> Parameters:
    """Adds spare nodes, and failures that outlast a short `cluster-replace-after`."""
    if not (has(seed, "changes") and has(seed, "replacements")) or parameters.mistakes or parameters.replicas < 3:
        return parameters
    rng, faults = random.Random(f"replacements {seed}"), parameters.faults
    return replace(
        parameters,
        options=parameters.options | {"replace_after_s": rng.choice((1, 1, 2))},
        spares=rng.choice((1, 2)),
        replica_counts=(3,),
        request_s=rng.choice((4.0, 16.0)),
        aimed=rng.choice((0.01, 0.05)),
        faults=faults | {"lasting failure": sum(faults.values()) / 4},
        steps=min(parameters.steps, 20),
    )


def _with_cross_shard_workload(parameters: Parameters, seed: int) -> Parameters:
    """Replaces the workload with `workloads.cross_shard_workload`, and adds faults aimed at the steps of a round."""
    if not (has(seed, "cross-shard") or seed in FEATURES["banks"].family):
        return parameters
    rng = random.Random(f"cross-shard {seed}")
    kinds = rng.sample(("string", "string", "counter", "expiring", "hash", "list", "list"), rng.choice((1, 2, 4)))
    faults = parameters.faults | {"round step": rng.choice((0.5, 1, 3)) * sum(parameters.faults.values())}
    if not parameters.requests:  # clients are busy, and the cluster is available for most of the time
        parameters = replace(parameters, think_s=min(parameters.think_s, 0.02), steps=rng.choice((6, 12)), step_s=1.0)
        faults |= {"heal": 3 * faults["heal"], "start": 3 * faults["start"]}
    if parameters.nodes > 3 and rng.random() < 0.7:
        parameters = replace(parameters, nodes=3, replicas=min(parameters.replicas, 3))
    return replace(
        parameters,
        cross_shard=True,
        shards=rng.choice((2, 3, 3, 4)),
        kinds=(*(f"cross-shard {kind}" for kind in kinds * 3), *rng.choice(((), (), (), ("flush",)))),
        keys=rng.choice((1, 2, 4)),
        clients=min(parameters.clients, 5),
        pipeline_max=min(parameters.pipeline_max, 4),
        page_items=rng.choice((4, 4, Parameters.page_items)),
        watch_delay_s=rng.choice((0.0, 0.05)),
        faults=faults,
        steps=min(parameters.steps, 20),
        inherits=False,
    )


def _with_migrations(parameters: Parameters, seed: int) -> Parameters:
    """Adds shard changes to the cross-shard workload, and faults that are aimed at the steps of a migration."""
    if not (parameters.cross_shard and has(seed, "migrations")):
        return parameters
    rng = random.Random(f"migrations {seed}")
    requests = {name: weight * rng.choice((0.5, 1, 2)) for name, weight in SHARD_REQUESTS.items()}
    faults = parameters.faults | {"round step": 2.0, "missed gate": 10.0, "nothing": 6.0, "heal": 14.0, "start": 18.0}
    faults["migration step"] = rng.choice((0.5, 1, 3)) * sum(faults.values())
    if parameters.mib != Parameters.mib:  # a string is copied in chunks only if it exceeds 4 KiB
        parameters = replace(
            parameters, mib=2000, message_bytes=2000, window_bytes=16000, value_bytes=(1, 1, 1, 99, 1500, 5000)
        )
    parameters = replace(
        parameters,
        migrates=True,
        preloads=True,
        shards=rng.choice((1, 1, 2, 3)),
        part_rows=rng.choice((2, 8, 512)),
        databases=rng.choice(((0,), (0, 1), (15, 0, 1))),
        kinds=(*parameters.kinds, *rng.sample(("string", "long", "sorted set", "hash", "list", "expiring"), 2)),
        keys=rng.choice((2, 4)),
        clients=3,
        think_s=rng.choice((0.05, 0.15)),
        requests={name: weight / 8 for name, weight in parameters.requests.items()} | requests,
        request_s=1.0,
        aimed=min(parameters.aimed, 0.01),
        first_faults=("missed gate",) * has(seed, "missed gate"),  # a random one often follows the last handover
        faults=faults,
        steps=rng.choice((16, 24)),
        step_s=2.5,
        one_wrong_clock=False,
    )
    if LARGE_CLUSTER_FROM <= seed < DEGRADED_FROM:
        return _with_large_cluster(parameters)
    if rng.random() < 0.5:
        return replace(parameters, staging_s=0.5, kinds=(*parameters.kinds, *HIDDEN_KEY_KINDS))
    return parameters


def _with_degraded_nodes(parameters: Parameters, seed: int) -> Parameters:
    if not has(seed, "degraded nodes"):
        return parameters
    faults = {name: share * sum(parameters.faults.values()) for name, share in DEGRADATION.items()}
    return replace(parameters, degrades=True, faults=parameters.faults | faults)


def _with_cut_link(parameters: Parameters, seed: int) -> Parameters:
    if not has(seed, "cut link"):
        return parameters
    parameters = replace(parameters, keeps_link_cut=True)
    if parameters.requests or parameters.inherits:  # these have chosen their own shapes
        return parameters
    nodes, shards, replicas = random.Random(f"cut link {seed}").choice(
        ((3, 2, 3), (3, 3, 3), (4, 4, 3), (5, 3, 3), (5, 5, 3), (5, 3, 5))
    )
    return replace(parameters, nodes=nodes, shards=shards, replicas=replicas, steps=min(parameters.steps, 10))


def _with_full_disks(parameters: Parameters, seed: int) -> Parameters:
    """No directory is wiped or replaced, because a node needs space to start with a new one."""
    if not has(seed, "full disks"):
        return parameters
    faults = {name: weight for name, weight in parameters.faults.items() if name not in DATA_LOSS | MISTAKES}
    faults |= {name: share * sum(faults.values()) for name, share in FULL_DISKS.items()}
    return replace(parameters, fills_disks=True, faults=faults, mistakes=False)


def _with_corruption(parameters: Parameters, seed: int) -> Parameters:
    """Replaces the corruption of one node's live records with that of any byte on any node."""
    if not has(seed, "corruption"):
        return parameters
    faults = {name: weight for name, weight in parameters.faults.items() if name != "corruption"}
    faults |= {name: share * sum(faults.values()) for name, share in CORRUPTION.items()}
    return replace(
        parameters,
        corrupts=True,
        faults=faults,
        preloads=True,
        cache_bytes=Parameters.cache_bytes if has(seed, "read cache") else 0,
        segment_bytes=min(parameters.segment_bytes, 8192),
        inherits=False,
        keeps_link_cut=False,
        think_s=max(parameters.think_s, 0.05),
    )


def _with_lost_copies(parameters: Parameters, seed: int) -> Parameters:
    """Restricts the workload to strings, which a DEL removes without reading them."""
    parameters = _with_corruption(parameters, seed)
    faults = {name: share * sum(parameters.faults.values()) for name, share in LOST_COPIES.items()}
    kinds = tuple(kind for kind in parameters.kinds if kind != "flush")
    return replace(parameters, loses_copies=True, faults=parameters.faults | faults, kinds=kinds)


def _with_rocksdb(parameters: Parameters, seed: int) -> Parameters:
    """Runs RocksDB on all nodes, or on every second one."""
    if not has(seed, "rocksdb") or "corruption" in parameters.faults:  # that fault looks in Bitcask's keydir
        return parameters
    # Mistakes swap directories.
    is_mixed = has(seed, "mixed engines") and not (parameters.loses_copies or parameters.mistakes)
    return replace(parameters, rocksdb_nodes=ALL_NODES[:: 2 if is_mixed else 1])


def _with_cold_reads(parameters: Parameters, seed: int) -> Parameters:
    if not has(seed, "cold reads"):
        return parameters
    pairs = ("pair",) * random.Random(f"cold reads {seed}").choice((0, 1, len(parameters.kinds)))
    return replace(parameters, has_cold_reads=True, kinds=parameters.kinds + pairs, pipeline_max=3)


def _with_slow_links(parameters: Parameters, seed: int) -> Parameters:
    if not has(seed, "slow links"):
        return parameters
    return replace(
        parameters,
        slow_response_bytes=1000,
        kinds=(*parameters.kinds, "string"),
        value_bytes=(*parameters.value_bytes, 1500),
        faults=parameters.faults | {"slow link": 0.3 * sum(parameters.faults.values())},
    )


def _with_client_tasks(parameters: Parameters, seed: int) -> Parameters:
    """Adds the tasks that check a connection's order."""
    if not has(seed, "client tasks") or parameters.loses_copies or seed in FEATURES["banks"].family:
        return parameters
    rng = random.Random(f"order {seed}")
    if not (parameters.requests or parameters.cross_shard or parameters.keeps_link_cut):
        parameters = replace(parameters, shards=rng.choice((1, 2, 3, 3)))
    notifies, is_ordered = has(seed, "notifications"), has(seed, "ordered pipelines")
    tasks = MESSAGE_TASKS + CACHE_TASKS + QUEUE_TASKS + EFFECT_TASKS + ("notified subscriber",) * notifies
    if has(seed, "shared commits"):
        tasks += ("batch worker",) + ("waiting pipeliner",) * is_ordered
    return replace(
        parameters,
        tasks=tasks + DELIVERY_TASKS + KEYSPACE_TASKS + PIPELINE_TASKS * is_ordered,
        task_think_s=rng.choice((0.3, 0.6) if parameters.requests else (0.05, 0.15)),
        options={"ordered_pipelines": is_ordered} | (NOTIFICATIONS if notifies else {}),
        clients=2,
        think_s=max(parameters.think_s, 0.05),
        kinds=tuple(kind for kind in parameters.kinds if kind != "flush"),
        faults=parameters.faults | {name: 3 * parameters.faults[name] for name in ("heal", "start")},
        step_s=max(parameters.step_s, 1.0),
        inherits=False,
    )


def _with_overload(parameters: Parameters, seed: int) -> Parameters:
    """Makes commands costly."""
    if not has(seed, "overload"):
        return parameters
    rng = random.Random(f"overload {seed}")
    parameters = replace(
        parameters,
        cost_s=rng.choice((0.01, 0.02, 0.05)),
        costly_share=rng.choice((0.2, 0.5, 0.9)),
        pipeline_max=max(parameters.pipeline_max, 4),
        kinds=parameters.kinds + ("pair",) * (has(seed, "pairs") * len(parameters.kinds)),
        faults=parameters.faults | {name: parameters.faults[name] + more for name, more in OVERLOAD_FAULTS.items()},
        gives_up=rng.choice((0.05, 0.4)),
        slow_run_s=rng.choice((0.003, 0.01, Parameters.slow_run_s)),
        skewed_clients=parameters.skewed_clients or rng.random() < 0.5,
    )
    if parameters.loses_copies or parameters.inherits or rng.random() < 0.25:
        return parameters
    return replace(
        parameters,
        tasks=parameters.tasks + ("slow sender",) * rng.choice((3, 6)),
        kinds=tuple(kind for kind in parameters.kinds if kind != "flush"),
    )


def _with_late_acks(parameters: Parameters, seed: int) -> Parameters:
    """Lets followers apply entries long before their leader does."""
    if not has(seed, "late acks") or parameters.mistakes:  # each mistake is rare enough already
        return parameters
    return replace(parameters, faults=parameters.faults | {"late acks": 0.3 * sum(parameters.faults.values())})


def _with_late_writes(parameters: Parameters, seed: int) -> Parameters:
    """Adds clients that carry on after a timeout, and links that deliver their requests after it."""
    if not has(seed, "late writes") or parameters.shards == 1 or parameters.loses_copies or parameters.inherits:
        return parameters
    return replace(
        parameters,
        tasks=parameters.tasks + ("overwriter",) * 3 + ("taker",) * 2,
        kinds=tuple(kind for kind in parameters.kinds if kind != "flush"),
        faults=parameters.faults | {"stalled link": 0.3 * sum(parameters.faults.values())},
    )


def _with_bulk_senders(parameters: Parameters, seed: int) -> Parameters:
    """Adds clients that send before they read or leave, and links that keep their input waiting."""
    if not has(seed, "bulk senders") or parameters.loses_copies or parameters.inherits:
        return parameters
    return replace(
        parameters,
        tasks=parameters.tasks + ("bulk sender",) * 2,
        kinds=tuple(kind for kind in parameters.kinds if kind != "flush"),
        faults=parameters.faults | {"stalled link": 0.3 * sum(parameters.faults.values())},
    )


def _with_read_bursts(parameters: Parameters, seed: int) -> Parameters:
    """Adds simultaneous MGETs of strings across shards."""
    if not has(seed, "read bursts"):
        return parameters
    strings = ("cross-shard string", "cross-shard expiring", "cross-shard counter")
    return replace(parameters, burst_kinds=tuple(kind for kind in strings if kind in parameters.kinds))


def _with_cross_shard_scripts(parameters: Parameters, seed: int) -> Parameters:
    """Adds banks, and the conditions for direct calls. Unless a feature interferes, placement gathers the leaders."""
    if not parameters.cross_shard:
        return parameters
    if has(seed, "banks"):  # a script needs all its shards, so the cluster must be available more often
        faults = parameters.faults
        faults = faults | {name: faults[name] + sum(faults.values()) / 2 for name in ("heal", "start")}
        parameters = replace(parameters, kinds=parameters.kinds + ("bank",) * len(parameters.kinds), faults=faults)
    return replace(
        parameters,
        gathers_leaders=has(seed, "gathered leaders"),
        options=parameters.options | ({"follow_clients": False} if has(seed, "no following") else {}),
        slows_scripts=has(seed, "slow scripts"),
        script_fault_s=parameters.step_s if has(seed, "script faults") else 0.0,
    )


def _with_large_cluster(parameters: Parameters) -> Parameters:
    """Adds one shard to a large cluster. It is short, because every new map costs a message per pair of nodes."""
    return replace(
        parameters, nodes=LARGE_CLUSTER_NODES, shards=3, replicas=5, requests={"add shard": 1.0}, requests_max=1,
        request_s=0.2, steps=10, step_s=1.3, first_faults=("missed gate", "migration step", "migration step"),
    )  # fmt: skip


def _with_stable_leader(parameters: Parameters) -> Parameters:
    """Restricts the faults to one follower's links, so that the leader has no reason to change."""
    return replace(
        parameters, nodes=3, shards=1, replicas=3, drop=0.0, duplicate=0.0, reorder=0.0, again=0.0,
        latency_s=Parameters.latency_s, sync_s=Parameters.sync_s, return_after_s=1e9, steps=16, step_s=1.0,
        faults={"isolated follower": 2.0, "heal": 1.0},
    )  # fmt: skip
