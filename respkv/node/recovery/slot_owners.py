"""Gives every slot one owner when recovered shards have returned to different moments of a slot migration.

A slot's *claimant* is a shard that holds a complete copy of it. A slot can have two claimants if one is from before a
handover and the other from after it; the one with the higher slot epoch owned the slot last, and keeps it. A handover
that only the target has prepared may never have committed, so it counts only if there is no other claimant. A slot
without one stays where the cluster map has it, and starts empty.

All functions here are pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from respkv.cluster import ring
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.control.planning.migration import after_handover
from respkv.keyspace.hash_slot import SLOTS, as_ranges
from respkv.node.recovery.slot_state import Ranges, SlotRewrite, SlotSummary, slots_in


class SlotPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a recovery does about slots.

    Attributes:
        rewrites: by shard; only for the shards that have taken part in a migration or whose slots change.
        moved: for the slots that get another owner than the map's: the map's owner, the new one, and their number.
        unclaimed: by owner, the slots of which no surviving replica has a complete copy with any key.
        mismatched: for each shard whose slot epoch differs from the map's: its own, and the map's.
    """

    rewrites: dict[int, SlotRewrite] = {}
    moved: tuple[tuple[int, int, int], ...] = ()
    unclaimed: dict[int, Ranges] = {}
    mismatched: dict[int, tuple[int, int]] = {}


class Reconciled(NamedTuple):
    topology: Topology
    slots: SlotPlan


def latest_topology(cluster_map: ClusterMap, replicas: Iterable[SlotSummary]) -> Topology:
    """Returns the map's topology, or the next one if a replica shows that the map's migration was handed over."""
    migration = cluster_map.copying
    if migration is not None and any(each.handed_over == migration.id for each in replicas):
        return after_handover(cluster_map, migration.id).topology
    return cluster_map.topology


def reconcile(topology: Topology, replicas: Mapping[int, SlotSummary], known: Sequence[Topology]) -> Reconciled:
    """Returns `topology` with the slots and slot epochs that the shards will have, and how to rewrite the shards.

    `replicas` summarizes the replica that each shard keeps; a live shard that is not in it starts empty. `known` are
    the topologies of all survivors, newest first.
    """
    claimant = _claimants(topology, replicas, known)
    table = [claimant.get(slot, owner) for slot, owner in enumerate(topology.slots)]
    if 0 not in table:  # shard 0 must own a slot, preferably one without keys
        slot = min(range(SLOTS), key=claimant.__contains__)
        claimant.pop(slot, None)
        table[slot] = 0
    moved = Counter((old, new) for old, new in zip(topology.slots, table, strict=True) if old != new)
    rewritten = {shard for pair in moved for shard in pair}
    rewritten |= {shard for shard, summary in replicas.items() if summary.has_record}
    rewritten |= {shard.id for shard in topology.live_shards if shard.slot_epoch}
    epoch = max([topology.epoch, *(summary.epoch + 1 for summary in replicas.values())])
    tokens = ring.tokens_for(table, len(topology.shards)) if moved else [shard.tokens for shard in topology.shards]
    shards = tuple(
        replace(shard, tokens=tokens[shard.id], slot_epoch=epoch if shard.id in rewritten else shard.slot_epoch)
        for shard in topology.shards
    )
    kept = _by_shard(claimant)
    plan = SlotPlan(
        rewrites={shard: SlotRewrite(epoch=epoch, kept=kept.get(shard, ())) for shard in sorted(rewritten)},
        moved=tuple((*pair, count) for pair, count in sorted(moved.items())),
        unclaimed=_by_shard({slot: table[slot] for slot in range(SLOTS) if slot not in claimant}),
        mismatched={
            shard: (summary.epoch, topology.shards[shard].slot_epoch)
            for shard, summary in sorted(replicas.items())
            if summary.epoch != topology.shards[shard].slot_epoch
        },
    )
    return Reconciled(replace(topology, epoch=epoch, shards=shards), plan)


def _claimants(topology: Topology, replicas: Mapping[int, SlotSummary], known: Sequence[Topology]) -> dict[int, int]:
    """Returns the shard that keeps its copy of each slot that has a claimant."""
    claimant: dict[int, int] = {}
    by_age = sorted(replicas.items(), key=lambda item: (item[1].epoch, item[0]))
    for shard, summary in by_age:
        claimant |= dict.fromkeys(slots_in(summary.acquiring), shard)
    for shard, summary in by_age:
        claimant |= dict.fromkeys(complete_slots(shard, summary, (topology, *known)), shard)
    return claimant


def complete_slots(shard: int, summary: SlotSummary, known: Sequence[Topology]) -> set[int]:
    """Returns the slots that a replica owned. Without a map of its slot epoch, only those with keys are known."""
    by_epoch = {each.shards[shard].slot_epoch: each for each in reversed(known) if shard < len(each.shards)}
    if summary.epoch in by_epoch:
        return slots_in(by_epoch[summary.epoch].ranges(shard))
    if summary.prepared_epoch is not None and summary.prepared_epoch in by_epoch:
        after = slots_in(by_epoch[summary.prepared_epoch].ranges(shard))
        return after - slots_in(summary.acquiring) | slots_in(summary.releasing) | slots_in(summary.populated)
    return slots_in(summary.populated)


def _by_shard(owners: Mapping[int, int]) -> dict[int, Ranges]:
    slots: dict[int, list[int]] = {}
    for slot in sorted(owners):
        slots.setdefault(owners[slot], []).append(slot)
    return {shard: as_ranges(own) for shard, own in sorted(slots.items())}
