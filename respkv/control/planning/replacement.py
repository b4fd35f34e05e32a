"""Decides when the cluster moves the replicas of a lost member by itself, and where to.

A member is *down* if no connected node reaches it, and *lost* once most connected nodes report that it has been down
for their `cluster-replace-after`. Its *replacement* is an ordinary change that removes no node. Nobody confirms its
plan, so it is stricter than an operator's: a new replica must fit on its node, and must not cost its shard a zone.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from respkv.cluster.map import REPLACEMENT_TITLE, Change, ClusterMap, Placement
from respkv.cluster.reports import Report, ReportView, Size
from respkv.control.planning import planner, steps
from respkv.control.planning.placement import Choice, balance_leaders, choose_replicas
from respkv.control.planning.planner import Decision, Refused

_ADD_NODE: Final = f"start it, or add a node with {planner.JOIN_HINT} and run `respkv node replace {{}} NEW`"


def down_members(cluster_map: ClusterMap, view: ReportView) -> list[str]:
    """Returns the members that neither this node nor any node connected to it reaches."""
    absent = (node for node in cluster_map.node_ids if not view.is_alive(node))
    return [node for node in absent if all(node in report.unreachable for report in view.reports.values())]


def outage(cluster_map: ClusterMap, down: list[str]) -> str:
    """Returns why the absence of the members `down` is more than the loss of some machines, or ""."""
    for shard in cluster_map.topology.live_shards:
        if 2 * sum(node in down for node in shard.replicas) >= len(shard.replicas):
            return f"shard {shard.id} has no majority"
    # A node that has been replaced stays a member, and must not keep the next one from being replaced.
    empty = sum(not cluster_map.topology.shards_of(node) for node in down)
    members = len(cluster_map.node_ids)
    if 3 * (len(down) - empty) > members - empty or 2 * len(down) >= members:
        return f"{len(down)} of {members} nodes are down, which looks like a network partition"
    return ""


def review(cluster_map: ClusterMap, view: ReportView, *, may_begin: bool) -> Decision:
    """Returns the decision that begins or stops a replacement, or forgets a cancellation, or else changes nothing."""
    change, cancelled = cluster_map.change, cluster_map.cancelled_replacements or ()
    if (kept := tuple(node for node in cancelled if _is_absent(cluster_map, view, node))) != cancelled:
        lines = [f"{node} has returned or was removed" for node in cancelled if node not in kept]
        return planner.decide(
            cluster_map, replace(cluster_map, cancelled_replacements=kept or UNSET), "allow replacement", lines
        )
    if change is not None and (reason := _reason_to_stop(cluster_map, change, view)):
        stopped = replace(cluster_map, change=replace(change, is_cancelled=True, rolls_back=True))
        return planner.decide(cluster_map, stopped, f"cancel {change.title}", [reason])
    if may_begin:
        for node in down_members(cluster_map, view):
            if _is_lost(node, view) and (decision := _begin(cluster_map, view, node)):
                return decision
    return planner.already_done(cluster_map, "review replacements", "nothing is due")


def outlooks(cluster_map: ClusterMap, view: ReportView) -> dict[str, str]:
    """Returns, for each member that is down, a sentence with what happens to its replicas and the next command."""
    return {node: _outlook(cluster_map, view, node) for node in down_members(cluster_map, view)}


def _outlook(cluster_map: ClusterMap, view: ReportView, node: str) -> str:
    change = cluster_map.change
    if change is not None and node in (change.replaced, *change.leaving) and not change.is_cancelled:
        return f"the replicas of {node} are being moved: follow that with `respkv change status`"
    if not cluster_map.topology.shards_of(node):
        return f"{node} holds no replica: start it, or if it is lost for good, run `respkv node remove {node}`"
    try:
        goal = _goal(cluster_map, view, node)
    except Refused as refusal:
        return str(refusal)
    targets = {each for before, after in zip(cluster_map.placement, goal, strict=True) for each in {*after} - {*before}}
    delays_s = sorted(report.replace_after_s for report in view.reports.values())
    return (
        f"the replicas of {node} move to {', '.join(sorted(targets))}, if they fit, once it has been down for"
        f" {delays_s[len(delays_s) // 2]} s (cluster-replace-after): {_remedy(cluster_map, view, node)}"
    )


def _is_absent(cluster_map: ClusterMap, view: ReportView, node: str) -> bool:
    return node in cluster_map.node_ids and not view.is_alive(node)


def _is_lost(node: str, view: ReportView) -> bool:
    """A majority decides, so that one node's restart does not delay a replacement, nor its clock hasten one."""
    return 2 * sum(node in report.lost for report in view.reports.values()) > len(view.versions)


def _begin(cluster_map: ClusterMap, view: ReportView, node: str) -> Decision | None:
    if not cluster_map.topology.shards_of(node) or not _is_settled(cluster_map, view):
        return None
    try:
        return planner.begin(cluster_map, view, REPLACEMENT_TITLE + node, _goal(cluster_map, view, node))
    except Refused:  # `outlooks` tells the operator
        return None


