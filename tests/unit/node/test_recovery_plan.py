"""The plan of `respkv recover`, and what it tells the operator."""

from __future__ import annotations

from itertools import permutations

import pytest

from respkv.cluster.map import OLDEST_VERSION, ClusterMap
from respkv.control.planning.planner import Refused
from respkv.node.recovery.plan import make_plan
from respkv.node.recovery.report import actions, warnings
from respkv.node.recovery.survey import Contents, Survivor
from tests.unit.node.support import MAP, survivor


def warned(*survivors: Survivor) -> str:
    return "\n".join(warnings(make_plan(survivors), survivors))


def test_the_most_recent_log_wins_by_term_and_then_by_index_in_any_order() -> None:
    survivors = [survivor("n1", 1, 99), survivor("n2", 2, 10), survivor("n4", 2, 11)]
    plan, *others = map(make_plan, permutations(survivors))
    assert others == [plan] * 5
    assert plan.map.placement == (("n4", "n2", "n1"),)
    assert (plan.term, plan.map.removed, plan.map.former_clusters) == (6, ("n3", "n5"), ("old",))


def test_recovering_one_backup_twice_gives_two_clusters() -> None:
    assert len({make_plan([survivor("n1", nonce=nonce)]).map.cluster for nonce in "ab"}) == 2


def test_directories_of_different_clusters_are_refused() -> None:
    with pytest.raises(Refused, match="different clusters"):
        make_plan([survivor("n1"), survivor("n2", cluster="other")])


def test_without_cluster_ids_the_journals_must_know_each_other() -> None:
    first = survivor("n1", cluster="", incarnation="a", met={"n2": "b"})
    make_plan([first, survivor("n2", cluster="", incarnation="b", met={"n1": "a"})])
    with pytest.raises(Refused, match="different clusters"):
        make_plan([first, survivor("n2", cluster="", incarnation="y", met={"n1": "x"})])


def test_only_intact_voters_count_towards_a_majority() -> None:
    two = survivor("n1"), survivor("n2")
    assert "need no recovery" in warned(*two, survivor("n3"))
    assert "may be lost" not in warned(*two, survivor("n3"))
    assert "has 2 of 5 voters" in warned(*two, survivor("n3", is_intact=False))


def test_a_known_loss_is_reported() -> None:
    assert "committed log entries are lost, at least 7" in warned(survivor("n1", committed={0: 17}))


def test_added_shards_keep_their_slots_and_shards_without_slots_or_replicas_are_removed() -> None:
    topology = MAP.topology
    for _ in range(4):
        topology = topology.with_new_shard("n2")
    topology = topology.with_replicas(1, ()).with_slots_moved([7], 0, 2)
    replica = survivor("n1").contents.replicas[0]
    contents = Contents(replicas={0: replica, 1: replica, 3: replica}, term=1)
    survivors = [survivor("n1", map=ClusterMap.initial(topology), contents=contents)]
    plan = make_plan(survivors)
    plan.map.check()
    assert (plan.map.placement, plan.recreated) == ((("n1",), (), ("n1",), ("n1",), ()), (2,))
    assert plan.map.topology.slots == topology.slots
    assert "shard 4: remove it; it owns no slots and has no surviving replica" in actions(plan, survivors)
    assert "shard 2 has no surviving replica" in warned(*survivors)


@pytest.mark.parametrize("marked", [0, OLDEST_VERSION - 1])
def test_recovery_raises_a_low_cluster_version(marked: int) -> None:
    assert make_plan([survivor("n1"), survivor("n2", marked_version=marked)]).map.version == OLDEST_VERSION
