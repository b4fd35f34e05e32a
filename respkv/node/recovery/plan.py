"""Derives the cluster that `respkv recover` builds from the *survivors*: summaries of the remaining data directories.

`respkv recover` is the offline command that rebuilds a cluster which has lost its majority. All functions here are
pure, so every host that is given the same summaries computes the same plan.

The *cluster map* is the replicated record of the cluster's nodes and of each shard's replicas.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import combinations

import msgspec
from msgspec.structs import replace

from respkv.cluster.map import MEMBERSHIP_VERSION, ClusterMap
from respkv.cluster.planner import Refused
from respkv.node.recovery.slot_owners import SlotPlan, latest_topology, reconcile
from respkv.node.recovery.survey import Survivor


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What every surviving directory is rewritten to.

    Attributes:
        map: the cluster map of the recovered cluster. The first replica of each shard becomes its only voter, and then
            copies its data to the others.
        term: a Raft term that is higher than any that the survivors have recorded.
        recreated: the shards that have no surviving replica, and start empty.
        slots: how the shards are made to agree with the slots and slot epochs in `map`.
    """

    map: ClusterMap
    term: int
    recreated: tuple[int, ...] = ()
    slots: SlotPlan = SlotPlan()


def newest_map(survivors: Sequence[Survivor]) -> ClusterMap:
    """Returns the newest cluster map that any survivor knows."""
    return max(survivors, key=lambda each: (each.map.revision, each.node)).map


def make_plan(survivors: Sequence[Survivor]) -> Plan:
    """Returns the plan for these survivors, in whatever order they are given.

    Raises Refused unless they are distinct members of one cluster.
    """
    for one, other in combinations(survivors, 2):
        _check_pair(one, other)
    before = newest_map(survivors)
    by_node = {each.node: each for each in survivors}
    if outsiders := sorted(by_node.keys() - set(before.node_ids)):
        raise Refused(f"node {outsiders[0]} is not a member of the cluster {', '.join(before.node_ids)}; leave it out")
    survivors = [by_node[node] for node in before.node_ids if node in by_node]
    topology = latest_topology(before, (one.slots for each in survivors for one in each.contents.replicas.values()))
    topology = topology.with_nodes(node for node in topology.nodes if node.id in by_node)
    held = {shard for each in survivors for shard in each.contents.replicas}
    # A shard without slots is kept if a replica survives: the survivors' maps may lack a handover to it.
    kept = {each.id for each in topology.live_shards if each.tokens or each.id in held}
    shards = tuple(
        replace(each, replicas=_place(each.id, each.replicas, survivors) if each.id in kept else ())
        for each in topology.shards
    )
    summaries = {
        each.id: by_node[each.replicas[0]].contents.replicas[each.id].slots for each in shards if each.id in kept & held
    }
    known = [each.map.topology for each in sorted(survivors, key=lambda each: -each.map.revision)]
    topology, slots = reconcile(replace(topology, shards=shards), summaries, known)
    cluster_map = ClusterMap(
        revision=before.revision + 1,
        version=max(before.version, MEMBERSHIP_VERSION),
        cluster=hashlib.sha256(" ".join(each.nonce for each in survivors).encode()).hexdigest()[:24],
        former_clusters=(*before.former_clusters, max(each.cluster for each in survivors)),
        founding=before.founding,
        topology=topology,
        zones={node: zone for node, zone in before.zones.items() if node in by_node},
        removed=(*before.removed, *(node for node in before.node_ids if node not in by_node)),
    )
    return Plan(
        map=cluster_map,
        term=max(each.contents.term for each in survivors) + 1,
        recreated=tuple(sorted(kept - held)),
        slots=slots,
    )


def _place(shard: int, before: tuple[str, ...], survivors: Sequence[Survivor]) -> tuple[str, ...]:
    """Returns a shard's new replicas: the one with the most recent log, then the other survivors that had one.

    `before` holds the ids of the nodes that had a replica before the recovery.
    """
    replicas = {each.node: each.contents.replicas[shard] for each in survivors if shard in each.contents.replicas}
    kept = [node for node in before if any(each.node == node for each in survivors)]
    nodes = list(dict.fromkeys((*kept, *replicas))) or [survivors[shard % len(survivors)].node]
    nodes.sort(key=lambda node: (replicas[node].term, replicas[node].index) if node in replicas else (), reverse=True)
    return tuple(nodes[: len(before)])


def _check_pair(one: Survivor, other: Survivor) -> None:
    """Raises Refused unless the two are different nodes of one cluster."""
    for newer, older in ((one, other), (other, one)):
        if older.cluster in newer.map.former_clusters:
            raise Refused(
                f"node {newer.node} belongs to a cluster that was already recovered without this directory of"
                f" {older.node}; leave one of them out"
            )
    if not _share_history(one, other):
        raise Refused(f"the directories of {one.node} and {other.node} belong to different clusters; leave one out")
    if one.node == other.node:
        raise Refused(f"two directories belong to node {one.node}; pass only the more recent one")


def _share_history(one: Survivor, other: Survivor) -> bool:
    if one.cluster and other.cluster:
        return one.cluster == other.cluster
    # Without a cluster id, the evidence is the configuration and the journals that the two remember of each other.
    recognized = [a.met[b.node] == b.incarnation for a, b in ((one, other), (other, one)) if b.node in a.met]
    return one.map.founding == other.map.founding and (any(recognized) or not recognized)