def _is_settled(cluster_map: ClusterMap, view: ReportView) -> bool:
    """Whether all connected nodes have measured their room, and each shard has a leader and the map's replicas."""
    shards = cluster_map.topology.live_shards
    return all(view.reports.get(node, Report()).room is not None for node in view.versions) and all(
        shard.id in view.leaders and set(view.leaders[shard.id][1].voters) <= set(shard.replicas) for shard in shards
    )


def _goal(cluster_map: ClusterMap, view: ReportView, node: str) -> Placement:
    """Returns the placement that moves as many replicas off `node` as fit elsewhere. Raises `Refused` if none may."""

    def refused(reason: str, remedy: str = "") -> Refused:
        return Refused(f"{node} is not replaced, because {reason}: {remedy or _remedy(cluster_map, view, node)}")

    planner.require_founded(cluster_map)
    for shard in cluster_map.topology.live_shards:
        planner.require_quorum(cluster_map, view, shard.id)
    if reason := outage(cluster_map, down_members(cluster_map, view)):
        raise refused(reason)
    if cluster_map.change is not None:
        raise refused(f"`{cluster_map.change.title}` is running", "follow that with `respkv change status`")
    if node in (cluster_map.cancelled_replacements or ()):
        raise refused("that was cancelled")
    if off := sorted(name for name, report in view.reports.items() if not report.replace_after_s):
        raise refused(f"cluster-replace-after is 0 or unsupported on {', '.join(off)}")
    goal = _place(cluster_map, view, node)
    if goal == cluster_map.placement:
        reason = "no other node can take its replicas"
        if any(_eligible(cluster_map, shard.replicas, node, view) for shard in cluster_map.topology.shards_of(node)):
            reason = "the other nodes lack the disk space or memory"
        elif _has_spares(cluster_map, view, node):
            reason = "the other nodes are in zones that its shards already use"
        raise refused(reason, _ADD_NODE.format(node))
    return goal


def _remedy(cluster_map: ClusterMap, view: ReportView, node: str) -> str:
    if _has_spares(cluster_map, view, node):
        return f"start it, or if it is lost for good, run `respkv node remove {node}`, which moves its replicas now"
    return _ADD_NODE.format(node)


def _has_spares(cluster_map: ClusterMap, view: ReportView, node: str) -> bool:
    """Whether each shard on `node` has a connected member that holds none of its replicas."""
    members = set(filter(view.is_alive, cluster_map.node_ids))
    return all(members.difference(shard.replicas) for shard in cluster_map.topology.shards_of(node))


def _eligible(cluster_map: ClusterMap, replicas: tuple[str, ...], node: str, view: ReportView) -> list[str]:
    """Returns the connected members that could replace `node` among `replicas` without costing the shard a zone."""
    zone_of = cluster_map.zone_of
    used = {zone_of(each) for each in replicas if each != node}
    others = (each for each in cluster_map.node_ids if each in view.reports and each not in replicas)
    return [each for each in others if zone_of(each) not in used or zone_of(node) in used]


def _place(cluster_map: ClusterMap, view: ReportView, node: str) -> Placement:
    previous, zone_of = cluster_map.placement, cluster_map.zone_of
    sizes = [
        max((report.sizes.get(shard, Size()) for report in view.reports.values()), default=Size())
        for shard in range(len(previous))
    ]

    def choice(shard: int, replicas: tuple[str, ...]) -> Choice:
        if node not in replicas:
            return Choice(replicas)
        kept = tuple(each for each in replicas if each != node)
        eligible = filter(view.has_room, _eligible(cluster_map, replicas, node, view))
        candidates = tuple(each for each in eligible if sizes[shard].fits(view.reports[each].room))
        return Choice(kept, candidates, 1) if candidates else Choice(replicas)

    choices = [choice(shard, replicas) for shard, replicas in enumerate(previous)]
    goal, moved = list(choose_replicas(choices, zone_of, view.is_alive)), []
    # A replica that fits only without the earlier ones is left to the next replacement, which measures again.
    taken: defaultdict[str, Size] = defaultdict(Size)
    for shard in (shard for shard, each in enumerate(choices) if each.count):
        target = goal[shard][-1]
        host = cluster_map.topology.node(target).host  # its nodes share the disk and the memory
        if (total := taken[host].plus(sizes[shard])).fits(view.reports[target].room):
            taken[host] = total
            moved.append(shard)
        else:
            goal[shard] = previous[shard]
    return balance_leaders(tuple(goal), moved, view.is_alive)


def _reason_to_stop(cluster_map: ClusterMap, change: Change, view: ReportView) -> str:
    """Returns why a running replacement is needless or cannot go on, or "". It must not wait for an operator."""
    if change.replaced is None or change.is_cancelled:
        return ""
    shards = steps.pending_shards(cluster_map)
    if change.shard is not None and steps.why_not_at_target(cluster_map, view, change.shard):
        shards.insert(0, change.shard)
    if not shards:
        return ""
    if view.is_alive(change.replaced):
        return f"{change.replaced} has returned"
    down = down_members(cluster_map, view)
    for shard in shards:
        added = [node for node in change.goal[shard] if node not in change.previous[shard]]
        if missing := [node for node in added if node in down]:
            return f"{missing[0]}, which was to get a replica, is down"
        if reason := steps.no_room_reason(shard, added, view):
            return reason
    return outage(cluster_map, down)
