"""Kills and pauses nodes under writes. No acknowledged write may be lost, and none applied twice."""

from __future__ import annotations

import pytest

from respkv.config import load
from tests.scenarios.faults.load import Client, Round, Writer, clients_on, running, wait_for_progress, writing
from tests.sim.cluster import Sim
from tests.support.write_log import assert_no_errors, on_other_nodes


@pytest.mark.slow
@pytest.mark.parametrize("leader", "ab", ids=["coordinator", "other leader"])
def test_killing_a_leader_loses_nothing_and_clients_of_other_nodes_only_wait(leader):
    with Sim(shards=3) as sim, writing(sim, "abc") as writers:
        sim.kill(leader)
        wait_for_progress(sim, on_other_nodes(writers, leader))
        sim.start(leader)
        wait_for_progress(sim, writers)
        sim.wait_for_leaders("abc")  # leadership is transferred back under load
        wait_for_progress(sim, writers)
        assert_no_errors(on_other_nodes(writers, leader))


@pytest.mark.slow
def test_shards_stop_without_a_majority_and_resume_when_one_node_returns():
    with Sim(shards=3) as sim, writing(sim, "abc") as writers:
        sim.kill("ab")
        sim.wait_for_leaders("---")
        sim.start("a")
        wait_for_progress(sim, on_other_nodes(writers, "b"))
        sim.start("b")
        wait_for_progress(sim, writers)


@pytest.mark.slow
def test_power_loss_on_all_nodes_under_writes_loses_nothing_acknowledged():
    with Sim(shards=3) as sim:
        for _ in range(2):
            with writing(sim, "abc") as writers:
                sim.restart("abc", power=True)
                wait_for_progress(sim, writers)


def test_a_frozen_leader_serves_no_stale_read_when_it_resumes(sim):
    """Its lease expired while it was frozen, so it must confirm its leadership instead of reading local state."""
    client = sim.connect("a")
    assert client("SET key old") == b"OK"
    news = sim.hold(targets="a")
    sim["a"].pause()
    sim.elect("b")
    assert sim.call("b", "SET key new") == b"OK"
    client.send("GET key")
    sim["a"].resume()
    sim.run(0.01)
    news.release()
    assert client.reply() == b"new"


@pytest.mark.slow
def test_writes_to_a_frozen_and_deposed_leader_are_applied_at_most_once():
    with Sim(shards=3) as sim, writing(sim, "abc") as writers:
        sim["b"].pause()
        wait_for_progress(sim, on_other_nodes(writers, "b"))
        sim["b"].resume()
        wait_for_progress(sim, writers)


@pytest.mark.slow
def test_killing_a_follower_does_not_affect_clients_of_other_nodes():
    with Sim() as sim, writing(sim, "ac") as writers:
        term = sim.replica("a").group.term
        sim.kill("b")
        wait_for_progress(sim, writers)
        sim.run(2)  # longer than an election
        sim.rejoin("b")
        wait_for_progress(sim, writers)
        assert (sim.leader(), sim.replica("a").group.term) == ("a", term)
        assert_no_errors(writers)


class Incrementer(Client):
    def __init__(self, sim, node, name, replies):
        super().__init__(sim, node, name)
        self._replies = replies

    def round(self) -> Round:
        (reply,) = yield [("INCR", "counter")]
        assert isinstance(reply, int), reply
        self._replies.append(reply)
        self.acks += 1


@pytest.mark.slow
def test_a_failover_fails_no_write_and_repeats_none():
    """The clients write through a node that has no replica of the shard."""
    with Sim(nodes=4) as sim:
        (node,), replies = [name for name in sim.running if not sim[name].replicas], []
        with running(sim, clients_on(sim, node, Incrementer, replies, per_node=8)) as clients:
            sim.kill(sim.leader())
            wait_for_progress(sim, clients)
        assert sorted(replies) == list(range(1, len(replies) + 1))
        assert int(sim.call(node, "GET counter")) == len(replies)


class ScriptWriter(Writer):
    def round(self) -> Round:
        commands, script = self.next_pipeline(), ("EVAL", "return redis.call('INCR', KEYS[1])", "1")
        self.record(commands, (yield [(*script, each[1]) if each[0] == b"INCR" else each for each in commands]))


@pytest.mark.slow
def test_scripts_of_a_killed_leader_run_once_or_are_reported_as_not_applied():
    with Sim() as sim, writing(sim, "abc", ScriptWriter) as writers:
        for _ in range(2):
            sim.kill(leader := sim.leader())
            wait_for_progress(sim, on_other_nodes(writers, leader))
            sim.start(leader)
            wait_for_progress(sim, writers)


def test_a_lock_keeps_a_single_holder_when_its_leader_is_killed(sim):
    mine, other = (sim.client(name).lock("lock", timeout=60, blocking=False) for name in "bc")
    assert mine.acquire()
    sim.kill("a")
    assert not other.acquire()
    assert mine.extend(60)
    mine.release()
    assert other.acquire()


@pytest.mark.parametrize("election_timeout_ms", [2000, 4000])
def test_a_longer_election_timeout_keeps_a_silent_failover_a_pause(election_timeout_ms):
    config = load(environ={}, flags={"election-timeout-ms": str(election_timeout_ms)})
    with Sim(election_timeout_ms=election_timeout_ms, cluster_timeout_ms=config.cluster_timeout_ms) as sim:
        sim.call("b", "SET counter 0")
        sim["a"].pause()
        clients = [sim.send("b", "INCR counter"), sim.send("c", "GET missing")]
        assert [client.reply() for client in clients] == [1, None]
