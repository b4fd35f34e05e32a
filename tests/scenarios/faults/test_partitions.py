"""One-way and two-way partitions: the minority side serves nothing, and the majority side recovers quickly."""

from __future__ import annotations

import pytest

from tests.scenarios.faults.load import Client, Round, running, wait_for_progress, writing
from tests.sim.cluster import Sim
from tests.support.write_log import assert_no_errors, on_other_nodes


class Reader(Client):
    """Records each reply with the time at which it was requested."""

    def __init__(self, sim, node):
        super().__init__(sim, node, "reader")
        self.replies = []

    def round(self) -> Round:
        asked_at = self._sim.world.now
        (reply,) = yield [("GET", "key")]
        self.replies.append((asked_at, reply))
        self.acks += 1


def test_a_partitioned_leader_serves_no_stale_reads(sim):
    """It may serve its old value until another leader could have written, but never after the first new write."""
    assert sim.call("a", "SET key old") == b"OK"
    with running(sim, [reader := Reader(sim, "a")]):
        reader.burst(10)
        sim.isolate("a")
        assert sim.call("b", "SET key new") == b"OK"
        written_at, late = sim.world.now, sim.connect("a")
        late.send("GET key")
        sim.run(1)
        assert sim.call("b", "GET key") == b"new"
        sim.heal()
        wait_for_progress(sim, [reader])
    assert late.reply() == b"new"
    assert {reply for _, reply in reader.replies} == {b"old", b"new"}
    assert {reply for asked_at, reply in reader.replies if asked_at > written_at} == {b"new"}


@pytest.mark.slow
@pytest.mark.parametrize("cuts", ["ba bc ab cb", "ba bc", "ab cb"], ids=["both directions", "outbound", "inbound"])
def test_majority_side_clients_only_wait_when_a_leader_is_partitioned(cuts):
    with Sim(shards=3) as sim, writing(sim, "abc") as writers:
        for source, target in cuts.split():
            sim.world.network.cut_off(source, target, notice=False, both=False)
        wait_for_progress(sim, on_other_nodes(writers, "b"), 20)
        sim.heal()
        wait_for_progress(sim, writers)
        assert_no_errors(on_other_nodes(writers, "b"))


def test_a_write_to_a_partitioned_leader_is_never_acknowledged_and_replicas_converge(sim):
    sim.isolate("a")
    assert str(sim.call("a", "SET key lonely")).endswith("applied")
    assert sim.call("b", "SET key majority") == b"OK"
    sim.heal()
    assert [sim.call(name, "GET key") for name in "abc"] == [b"majority"] * 3
    sim.assert_replicas_equal()


@pytest.mark.slow
def test_a_partitioned_node_does_not_raise_its_term_and_so_cannot_depose_the_leaders():
    """The node campaigns throughout the partition. Without PreVote its term would be far ahead when it returns."""
    with Sim(shards=3) as sim:
        groups = [replica.group for replica in sim["a"].replicas.values()]
        terms = [group.term for group in groups]
        sim.isolate("a")
        sim.run(5)
        assert set(sim.leaders) <= set("bc")
        assert not any(group.leader for group in groups)
        assert [group.term for group in groups] == terms
        sim.heal()
        sim.assert_replicas_equal()


@pytest.mark.slow
def test_the_coordinator_moves_to_a_node_that_reaches_both_shards():
    """Only the link between the coordinator and the other shard's leader is lost."""
    with Sim(shards=2, cluster_timeout_ms=10_000) as sim:  # noticing the loss takes as long as the default
        (first,), (second,) = map(sim.keys_of_shard, range(2))
        sim.partition("ac", "bc")
        client = sim.client("c")
        assert client.pipeline().incr(first).incr(second).execute() == [1, 1]
        assert client.mget(first, second) == [b"1", b"1"]
