"""A command that was routed to the previous owner of its slot is refused. Node `d` has no replica."""

from __future__ import annotations

import pytest

from respkv.control.membership.reports import MARK_REQUEST, REPORT
from respkv.peers.messages import MAP
from respkv.raft.messages import PREVOTE
from tests.sim.cluster import Sim
from tests.sim.executions import fill_read_requests
from tests.sim.mutations import finds
from tests.sim.slot_moves import STEP_S, hand_over, kill_coordinator_during_handover, stage

pytestmark = pytest.mark.slow


def miss_the_gate(sim: Sim) -> None:
    """Stages `s{g}` on shard 2, and disconnects `d` from the coordinator."""
    sim.execute("d", "SET s{g} 0")
    stage(sim, "g", target=2)
    sim.disconnect("d", "a")


def wait_until_dropped(sim: Sim) -> None:
    hand_over(sim)
    sim.run_until(lambda: not sim.world.cluster_map.change, "the source has dropped its keys")


@finds("batches_of_any_epoch", "reads_of_any_epoch", "forwarded_reads_of_any_epoch")
def test_requests_that_reach_the_source_after_it_has_dropped_their_keys_are_refused():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        miss_the_gate(sim)
        requests = sim.hold(sources="d", targets="b")
        sim.hold(MAP, targets="d")
        reader, writer = sim.send("d", "GET s{g}"), sim.send("d", "SET other{g} 1")
        wait_until_dropped(sim)
        requests.release()
        assert (reader.outcome(), writer.outcome()) == ("CLUSTERDOWN", "CLUSTERDOWN")


@finds("open_batch_takes_new_epoch")
def test_a_batch_that_is_open_when_the_new_map_arrives_keeps_its_epoch():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        miss_the_gate(sim)
        requests = sim.hold(sources="d", targets="b")
        sim.send("d", "SET s{s} " + "v" * 200)  # a larger batch in flight keeps the next one open
        sim.run(STEP_S)
        writer = sim.send("d", "SET s{g} 1")
        hand_over(sim, "d")
        requests.release()
        assert writer.outcome() == "CLUSTERDOWN"


@finds("reads_of_two_epochs_batched", "read_joins_later_epoch")
def test_queued_reads_of_the_old_epoch_share_no_request_with_later_commands():
    with Sim(nodes=4, shards=3, replicas=1, ordered_pipelines=False) as sim:
        miss_the_gate(sim)
        requests = sim.hold(sources="d", targets="b")
        fill_read_requests(sim, "d", "GET s{s}")
        sim.run(STEP_S)
        reader, client = sim.send("d", "GET s{g}"), sim.send("d", "GET s{g}")
        wait_until_dropped(sim)
        hand_over(sim, "d")
        client.send("SET other{s} 1")
        later_reader = sim.send("d", "GET s{s}")
        sim.run(STEP_S)
        requests.release()
        assert (reader.outcome(), later_reader.outcome()) == ("CLUSTERDOWN", None)
        assert client.outcomes() == ["CLUSTERDOWN", b"OK"]


@finds("leader_map_not_awaited", "lease_reads_with_old_map")
def test_a_source_whose_node_lacks_the_new_map_serves_no_read_or_script():
    with Sim(nodes=4, shards=3, replicas=1, cluster_timeout_ms=1000) as sim:
        sim.call("d", "SET s{g} 0")
        stage(sim, "g", target=2)
        maps = sim.hold(MAP, targets="b")
        hand_over(sim)
        sim.run_until("gate_opened", on="b")  # at its timeout
        assert sim.send("b", "GET s{g}").outcome() == "CLUSTERDOWN"
        script = sim.send("d", ["EVAL", "return redis.call('INCR', 's{g}')", 1, "s{s}"])
        sim.run(STEP_S)
        maps.release()
        assert (script.reply(), sim.call("d", "GET s{g}")) == (1, b"1")
        sim.verify()


def fail_over_during_the_handover(sim: Sim, tag: str) -> None:
    """Returns when `c` is elected to lead shard 0, with an open gate. It has not applied the handover in its log.

    It cannot publish the new map either, because `b` does not report that it has synced it.
    """
    sim.execute("a", "MSET s{two} 0 s{a} 0")
    stage(sim, tag, target=1)
    kill_coordinator_during_handover(sim)
    prevotes = sim.hold(PREVOTE)
    sim.run_until("gate_opened", on="c")  # at its timeout
    for name in "bc":
        sim.slow_disk(name, 0.1)
    prevotes.discard()
    sim.hold(PREVOTE, REPORT, MARK_REQUEST, targets="c")
    sim.run_until("leader_elected", on="c", shard=0)


@finds("sets_before_slot_epoch_is_known")
def test_a_new_leader_applies_the_handover_in_its_log_before_it_proposes_a_plain_set():
    with Sim(shards=3, cluster_timeout_ms=1000) as sim:
        fail_over_during_the_handover(sim, "a")
        assert sim.send("c", "SET s{a} 1").outcome() == "CLUSTERDOWN"


@finds("rounds_of_any_epoch")
def test_a_participant_declines_the_round_of_a_new_coordinator_that_lacks_the_new_map():
    with Sim(shards=3, cluster_timeout_ms=1000) as sim:
        fail_over_during_the_handover(sim, "two")
        assert sim.send("c", "MSET s{two} 1 s{a} 1").outcome() == "CLUSTERDOWN"
