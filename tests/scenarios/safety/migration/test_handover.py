"""A handover is atomic: no command sees a state between the two owners, or misses what the other one did."""

from __future__ import annotations

import pytest

from respkv.control.migration.messages import GATE_DRAINED
from respkv.peers.messages import MAP
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.slot_moves import STEP_S, finish_move, hand_over, run_handover_until, stage

pytestmark = pytest.mark.slow


@finds("handover_ignores_map")
def test_a_handover_that_is_requested_while_a_cancellation_is_being_synced_moves_nothing():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        sim.execute("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        maps, confirmation = sim.hold(MAP, targets="bc"), sim.hold_from(GATE_DRAINED, "d", "a")
        run_handover_until(sim, "gate_closed")
        sim.slow_disk("a", 0.2)
        sim.send("a", "CLUSTER CHANGE CANCEL")
        sim.run(STEP_S)
        confirmation.release()
        sim.repair_disk("a")
        sim.run(0.5)
        maps.release()
        sim.wait_for_change()
        assert sim.events("handover_started")
        assert (sim.shard_of("g"), sim.execute("a", "GET s{g}")) == (1, b"0")


@finds("writes_behind_handover")
def test_shard_0_refuses_a_write_that_passes_the_gate_while_it_syncs_its_own_handover():
    with Sim(shards=3, replicas=1, cluster_timeout_ms=1000) as sim:
        stage(sim, "a", target=2)
        run_handover_until(sim, "acquire_proposed")
        sim.slow_disk("a", 1.6)
        sim.run_until("gate_opened", on="a")  # at its timeout
        sim.repair_disk("a")
        assert sim.send("a", "SET s{a} 1").outcome() == "CLUSTERDOWN"
        sim.verify()


@finds("reads_during_handover")
def test_a_source_that_has_not_heard_the_outcome_serves_no_read():
    with Sim(shards=3, replicas=1, cluster_timeout_ms=1000) as sim:
        sim.execute("a", "SET s{g} 0")
        stage(sim, "g", target=2)
        run_handover_until(sim, "handover_proposed")
        sim.hold(sources="a", targets="b")
        sim.hold(MAP, targets="b")
        hand_over(sim)
        sim.execute("c", "SET s{g} 1")
        assert sim.send("b", "GET s{g}").outcome() == "CLUSTERDOWN"


@finds("target_clock_not_advanced")
def test_a_time_to_live_does_not_grow_when_the_key_leaves_a_shard_whose_clock_is_ahead():
    with Sim(shards=3, replicas=1) as sim:
        sim["b"].wall_offset_s += 0.9
        sim.restart("b")
        sim.call("a", "SET e{g} 0 EX 100")
        stage(sim, "g", target=2)
        before_ms = sim.call("a", "PTTL e{g}")
        hand_over(sim)
        assert 0 < sim.call("a", "PTTL e{g}") <= before_ms
        sim.verify()


@finds("versions_without_slot_epoch")
def test_exec_fails_if_its_watched_key_was_written_before_it_moved_to_a_shard_with_a_shorter_log():
    with Sim(shards=3, replicas=1) as sim:
        client = sim.connect("a")
        for _ in range(30):
            client("INCR s{g}")
        client("WATCH s{g}")
        sim.call("c", "INCR s{g}")
        stage(sim, "g", target=2)
        finish_move(sim)
        for _ in range(40):
            client("INCR other{g}")
        assert client.pipeline("MULTI", "GET s{g}", "EXEC")[-1] is None


@finds("watches_outlast_handover")
def test_exec_fails_if_its_watched_key_was_created_and_deleted_on_another_shard():
    with Sim(shards=3, replicas=1) as sim:
        client = sim.connect("a")
        client("WATCH s{g}")
        stage(sim, "g", target=2)
        finish_move(sim)
        sim.connect("c").pipeline("SET s{g} 1", "DEL s{g}")
        stage(sim, "g", target=1)
        finish_move(sim)
        assert client.pipeline("MULTI", "GET s{g}", "EXEC")[-1] is None
        sim.verify()
