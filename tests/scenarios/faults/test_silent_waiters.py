"""A leader consumes nothing for the blocked clients of a silent node, and logs what may have been lost before that."""

from __future__ import annotations

import pytest

from respkv.shard.pipeline.blocking.undelivered import LOGGED_BYTES_MAX
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.network import DEAD_AFTER_S

SILENT_S = 0.7  # longer than a leader needs to find a node silent

# The blocking command, the write that feeds it, and the elements that the log names if its reply is lost.
CONSUMERS = [
    ("BLPOP jobs 0", "RPUSH jobs job", ["job"]),
    ("BRPOP other jobs 0", "RPUSH jobs job", ["job"]),
    ("BLMPOP 0 1 jobs RIGHT COUNT 5", "RPUSH jobs first second", ["first", "second"]),
    ("BZPOPMIN jobs 0", "ZADD jobs 7 job", ["7", "job"]),
    ("BZMPOP 0 1 jobs MAX", "ZADD jobs 7 job", ["7", "job"]),
    ("BLMOVE jobs mine LEFT RIGHT 0", "RPUSH jobs job", None),
    ("XREADGROUP GROUP g me BLOCK 0 NOACK STREAMS stream >", "XADD stream 1-1 f v", ["1-1"]),
    ("XREADGROUP GROUP g me BLOCK 0 STREAMS stream >", "XADD stream 1-1 f v", None),
]


def block(sim: Sim, name: str, command: str = "BLPOP jobs 0"):
    worker = sim.send(name, command)
    sim.run_until(lambda: name in sim.handle(sim.leader()).state.reader.wait_queues.count_by_node)
    sim.run(0.1)
    return worker


@pytest.mark.slow
@pytest.mark.parametrize(("command", "write", "_elements"), CONSUMERS)
def test_an_element_goes_to_the_next_client_if_the_first_one_is_cut_off(sim, command, write, _elements):
    sim.call("a", "XGROUP CREATE stream g $ MKSTREAM")
    block(sim, "b", command)
    second = block(sim, "c", command)
    sim.isolate("b")
    sim.run(SILENT_S)
    sim.call("a", write)
    assert isinstance(second.reply(), list | bytes)
    sim.run(DEAD_AFTER_S)
    assert sim.events("undelivered_element") == []


@pytest.mark.slow
@pytest.mark.parametrize(("command", "write", "elements"), CONSUMERS)
def test_an_element_that_is_consumed_right_after_the_cut_is_logged_unless_a_copy_remains(sim, command, write, elements):
    sim.call("a", "XGROUP CREATE stream g $ MKSTREAM")
    block(sim, "b", command)
    sim.isolate("b")
    sim.call("a", write)
    sim.run(DEAD_AFTER_S + 1)
    logged = [(each["on"], each["keys"], each["elements"]) for each in sim.events("unconfirmed_element")]
    assert logged == ([] if elements is None else [("a", [write.split()[1]], elements)])


@finds("silent_waiters_served")
def test_a_job_survives_the_crash_of_a_node_that_was_cut_off():
    with Sim() as sim:
        block(sim, "b")
        sim.isolate("b")
        sim.run(SILENT_S)
        assert sim.call("a", "RPUSH jobs job") == 1
        sim.kill("b")
        sim.run(1)
        assert sim.call("a", "LLEN jobs") == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_replica", [True, False])
@pytest.mark.parametrize("fault", ["frozen", "cut off", "deaf"])
def test_the_client_of_a_silent_node_is_served_when_that_node_responds_again(has_replica, fault):
    with Sim(nodes=4) as sim:
        name = next(each for each in "bcd" if (each in sim.world.topology.shards[0].replicas) == has_replica)
        worker = block(sim, name)
        if fault == "frozen":
            sim[name].pause(2.0)
        else:
            sim.world.network.cut_off("a", name, notice=False, both=fault == "cut off")
        sim.run(SILENT_S)
        assert sim.call("a", "RPUSH jobs first second") == 2
        assert sim.call("a", "LLEN jobs") == 2
        sim.heal()
        assert worker.reply() == [b"jobs", b"first"]
        assert (sim.call("a", "LRANGE jobs 0 -1"), sim.events("undelivered_element")) == ([b"second"], [])


