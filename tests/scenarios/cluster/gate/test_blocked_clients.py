"""Blocked clients follow their keys, and an undelivered element returns to its list. Node `d` has no replica."""

from __future__ import annotations

import pytest

from respkv.peers.messages import MAP
from respkv.shard.protocol.messages import FORWARDED
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.network import Hold
from tests.sim.slot_moves import STEP_S, finish_move, hand_over, run_handover_until, stage

pytestmark = pytest.mark.slow

OVERDUE_S = 1.5  # longer than `cluster_timeout_ms`


@finds("blocked_clients_not_rerouted", "rerouted_only_at_the_gate")
def test_blocked_clients_follow_their_list_whether_or_not_their_node_misses_the_gate():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        clients = [sim.send(name, "BLPOP q{g} 0") for name in "cd"]
        stage(sim, "g", target=2)
        sim.disconnect("d", "a")
        hand_over(sim, "cd")
        sim.call("c", "RPUSH q{g} one two")
        assert sorted(client.outcome(1) for client in clients) == [[b"q{g}", b"one"], [b"q{g}", b"two"]]
        sim.verify()


@finds("rerouting_resets_arrival_time", "rerouting_resets_stream_ids")
def test_clients_that_reach_the_target_late_keep_their_position_and_stream_ids():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        reader, first = sim.send("d", "XREAD BLOCK 0 STREAMS x{g} $"), sim.send("d", "BLPOP q{g} 0")
        stage(sim, "g", target=2)
        later, maps = sim.send("c", "BLPOP q{g} 0"), sim.hold(MAP, targets="d")
        hand_over(sim)
        sim.call("c", "XADD x{g} 1-1 field value")
        maps.release()
        assert reader.outcome(1) == [[b"x{g}", [[b"1-1", [b"field", b"value"]]]]]
        sim.run(STEP_S)
        sim.call("c", "RPUSH q{g} one two")
        assert (first.reply()[1], later.reply()[1]) == (b"one", b"two")
        sim.verify()


def disconnect_before_delivery(sim: Sim) -> Hold:
    """Lets shard 1 pop an element for a client of `d` that then disconnects. Returns the hold of that element."""
    with sim.send("d", "BLPOP q{g} 0"):
        sim.run(STEP_S)
        element = sim.hold(sources="b", targets="d")
        sim.call("b", "RPUSH q{g} element")
    sim.run(STEP_S)
    return element


@finds("push_back_not_rerouted")
def test_an_undelivered_element_that_waits_for_the_gate_returns_to_the_new_owner():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        element = disconnect_before_delivery(sim)
        run_handover_until(sim, "gate_closed", on="d")
        element.release()
        finish_move(sim)
        assert sim.call("d", "LRANGE q{g} 0 -1") == [b"element"]
        sim.verify()


@finds("overdue_push_forgotten")
def test_an_undelivered_element_returns_once_although_its_push_is_lost_or_late():
    with Sim(nodes=4, shards=3, replicas=1, cluster_timeout_ms=1000) as sim:
        for is_lost in (True, False):
            element, push = disconnect_before_delivery(sim), sim.hold(sources="d", targets="b")
            element.release()
            sim.run(OVERDUE_S)
            if is_lost:
                push.discard()
                sim.reconnect("d", "b")
            else:
                push.release()
            sim.run(OVERDUE_S)
            assert sim.call("b", "LPOP q{g} 2") == [b"element"]
        sim.verify()


@finds("overdue_pop_forgotten")
def test_an_element_that_is_popped_for_a_client_that_has_timed_out_returns():
    """The pops run on one shard, on the leading key of several shards, and in a cross-shard transaction."""
    with Sim(nodes=4, shards=3, replicas=1, cluster_timeout_ms=1000) as sim:
        for keys, leader in (("q{g}", "b"), ("q{g} q{two}", "b"), ("q{two} q{g}", "a")):
            sim.call("b", "RPUSH q{g} element")
            responses = sim.hold_from(FORWARDED, leader, "d")
            assert sim.send("d", f"BLPOP {keys} 0").outcome() == "TIMEOUT"
            responses.release()
            sim.run(OVERDUE_S)
            assert sim.call("b", "LPOP q{g} 2") == [b"element"]
        sim.verify()
