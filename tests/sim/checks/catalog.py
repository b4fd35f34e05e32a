"""The names of the checks, and the seeds that can run each.

A check *runs*, and is counted in `World.checks`, when it has something to judge: the check of `WATCH` does not run in
a seed without a watched transaction. `DIRECT_CALLS` counts the direct calls, whose results the history checks.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum

from tests.sim.parameters import Parameters


class Check(StrEnum):
    ELECTION_SAFETY = "election safety"
    LEADER_COMPLETENESS = "leader completeness"
    LOG_MATCHING = "log matching"
    STATE_MACHINE_SAFETY = "state machine safety"
    COMMITMENT = "commitment"
    MATCH_INDEX = "match index"
    CONFIGURATION_EPOCH = "configuration epoch"
    CONFIGURATION_IN_LOG = "configuration in the log"
    MAP_AGREEMENT = "map agreement"
    LEASE_HOLDER_CURRENT = "lease holder is current"
    LEASE_EXCLUSIVITY = "lease exclusivity"
    READ_FRESHNESS = "read freshness"
    CLOCK_RATE = "clock rate"
    WRONG_CLOCK = "wrong wall clock"
    LEADER_STAYS = "leader stays"
    RETRIES = "retries until the deadline"
    WRONG_DIRECTORY = "wrong directory"
    RUN_ALONE = "directory may not run alone"
    SLOT_WRITES = "writes to owned slots"
    HANDOVER = "one owner after a handover"
    SLOTS_MATCH_MAP = "slots match the map"
    BLOCKING_READS = "blocking reads"
    COLD_READ_ORDER = "order of cold reads"
    JOURNAL_DAMAGE = "journal damage is noticed"
    REPAIR = "replicas are repaired"
    LAST_COPY = "last copy is kept"
    CHANGES_END = "changes end"
    LEADERSHIP_SETTLES = "leadership settles"
    DEGRADED_WRITES = "writable despite a degraded node"
    CUT_LINK_WRITES = "writable despite a cut link"
    HALTED_RESENDS = "resends to a halted replica"
    CONVERGENCE = "convergence"
    EXPIRY = "expired keys are removed"
    WATCH = "watched keys"
    LIST_ELEMENTS = "list elements"
    LINEARIZABILITY = "linearizability"
    CONSERVATION = "money is conserved"
    DIRECT_CALLS = "direct calls"
    MESSAGE_ORDER = "order of messages"
    PIPELINE_ORDER = "order of pipelines"
    NOTIFICATION_ORDER = "order of notifications"
    INVALIDATION_ORDER = "order of invalidations"
    DELIVERY = "every message or a disconnect"
    OWN_WRITE = "own write invalidated"
    CACHE = "cache is current"
    KEYSPACE_READ = "keyspace read"
    ABANDONED_POP = "abandoned pop"
    DROPPED_COMMANDS = "dropped commands"
    LATE_WRITES = "writes after a timeout"
    POPS = "popped elements arrive"
    UNREAD_PIPELINES = "pipelines sent before reading"
    DEPARTED_PREFIX = "prefix of an abandoned pipeline"
    DEPARTED_WRITES = "writes after an abandoned pipeline"


def _has_task(name: str) -> Callable[[Parameters], bool]:
    return lambda parameters: name in parameters.tasks


def _has_kind(*names: str) -> Callable[[Parameters], bool]:
    return lambda parameters: any(name in parameters.kinds for name in names)


def _expects(*faults: str) -> Callable[[Parameters], bool]:
    """The seed injects at least one of these faults, on average."""
    return lambda each: each.steps * sum(each.faults.get(name, 0) for name in faults) >= sum(each.faults.values())


# What a seed needs for a check. Any seed may run the others.
_NEEDS: dict[Check, Callable[[Parameters], object]] = {
    Check.MATCH_INDEX: lambda each: each.appendfsync == "always",
    Check.CONFIGURATION_EPOCH: lambda each: each.requests,
    Check.CONFIGURATION_IN_LOG: lambda each: each.requests,
    Check.LEASE_HOLDER_CURRENT: lambda each: each.lease_nodes,
    Check.LEASE_EXCLUSIVITY: lambda each: each.lease_nodes,
    Check.WRONG_CLOCK: lambda each: each.one_wrong_clock,
    Check.LEADER_STAYS: lambda each: each.leader_stays,
    Check.WRONG_DIRECTORY: _expects("swap directories", "copy directory", "run alone"),
    Check.RUN_ALONE: lambda each: not each.requests and _expects("run alone")(each),
    Check.SLOT_WRITES: lambda each: each.migrates,
    Check.HANDOVER: lambda each: each.migrates,
    Check.SLOTS_MATCH_MAP: lambda each: each.migrates,
    Check.BLOCKING_READS: lambda each: each.has_cold_reads,
    Check.COLD_READ_ORDER: lambda each: each.has_cold_reads,
    Check.JOURNAL_DAMAGE: lambda each: each.appendfsync == "always" and _expects("corrupt journals")(each),
    Check.REPAIR: lambda each: each.corrupts,
    Check.LAST_COPY: lambda each: each.loses_copies,
    Check.CHANGES_END: lambda each: each.requests,
    Check.LEADERSHIP_SETTLES: lambda each: each.requests or each.corrupts,
    Check.DEGRADED_WRITES: lambda each: each.degrades,
    Check.CUT_LINK_WRITES: lambda each: each.keeps_link_cut,
    Check.HALTED_RESENDS: lambda each: each.fills_disks,
    Check.EXPIRY: _has_kind("expiring", "cross-shard expiring"),
    Check.WATCH: lambda each: "transaction" in each.kinds or each.cross_shard,
    Check.LIST_ELEMENTS: _has_kind("list", "cross-shard list"),
    Check.CONSERVATION: _has_kind("bank"),
    Check.DIRECT_CALLS: lambda each: each.gathers_leaders and "bank" in each.kinds,
    Check.MESSAGE_ORDER: _has_task("subscriber"),
    Check.PIPELINE_ORDER: _has_task("pipeliner"),
    Check.NOTIFICATION_ORDER: _has_task("notified subscriber"),
    Check.INVALIDATION_ORDER: _has_task("caching subscriber"),
    Check.DELIVERY: _has_task("listener"),
    Check.OWN_WRITE: _has_task("caching writer"),
    Check.CACHE: _has_task("caching reader"),
    Check.KEYSPACE_READ: _has_task("renamer"),
    Check.ABANDONED_POP: _has_task("worker"),
    Check.DROPPED_COMMANDS: _has_task("slow sender"),
    Check.LATE_WRITES: _has_task("overwriter"),
    Check.POPS: _has_task("taker"),
    Check.UNREAD_PIPELINES: _has_task("bulk sender"),
    Check.DEPARTED_PREFIX: _has_task("bulk sender"),
    Check.DEPARTED_WRITES: _has_task("bulk sender"),
}


def may_reach(parameters: Parameters, name: str) -> bool:
    """Whether a seed with these parameters may run the check `name`. For an event's name, any seed may."""
    return name not in _NEEDS or bool(_NEEDS[Check(name)](parameters))
