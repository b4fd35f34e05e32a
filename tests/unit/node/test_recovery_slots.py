"""How a recovery plans slot ownership. `tests/scenarios/shard/migration/test_recovery.py` adds real replicas."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from respkv.cli.recover import _refuse_lost_slots
from respkv.cluster.map import Change, ClusterMap, Migration
from respkv.cluster.topology import Node, Topology
from respkv.control.planning import migration
from respkv.control.planning.planner import Refused
from respkv.keyspace.hash_slot import SLOTS
from respkv.node.recovery.plan import make_plan
from respkv.node.recovery.report import actions, warnings
from respkv.node.recovery.slot_owners import reconcile
from respkv.node.recovery.slot_state import SlotRewrite, SlotSummary, slots_in
from respkv.node.recovery.survey import Contents, ReplicaSummary, Survivor

SOURCE, TARGET = 1, 2
MOVED = (10740, 15495)
NODES = [Node("n1", "10.0.0.1", 6379, 7379, 16379)]


def cluster_maps() -> tuple[ClusterMap, ClusterMap]:
    """Returns the maps before and after a handover."""
    topology = Topology.build(NODES, shards=3, replicas=1)
    tokens = ((0,), (SLOTS - 1,), ())
    shards = tuple(replace(shard, tokens=tokens[shard.id]) for shard in topology.shards)
    placement = (("n1",),) * 3
    change = Change(
        title="shard add", previous=placement, goal=placement, migration=Migration(1, SOURCE, TARGET, MOVED)
    )
    before = ClusterMap(revision=1, version=2, founding="", topology=replace(topology, epoch=9, shards=shards))
    before = replace(before, change=change)
    return before, replace(migration.after_handover(before, 1), revision=2)


BEFORE, AFTER = cluster_maps()


def survivor(cluster_map: ClusterMap, summaries: dict[int, SlotSummary]) -> Survivor:
    blank = ReplicaSummary(term=1, index=9, clock_ms=0, voters=(), is_intact=True)
    held = {shard: replace(blank, slots=slots) for shard, slots in ({0: SlotSummary()} | summaries).items()}
    return Survivor(node="n1", cluster="old", nonce="n", map=cluster_map, contents=Contents(replicas=held, term=1))


def report(cluster_map: ClusterMap, summaries: dict[int, SlotSummary]) -> str:
    survivors = [survivor(cluster_map, summaries)]
    plan = make_plan(survivors)
    return "\n".join(actions(plan, survivors) + warnings(plan, survivors))


HANDED_OVER = SlotSummary(has_record=True, epoch=10, handed_over=1)
MOVED_RANGES = tuple((slot, slot) for slot in MOVED)


def test_the_report_names_the_slots_that_are_lost() -> None:
    text = report(BEFORE, {SOURCE: HANDED_OVER, TARGET: SlotSummary(has_record=True)})
    assert f"no survivor has a complete copy of 2 slots of shard 2 ({MOVED[0]}, {MOVED[1]})" in text
    assert "shard 2 is from before a slot handover (slot epoch 0, not 10)" in text
    assert "need no recovery" not in text


def test_an_older_source_replaces_a_lost_target() -> None:
    text = report(AFTER, {SOURCE: SlotSummary(has_record=True, prepared_epoch=10, releasing=MOVED_RANGES)})
    assert "assign 2 slots of shard 2 to shard 1" in text
    assert "all of its keys are lost, except older copies" in text
    assert "no survivor has a complete copy" not in text


def test_a_handover_that_no_map_shows_loses_nothing() -> None:
    survivors = [survivor(BEFORE, {SOURCE: HANDED_OVER, TARGET: HANDED_OVER})]
    assert make_plan(survivors).map.topology.slots == AFTER.topology.slots
    assert "lost" not in report(BEFORE, {SOURCE: HANDED_OVER, TARGET: HANDED_OVER}).replace("the lost nodes", "")


def test_shard_0_keeps_a_slot() -> None:
    newer = SlotSummary(has_record=True, epoch=20, populated=((0, 5),))
    topology, plan = reconcile(BEFORE.topology, {0: SlotSummary(), TARGET: newer}, ())
    topology.check()
    assert (topology.ranges(0), topology.ranges(TARGET)) == (((6, 6),), ((0, 5),))
    assert plan.rewrites[0] == SlotRewrite(epoch=21, kept=())


def test_a_cluster_that_never_moved_slots_is_not_rewritten() -> None:
    topology = Topology.build(NODES, shards=3, replicas=1)
    reconciled = reconcile(topology, dict.fromkeys(range(3), SlotSummary()), ())
    assert (reconciled.topology, reconciled.slots.rewrites, reconciled.slots.unclaimed) == (topology, {}, {})


# -- survivors with maps of different ages

FOUR = [Node(f"n{number}", "host", number, 2, 3) for number in range(1, 5)]
FOUNDED = ClusterMap(revision=1, version=2, founding="", topology=Topology.build(FOUR, shards=2, replicas=3))
SECOND_SLOTS = sorted(slots_in(FOUNDED.topology.ranges(1)))
DRAINED = replace(FOUNDED, revision=2, topology=FOUNDED.topology.with_slots_moved(SECOND_SLOTS, 1, 0))
REMOVED = replace(FOUNDED, revision=3, topology=DRAINED.topology.with_replicas(1, ()))
ADDED = replace(
    FOUNDED, revision=3, topology=FOUNDED.topology.with_new_shard("n4").with_slots_moved(SECOND_SLOTS[:100], 1, 2)
)


def holder(node: str, cluster_map: ClusterMap, *shards: int) -> Survivor:
    """Returns a survivor whose replicas of `shards` are as old as its map."""
    replicas = {
        shard: ReplicaSummary(
            term=1,
            index=10 * cluster_map.revision,
            clock_ms=0,
            voters=(),
            is_intact=True,
            slots=SlotSummary(epoch=cluster_map.topology.shards[shard].slot_epoch),
        )
        for shard in shards
    }
    return Survivor(node=node, cluster="old", nonce=node, map=cluster_map, contents=Contents(replicas=replicas, term=1))


@pytest.mark.parametrize(
    "other",
    [holder("n2", REMOVED), holder("n2", DRAINED), holder("n2", DRAINED, 1), holder("n2", ADDED)],
    ids=["removed", "drained", "drained replica", "added"],
)
def test_a_survivor_with_a_newer_map_does_not_discard_the_keys_of_an_older_one(other: Survivor) -> None:
    survivors = [holder("n1", FOUNDED, 0, 1), other]
    plan = make_plan(survivors)
    plan.map.check()
    assert plan.map.topology.slots == FOUNDED.topology.slots
    assert [replicas[0] for replicas in plan.map.placement[:2]] == ["n1", "n1"]
    assert (plan.slots.unclaimed, plan.passed_over) == ({}, ())
    assert any("undo its removal" in line for line in actions(plan, survivors)) == (other.map is REMOVED)
    _refuse_lost_slots(plan)


def test_a_removed_shard_stays_removed_if_a_newer_replica_has_its_slots() -> None:
    plan = make_plan([holder("n1", FOUNDED, 0, 1), holder("n2", REMOVED, 0)])
    assert (plan.map.placement, plan.slots.unclaimed) == ((("n2", "n1"), ()), {})


def test_slots_that_only_a_discarded_replica_has_stop_the_recovery() -> None:
    # Shard 0 on n1 is from before it received the slots, and shard 1 on n2 from after it gave them away.
    moved = replace(FOUNDED, revision=2, topology=FOUNDED.topology.with_slots_moved(SECOND_SLOTS[:100], 1, 0))
    survivors = [holder("n1", FOUNDED, 0, 1), holder("n2", moved, 1)]
    plan = make_plan(survivors)
    assert "the older replica of shard 1 on n1 has 100 slots that will start empty" in warnings(plan, survivors)
    with pytest.raises(Refused, match="older replica on n1"):
        _refuse_lost_slots(plan)
