"""The gates close when a handover can succeed, and open when its outcome is known. Node `d` has no replica."""

from __future__ import annotations

import pytest

from respkv.control.membership.reports import MARK_REQUEST, REPORT
from respkv.control.migration.messages import GATE_DRAINED, OpenGate
from respkv.raft.messages import PREVOTE
from tests.sim.checks.linearizable import FOREVER
from tests.sim.cluster import Sim
from tests.sim.executions import fill_read_requests
from tests.sim.mutations import finds
from tests.sim.network import raft
from tests.sim.slot_moves import (
    STEP_S,
    begin_slow_handover,
    finish_move,
    kill_coordinator_during_handover,
    run_handover_until,
    stage,
)

pytestmark = pytest.mark.slow


@finds("gate_holds_nothing", "gate_obeys_old_leader", "gate_ignores_new_map")
def test_the_gate_holds_a_write_until_the_new_map_arrives():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        begin_slow_handover(sim)
        write = sim.invoke("d", "SET s{g} 1")
        sim.run(STEP_S)
        sim.deliver("a", "d", OpenGate(0, sim.replica("a").group.term - 1).wire())  # from an earlier leader
        sim.wait_applied(write, 0.5)


@finds("gate_confirmed_early", "confirmations_not_awaited", "handover_without_last_changes")
def test_a_write_in_flight_delays_the_handover_and_reaches_the_target_with_it():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        requests, write = sim.hold(sources="d", targets="b"), sim.invoke("d", "SET s{g} 1")
        run_handover_until(sim, "gate_closed")
        sim.run(2 * STEP_S)
        requests.release()
        sim.wait_applied(write)
        finish_move(sim)
        assert sim.execute("d", "GET s{g}") == b"1"


@finds("gates_not_reopened", "confirmation_of_any_closure")
def test_the_gates_reopen_without_a_confirmation_which_does_not_count_for_the_next_closure():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        confirmation = sim.hold_from(GATE_DRAINED, "d", "a")
        run_handover_until(sim, "gate_closed", on="d")
        sim.wait_applied(sim.invoke("d", "SET s{g} 0"), 0.6)
        requests, write = sim.hold(sources="d", targets="b"), sim.invoke("d", "SET s{g} 1")
        sim.run_until("gate_closed")
        confirmation.release()
        sim.run(2 * STEP_S)
        requests.release()
        sim.wait_applied(write)


@finds("gate_without_timeout")
def test_the_gate_opens_at_its_timeout_if_shard_0_has_no_leader():
    with Sim(nodes=4, shards=3, replicas=1, cluster_timeout_ms=1000) as sim:
        stage(sim, "g", target=2)
        confirmation = sim.hold_from(GATE_DRAINED, "d", "a")
        run_handover_until(sim, "gate_closed", on="b")
        sim.kill("a")
        confirmation.discard()
        sim.wait_applied(sim.invoke("b", "SET s{g} 1"), 1.5)


@finds("gates_opened_before_new_map")
def test_the_next_coordinator_keeps_the_gates_closed_until_it_can_publish_the_map():
    with Sim(shards=3) as sim:
        stage(sim, "g", target=2)
        kill_coordinator_during_handover(sim)
        reports, write = sim.hold(REPORT, MARK_REQUEST), sim.invoke("b", "SET s{g} 1")
        sim.leader(0)
        sim.run(0.5)
        reports.release()
        sim.wait_applied(write)


@finds("deposed_coordinator_opens_gates")
def test_a_coordinator_that_steps_down_with_the_handover_in_flight_leaves_the_gates_closed():
    with Sim(shards=3) as sim:
        stage(sim, "g", target=2)
        run_handover_until(sim, "handover_proposed")
        responses = sim.hold(targets="a", where=lambda message: raft(message) and message[1] == 0)
        prevotes, write = sim.hold(PREVOTE), sim.invoke("b", "SET s{g} 1")
        sim.run_until(lambda: sim.leaders[0] == "-", "the coordinator steps down")
        sim.run(STEP_S)
        responses.release()
        prevotes.release()
        sim.wait_applied(write)


@finds("congested_reads_not_drained")
def test_a_closed_gate_forwards_the_queued_read_of_a_client_that_has_stopped_reading():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        requests = sim.hold(sources="d", targets="b")
        fill_read_requests(sim, "d", "GET s{s}")
        sim.run(STEP_S)
        with sim.send("d", "GET s{s}") as client:
            sim.run(STEP_S)
            sim.act("d", client.socket.protocol.pause_writing)
            requests.release()
            run_handover_until(sim, "handover_committed", seconds=1)


@finds("gate_ends_pause")
def test_a_write_that_the_gate_releases_waits_for_client_pause():
    with Sim(shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        begin_slow_handover(sim)
        write, admin = sim.invoke("c", "SET s{g} 1"), sim.connect("c", cluster_view=True)
        sim.run(STEP_S)
        admin("CLIENT PAUSE 60000 WRITE")
        finish_move(sim)
        sim.run(STEP_S)
        assert write.completed == FOREVER
        admin("CLIENT UNPAUSE")
        sim.wait_applied(write)


@finds("unpause_bypasses_gate")
def test_a_write_that_client_unpause_releases_waits_for_the_gate():
    with Sim(shards=3, replicas=1) as sim:
        stage(sim, "g", target=2)
        admin = sim.connect("c", cluster_view=True)
        admin("CLIENT PAUSE 60000 WRITE")
        write = sim.invoke("c", "SET s{g} 1")
        begin_slow_handover(sim)
        admin("CLIENT UNPAUSE")
        sim.wait_applied(write)
