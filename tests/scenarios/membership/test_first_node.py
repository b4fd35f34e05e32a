"""A cluster that grew from one node gets no new replicas while that node lacks the option `join`."""

from __future__ import annotations

import pytest

from respkv.admin.overview import NodeStatus, find_warnings
from respkv.config import ClusterNode
from respkv.config.tree import Cluster
from tests.sim.cluster import Sim
from tests.sim.node import address_of

LINE = f'join = "{address_of("b").address},{address_of("c").address}"'


@pytest.fixture
def sim():
    """The node a has two shards and the configuration of a single node. The nodes b and c have joined it."""
    own = address_of("a")
    alone = Cluster(
        shards=2, replicas=1, nodes=(ClusterNode("a", own.host, own.port, own.cluster_port, own.peer_port),)
    )
    with Sim(nodes=1, shards=2, start=False) as sim:
        sim["a"].options["cluster"] = alone
        sim.start("a")
        sim.wait_ready()
        sim.join()
        sim.join()
        sim.run(1)
        yield sim


def restart_first(sim, join):
    sim["a"].options["join"] = join
    sim.kill("a")
    sim.rejoin("a")
    sim.run(2)


def warnings(sim):
    return " ".join(find_warnings([NodeStatus(name, name, info=sim.info(name, "respkv")) for name in sim.running]))


def test_no_replica_is_added_until_the_first_node_has_the_option(sim):
    for request in ("REPLICAS 3", "MOVE 1 a b", "ADD-SHARD 2", "REBALANCE"):
        for name in "ab":
            assert LINE in str(sim.call(name, f"CLUSTER CHANGE {request}"))
    restart_first(sim, join="member:1")
    sim.operate("REPLICAS 3")
    assert "join" not in warnings(sim)


def test_a_cluster_that_has_grown_without_it_is_told_the_line_and_can_replace_a_failed_node(sim):
    restart_first(sim, join="member:1")
    sim.operate("REPLICAS 3")
    restart_first(sim, join="")
    assert LINE in warnings(sim)
    sim.kill("c")
    sim.operate(f"REPLACE c {sim.join()}")
    sim.operate("REPLICAS 1")
