"""The seeds of each family that the test suite runs, and what they must reach."""

from __future__ import annotations

from tests.sim.checks.catalog import Check
from tests.sim.parameters import (
    BANKS_FROM,
    BULK_SENDERS_FROM,
    CHANGES_FROM,
    COLD_FROM,
    COMBINED_FROM,
    CORRUPTION_FROM,
    CROSS_SHARD_FROM,
    CUT_LINK_FROM,
    DEGRADED_FROM,
    FULL_DISK_FROM,
    LOST_BLOCKS_FROM,
    LOST_COPIES_FROM,
    MIGRATIONS_FROM,
    ORDER_FROM,
    OVERLOAD_FROM,
    READ_BURSTS_FROM,
    REPLACEMENTS_FROM,
    ROCKSDB_FROM,
    SLOW_LINKS_FROM,
    STABLE_LEADER_FROM,
)

CI_SEEDS = 1  # of each family

_MIGRATION_STEPS = ("import", "part", "gate", "release", "handover", "drop")
_REPAIRS = ("corrupt record", "corrupt journal frame", "keys_rewritten", "data_file_repaired", "journal_salvaged")

# The first seed, the number of seeds, and the events and checks that they must reach; the `CI_SEEDS` only the first.
# Further seeds run until they have. The seeds are fixed, so that the suite is repeatable. `make sim` explores new ones.
FAMILIES = {
    "basic": (
        60,
        20,
        ("ran ahead", "joined an entry in flight", "applied beside an execution", "is killed", "loses power"),
    ),
    "members": (CHANGES_FROM, 12, ("fault after", "completed: shard", "completed: node", "loses its disk")),
    "replacements": (REPLACEMENTS_FROM + 7, 8, ("change_requested", "completed: replace", "cancelled: replace")),
    "cross-shard": (
        CROSS_SHARD_FROM + 47,
        10,
        (
            "prepare_committed",
            "fault after prepare",
            "fault after decision",
            "fault after settle",
            "abort_proposed",
            "read_confirmed",
        ),
    ),
    "migrations": (
        MIGRATIONS_FROM + 6,
        12,
        (
            *("migration_copied", "completed: shard add", "completed: shard remove", "cancelled: shard"),
            *(f"fault after {step}" for step in _MIGRATION_STEPS),
            *("misses the gate", "refused as outdated", "hidden key masked"),
        ),
    ),
    "degraded": (DEGRADED_FROM, 4, ("node_degraded", "leadership_given_up", Check.DEGRADED_WRITES)),
    "cut link": (
        CUT_LINK_FROM + 2,
        6,
        (Check.CUT_LINK_WRITES, "coordinator_cannot_reach_shard", Check.LEADERSHIP_SETTLES),
    ),
    "full disk": (
        FULL_DISK_FROM,
        6,
        ("replica_halted", "replica_resumed", Check.LEADERSHIP_SETTLES, Check.DEGRADED_WRITES),
    ),
    "corruption": (CORRUPTION_FROM + 4, 12, (*_REPAIRS, "migration_copied")),
    "lost copies": (
        LOST_COPIES_FROM + 7,
        8,
        ("corrupt copies", "key_unavailable", "keys_rewritten", "damaged_files_kept"),
    ),
    "rocksdb": (
        ROCKSDB_FROM + 3,
        30,
        ("corrupt block", "corrupt table file", "corrupt record", "snapshot_installed", "loses power"),
    ),
    "lost blocks": (LOST_BLOCKS_FROM + 4, 29, ("corrupt copies", "damaged_files_kept")),
    "combinations": (COMBINED_FROM + 24, 4, ("completed: shard", Check.REPAIR, Check.DEGRADED_WRITES)),
    "cold reads": (COLD_FROM + 52, 8, ("cold read", "evicted after its fetch", "reads hang", "migration_copied")),
    "slow links": (SLOW_LINKS_FROM + 6, 6, ("large response on a slow link",)),
    "connection order": (
        ORDER_FROM + 23,
        12,
        (
            *(Check.ABANDONED_POP, "read after a message", "read after a write", Check.OWN_WRITE),
            *(Check.CACHE, "notification received", "invalidation received"),
        ),
    ),
    "overload": (
        OVERLOAD_FROM + 12,
        16,
        ("turn taken", "batch dropped", "batch cut", "batch divided", "told of a drop", "refused as dropped"),
    ),
    "read bursts": (READ_BURSTS_FROM + 224, 1, ("read group",)),
    "stable leader": (STABLE_LEADER_FROM + 2, 4, (Check.LEADER_STAYS,)),
    "bulk senders": (BULK_SENDERS_FROM, 8, (Check.DEPARTED_WRITES, Check.UNREAD_PIPELINES, Check.DEPARTED_PREFIX)),
    "banks": (
        BANKS_FROM + 4,
        12,
        (
            *(Check.DIRECT_CALLS, Check.CONSERVATION, "transfer during a script", "script killed"),
            *("coordinator replaced during a script", "fault after script call", "cold read", "migration_copied"),
        ),
    ),
}

# The first seeds of the others take three times as long, and run with their campaigns.
CI_FAMILIES = [name for name in FAMILIES if name not in ("combinations", "corruption", "slow links")]