def test_a_client_keeps_its_place_in_the_queue_while_its_node_is_silent(sim):
    first, _second = block(sim, "b"), block(sim, "c")
    sim["b"].pause(1.0)
    sim.run(2)
    assert sim.events("waiters_dropped", peer="b")
    sim.call("a", "RPUSH jobs job")
    assert first.reply() == [b"jobs", b"job"]


def test_a_stall_of_the_leader_does_not_make_other_nodes_silent():
    with Sim(election_timeout_ms=3000) as sim:
        block(sim, "b")
        sim["a"].pause(1.0)
        sim.run(2)
        assert sim.events("waiters_dropped") == []


def test_a_new_leader_watches_the_nodes_that_register_with_it(sim):
    block(sim, "b")
    sim.transfer(0, "c")
    sim.run(0.5)
    sim.isolate("b")
    sim.run(SILENT_S)
    assert [sim.call("c", "RPUSH jobs job"), sim.call("c", "LLEN jobs")] == [1, 1]


def test_a_former_leader_logs_the_element_that_it_has_popped(sim):
    block(sim, "b")
    sim.isolate("b")
    sim.call("a", "RPUSH jobs " + "x" * (LOGGED_BYTES_MAX + 1))
    sim.transfer(0, "c")
    assert sim.run_until("unconfirmed_element", on="a")["elements"] == ["x" * LOGGED_BYTES_MAX + "..."]


@pytest.mark.parametrize("notice", [True, False])
def test_a_pop_that_did_not_have_to_wait_is_logged_too(sim, notice):
    assert sim.connect("a").pipeline("SELECT 2", "RPUSH jobs job")[-1] == 1
    sim.send("b", "SELECT 2", "BLPOP jobs 0")
    sim.run_until(lambda: sim.handle("a").inflight.proposals)
    sim.isolate("b", notice=notice)
    logged = sim.run_until("unconfirmed_element", on="a")
    assert (logged["database"], logged["keys"], logged["elements"]) == (2, ["jobs"], ["job"])


def test_a_delivered_element_is_not_logged_when_its_node_fails(sim):
    worker = block(sim, "b")
    sim.call("a", "RPUSH jobs job")
    assert worker.reply() == [b"jobs", b"job"]
    sim.run(0.02)
    sim.kill("b")
    sim.run(DEAD_AFTER_S + 1)
    assert sim.events("unconfirmed_element") == []


@pytest.mark.parametrize("restarts", [True, False])
def test_an_unconfirmed_element_is_undelivered_only_if_its_node_has_failed(sim, restarts):
    worker = block(sim, "b")
    sim.isolate("b")
    sim.call("a", "RPUSH jobs job")
    sim.run_until("unconfirmed_element", on="a")
    if restarts:
        sim.restart("b")
    sim.heal()
    sim.run(3)
    assert restarts or worker.reply() == [b"jobs", b"job"]
    assert [each["elements"] for each in sim.events("undelivered_element")] == ([["job"]] if restarts else [])


@pytest.mark.parametrize("frozen", ["ac", "bc"])
@pytest.mark.parametrize("delay_s", [0, 0.002])
def test_an_element_that_returns_after_a_loss_of_the_majority_is_not_logged_as_undelivered(sim, frozen, delay_s):
    sim.call("a", "RPUSH jobs job")
    worker = sim.send("b", "BLPOP jobs 2")
    sim.run(delay_s)
    for name in frozen:
        sim[name].pause(8.0)
    sim.run(15)
    assert (worker.reply() == [b"jobs", b"job"]) + sim.call("a", "LLEN jobs") == 1
    assert sim.events("undelivered_element") == []
