"""Describes the survivors and the recovery plan to the operator, above all what may be lost."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from respkv.node.recovery.plan import RecoveryPlan, kept_losses, last_replicas, newest_map
from respkv.node.recovery.slot_state import Ranges, slots_in
from respkv.node.recovery.survey import ReplicaSummary, Survivor
from respkv.text.printable import counted

_RANGES_SHOWN: Final = 8


def findings(survivors: Sequence[Survivor]) -> list[str]:
    """Returns lines that say what each surviving data directory holds."""
    lines = []
    for survivor in survivors:
        lines.append(f"node {survivor.node} of the cluster {', '.join(survivor.map.node_ids)}")
        for shard, replica in survivor.contents.replicas.items():
            applied = f", applied up to {_time(replica)}" if replica.clock_ms else ""
            state = f", slot epoch {replica.slots.epoch}" if replica.slots.epoch else ""
            state += "" if replica.is_intact else " (incomplete)"
            state += " (corrupt)" if shard in survivor.contents.losses else ""
            lines.append(f"  shard {shard}: log ends at term {replica.term}, index {replica.index}{applied}{state}")
        lines += [f"  {problem}" for problem in survivor.contents.problems]
        if not survivor.contents.replicas:
            lines.append("  no replicas")
    return lines


def actions(plan: RecoveryPlan, survivors: Sequence[Survivor]) -> list[str]:
    """Returns one line for each thing that the plan does."""
    before = newest_map(survivors)
    lines = [f"keep node {node.id} at {node.address}" for node in plan.map.topology.nodes]
    for shard, replicas in enumerate(plan.map.placement):
        if not replicas:
            if before.placement[shard]:
                lines.append(f"shard {shard}: remove it; it owns no slots and has no surviving replica")
            continue
        voter, *others = replicas
        action = "recreate it empty on" if shard in plan.recreated else "keep the replica on"
        action = action if before.placement[shard] else f"undo its removal, and {action}"
        lines.append(f"shard {shard}: {action} {voter}" + (f"; refill {', '.join(others)} from it" if others else ""))
    for old, new, count in plan.slots.moved:
        lines.append(f"assign {counted(count, 'slot')} of shard {old} to shard {new}, whose copy is kept")
    if lost := [node for node in before.node_ids if node not in plan.map.node_ids]:
        lines.append(f"remove and fence off {', '.join(lost)}; removed ids cannot be used again")
    if before.change is not None:
        lines.append(f"abandon the change `{before.change.title}`")
    if before.version < plan.map.version:
        lines.append(f"raise the cluster version to {plan.map.version}")
    return lines


def warnings(plan: RecoveryPlan, survivors: Sequence[Survivor]) -> list[str]:
    """Returns what may be lost, and the reasons not to carry out the plan."""
    lines, has_majorities = _slot_warnings(plan), not plan.recreated and not any(each.is_fenced for each in survivors)
    for shard, loss in kept_losses(plan.map.topology, survivors).items():
        has_majorities = False
        lines.append(
            f"shard {shard} is rebuilt from corrupt files, which stay in a quarantine: it gives up"
            f" {counted(loss.dropped, 'key')} without a readable name, and has {counted(loss.unreadable, 'lost key')}"
            " that `respkv status` will name"
        )
    for shard in (each.id for each in plan.map.topology.live_shards):
        if shard in plan.recreated:
            lines.append(
                f"shard {shard} has no surviving replica: all of its keys are lost{_except_moved(plan, shard)}"
            )
            continue
        replicas = {each.node: each.contents.replicas[shard] for each in survivors if shard in each.contents.replicas}
        kept = replicas[plan.map.placement[shard][0]]
        voters = kept.voters or last_replicas(shard, survivors)
        intact = sum(node in replicas and replicas[node].is_intact for node in voters)
        has_majorities = has_majorities and 2 * intact > len(voters)
        missing = max(each.committed.get(shard, 0) for each in survivors) - kept.index
        if missing > 0:
            lines.append(f"shard {shard}: committed log entries are lost, at least {missing}")
        if 2 * intact < len(voters):  # a majority can have committed entries without any of them
            after = f"after {_time(kept)}" if kept.clock_ms else "by the other voters"
            lines.append(f"shard {shard} has {intact} of {len(voters)} voters: writes acknowledged {after} may be lost")
    if (change := newest_map(survivors).change) is not None and change.transfers:
        lines.append("slots were being moved between shards: run `respkv shard rebalance` after the recovery")
    if 0 in plan.recreated and not any(each.has_users_file for each in survivors):
        lines.append("no survivor has a copy of the ACL users: only those in the configuration remain")
    if fenced := [each.node for each in survivors if each.is_fenced]:
        lines.append(
            f"the cluster was already recovered without {', '.join(fenced)}: stop the nodes of that recovery, whose"
            " writes this one lacks"
        )
    if has_majorities and plan.slots.mismatched:
        lines.append(
            "the survivors are a majority of every shard, so they need recovery only if their directories were copied"
            " at different times, or if starting them leaves a shard that keeps reporting CLUSTERDOWN"
        )
    elif has_majorities:
        lines.append(
            "the survivors are a majority of every shard, so they need no recovery: start them, and use"
            " `respkv node replace` or `respkv node remove` for the lost nodes; continue only if a survivor refuses"
            " to start"
        )
    return lines


def _slot_warnings(plan: RecoveryPlan) -> list[str]:
    """Returns what may be lost because shards have returned to different moments of a slot migration."""
    lines = []
    for shard, (own, expected) in plan.slots.mismatched.items():
        if own < expected:
            lines.append(
                f"shard {shard} is from before a slot handover (slot epoch {own}, not {expected}): writes made since"
                " that handover may be lost"
            )
    for node, shard, count in plan.passed_over:
        lines.append(f"the older replica of shard {shard} on {node} has {counted(count, 'slot')} that will start empty")
    holder = "no kept replica" if plan.passed_over else "no survivor"
    for shard, ranges in plan.slots.unclaimed.items():
        if shard not in plan.recreated:
            lines.append(
                f"{holder} has a complete copy of {counted(len(slots_in(ranges)), 'slot')} of shard {shard}"
                f" ({_listed(ranges)}): any keys in them are lost, however old"
            )
    return lines


def _except_moved(plan: RecoveryPlan, shard: int) -> str:
    has_moved = any(old == shard for old, _, _ in plan.slots.moved)
    return ", except older copies in the slots that other shards take over" if has_moved else ""


def _listed(ranges: Ranges) -> str:
    shown = [str(first) if first == last else f"{first}-{last}" for first, last in ranges[:_RANGES_SHOWN]]
    return ", ".join(shown) + (", ..." if len(ranges) > _RANGES_SHOWN else "")


def _time(replica: ReplicaSummary) -> str:
    return f"{datetime.fromtimestamp(replica.clock_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
