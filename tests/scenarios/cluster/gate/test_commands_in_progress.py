"""A command that is between two of its steps when the gate closes continues on the new owner.

Node `d` has no replica.
"""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.network import Hold, raft
from tests.sim.slot_moves import STEP_S, begin_slow_handover, hand_over, run_handover_until, stage
from tests.sim.sockets import SimWire

pytestmark = pytest.mark.slow


def release_during_the_handover(sim: Sim, responses: Hold) -> None:
    """`responses` are those of shard 2. It takes no part in the handover, so `d` confirms without them."""
    sim.run_until(lambda: responses.messages)
    begin_slow_handover(sim)
    responses.release()


@finds("resubmission_ignores_gate")
def test_a_script_that_needs_another_shard_is_submitted_again_when_the_gate_opens():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        stage(sim, "g", target=0)
        responses = sim.hold(sources="c", targets="d")
        client = sim.send("d", ["EVAL", "redis.call('INCR', KEYS[1]) return redis.call('INCR', 'c{g}')", 1, "c{two}"])
        release_during_the_handover(sim, responses)
        assert client.outcome() == 1
        sim.verify()


@finds("validation_ignores_gate", "cross_shard_read_not_rerouted")
def test_a_cross_shard_read_of_the_source_starts_again_when_the_gate_opens():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        sim.call("d", "MSET s{g} 0 s{two} 0")
        stage(sim, "g", target=0)
        responses, client = sim.hold(sources="c", targets="d"), sim.send("d", "MGET s{g} s{two}")
        release_during_the_handover(sim, responses)
        assert client.outcome() == [b"0", b"0"]
        sim.verify()


def test_the_commands_of_a_read_group_start_again_when_the_gate_opens(monkeypatch):
    monkeypatch.setattr("respkv.server.dispatch.cross_shard.read_groups.LATE_S_MIN", 60)
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        sim.call("d", "MSET s{g} 0 s{two} 0")
        stage(sim, "g", target=0)
        responses = sim.hold(sources="c", targets="d")
        clients = [sim.send("d", "MGET s{g} s{two}") for _ in range(4)]
        release_during_the_handover(sim, responses)
        assert [client.outcome() for client in clients] == [[b"0", b"0"]] * 4
        sim.verify()


@finds("blocked_attempt_ignores_gate")
def test_a_blocked_cross_shard_read_that_is_woken_waits_for_the_gate():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        client = sim.send("d", "XREAD BLOCK 0 STREAMS x{s} x{two} 0 0")
        stage(sim, "g", target=0)
        responses = sim.hold(sources="c", targets="d")
        sim.call("c", "XADD x{two} 1-1 field value")
        release_during_the_handover(sim, responses)
        assert client.outcome() == [[b"x{two}", [[b"1-1", [b"field", b"value"]]]]]
        sim.verify()


def queue_scan_of_two_shards(sim: Sim, target: int) -> SimWire:
    """Stages a key of shard 1. Returns a cluster client of `c` whose EXEC writes to shard 2, and then scans both."""
    sim.call("c", "SET s{g} 0")
    sim.transfer(1, "c")
    stage(sim, "g", target=target)
    client = sim.connect("c", cluster_view=True)
    client.pipeline("MULTI", "INCR c{two}", "SCAN 0 MATCH s{g}* COUNT 100000")
    return client


@finds("unsubmitted_parts_not_awaited")
def test_an_exec_that_has_parts_to_submit_delays_the_handover():
    with Sim(shards=3) as sim:
        client = queue_scan_of_two_shards(sim, target=0)
        acks = sim.hold_commits(2)
        client.send("EXEC")
        run_handover_until(sim, "gate_closed")
        sim.run(2 * STEP_S)
        acks.release()
        assert client.reply() == [1, [b"0", [b"s{g}"]]]
        sim.verify()


@finds("outdated_parts_submitted")
def test_the_remaining_parts_of_an_exec_fail_on_a_node_that_has_missed_the_gate():
    """Otherwise SCAN would miss a key that has moved between two of its shards."""
    with Sim(shards=3, cluster_timeout_ms=5000) as sim:
        client = queue_scan_of_two_shards(sim, target=2)
        outcome = sim.hold(targets="c", where=raft)
        client.send("EXEC")
        sim.run(STEP_S)
        sim.isolate("c", notice=True)
        hand_over(sim)
        sim.run_until("drop_end_proposed")
        sim.heal()
        hand_over(sim, "c")
        outcome.release()
        count, scanned = client.reply()
        assert (count, str(scanned)[:28]) == (1, "CLUSTERDOWN slots have moved")
        sim.verify()
