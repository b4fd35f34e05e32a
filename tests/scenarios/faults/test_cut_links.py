"""While a link stays cut, leadership settles on the best-connected nodes. It returns when the link is healed."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from tests.sim.checks.settling import check_leadership_settles
from tests.sim.cluster import Sim
from tests.sim.faults.degraded import degrade, free_disk
from tests.sim.mutations import finds

BACKOFF_S = DEFAULT_TUNABLES.placement_backoff_s


def write_to_all_shards(sim: Sim, through: str):
    return sim.call(through, "MSET " + " ".join(f"{sim.keys_of_shard(shard)[0]} 1" for shard in sim.world.shards))


def report_no_links(sim: Sim, names: str) -> None:
    for name in names:
        sim[name].server.resources.facts.extend_report = lambda report, _view: replace(report, unreachable=())


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("notice", [True, False])
def test_the_shards_stay_on_the_node_that_reaches_all_others(notice):
    with Sim(shards=3) as sim:
        sim.partition("ac", "bc", notice=notice)
        sim.wait_for_leaders("ccc")
        sim.run(3 * BACKOFF_S)
        assert (sim.leaders, sim.events("leadership_returned")) == ("ccc", [])
        assert [write_to_all_shards(sim, name) for name in "abc"] == [b"OK"] * 3
        sim.heal()
        sim.wait_for_leaders("abc")


@pytest.mark.slow
def test_a_coordinator_without_a_replica_of_the_unreachable_shard_leaves():
    with Sim(nodes=5, shards=5) as sim:
        shard = next(each for each in sim.world.topology.shards if "a" not in each.replicas)
        sim.disconnect("a", shard.replicas[0])
        check_leadership_settles(sim.world, "a link is cut")
        assert len(sim.events("coordinator_cannot_reach_shard", shard=shard.id)) == 1
        assert write_to_all_shards(sim, "a") == b"OK"


def test_a_shard_that_is_cut_off_while_prepared_learns_the_outcome_without_further_transactions():
    with Sim(shards=2) as sim:
        (first,), (second,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.send("c", f"MSET {first} 1 {second} 1")
        sim.run_until("decision_proposed")
        sim.disconnect("a", "b")
        sim.wait_for_leaders("cc")
        assert sim.call("b", f"INCR {second}") == 2


@pytest.mark.slow
@finds("placement_ignores_links")
def test_a_shard_does_not_return_to_a_node_that_some_clients_cannot_reach():
    with Sim() as sim:
        sim.transfer(0, "c")
        sim.disconnect("a", "b")
        sim.run(2 * BACKOFF_S)
        assert (sim.leaders, sim.events("leadership_returned")) == ("c", [])
        assert [sim.call(name, "INCR key") for name in "abc"] == [1, 2, 3]
        sim.heal()
        sim.wait_for_leaders("a")


@pytest.mark.slow
def test_no_transfer_is_attempted_to_a_node_that_reaches_no_majority():
    with Sim(nodes=5, replicas=5) as sim:
        sim.disconnect("a", "bde")
        sim.elect("c")
        sim.run(2 * BACKOFF_S)
        assert (sim.leaders, sim.events("leadership_returned")) == ("c", [])


@pytest.mark.slow
def test_a_node_that_is_down_does_not_keep_leadership_from_returning():
    with Sim(nodes=5, shards=2, replicas=5) as sim:
        sim.kill("e")
        sim.transfer(0, "c")
        sim.wait_for_leaders("ab")


@pytest.mark.slow
def test_shard_0_stays_while_another_shard_is_down():
    with Sim(nodes=5, shards=5) as sim:
        home, *others = sim.world.topology.shards
        down = next(shard for shard in others if len(set(shard.replicas) - set(home.replicas)) == 2)
        sim.kill("".join(set(down.replicas) - set(home.replicas)))
        for _ in range(3):
            assert str(write_to_all_shards(sim, "a")).startswith("CLUSTERDOWN")
        assert sim.events("coordinator_cannot_reach_shard") == []


@pytest.mark.slow
def test_shard_0_does_not_move_between_a_degraded_node_and_one_that_is_cut_off():
    with Sim(shards=2) as sim:
        sim.disconnect("a", "b")
        sim.wait_for_leaders("cc")
        degrade(sim["c"])
        check_leadership_settles(sim.world, "a link is cut and c is degraded")
        free_disk(sim["c"])
        sim.wait_for_leaders("cc")


@pytest.mark.slow
@pytest.mark.parametrize("earlier", ["a", "b"])
def test_one_end_of_a_link_is_enough_to_report_it(sim, earlier):
    report_no_links(sim, earlier)
    sim.transfer(0, "c")
    sim.disconnect("a", "b")
    sim.run(2 * BACKOFF_S)
    assert sim.leaders == "c"


def test_a_link_that_is_down_briefly_moves_no_leader(sim):
    for _ in range(3):
        sim.disconnect("a", "b")
        sim.run(1.5)
        sim.heal()
        sim.run(1)
    assert (sim.leaders, sim.events("leadership_given_up")) == ("a", [])


@pytest.mark.slow
@finds("bounces_ignored")
def test_placement_backs_off_if_no_node_reports_the_cause():
    with Sim() as sim:
        report_no_links(sim, "ab")
        sim.disconnect("a", "b")
        sim.run(7 * BACKOFF_S)
        assert len(sim.events("leadership_returned")) == 2
        sim.heal()
        sim.wait_for_leaders("a")
