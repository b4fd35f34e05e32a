"""A command that has no outcome at its deadline fails with CLUSTERDOWN if it was not applied, or else with TIMEOUT."""

from __future__ import annotations

from functools import partial

import pytest

from respkv.raft.messages import APPEND
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.forwarding.forward_server import Forwarded
from respkv.shard.pipeline.leader_hint import ELECTION_EXTENSION_S
from respkv.shard.protocol.messages import FORWARD, FORWARDED, READ, ForwardResponse
from tests.scenarios.shard.support import append, assert_converged, outcomes, stored
from tests.sim.cluster import Sim
from tests.sim.storage import trim_logs

TIMEOUT_S = 2
LATEST_S = TIMEOUT_S + 0.2  # deadlines are checked on ticks


@pytest.fixture
def sim():
    with Sim(cluster_timeout_ms=1000 * TIMEOUT_S) as sim:
        yield sim


def test_without_a_leader_a_write_waits_and_then_fails_as_not_applied(sim):
    sim.partition("a", "b", "c", notice=True)
    sim.run(2)
    clients = [sim.send(name, command) for name in "abc" for command in ("SET log x", "APPEND log x")]
    sim.run(TIMEOUT_S - 0.1)
    assert not any(client.has_reply for client in clients)
    assert set(outcomes(*clients, within_s=0.3)) == {"CLUSTERDOWN"}
    sim.heal()
    assert_converged(sim, None)


def test_a_read_without_a_leader_fails_at_its_deadline(sim):
    sim.partition("a", "b", "c", notice=True)
    sim.run(1.5)
    clients = [sim.send(name, "GET log", "STRLEN log") for name in "abc"]
    assert set(outcomes(*clients, *clients, within_s=LATEST_S)) == {"CLUSTERDOWN"}
    sim.heal()
    assert_converged(sim, None)


def test_a_write_that_waits_for_a_leader_is_applied_when_there_is_one(sim):
    sim.kill("a")
    sim.run(0.05)
    assert sorted(outcomes(append(sim, "b", "x"), append(sim, "c", "x"))) == [1, 2]


def test_a_proposal_without_a_majority_times_out_and_may_still_be_applied(sim):
    acks = sim.hold_commits()
    clients = [append(sim, "a", "x"), sim.send("a", "SET plain y")]
    sim.run(0.05)
    sim.isolate("a", notice=True)
    acks.discard()
    assert outcomes(*clients, within_s=LATEST_S) == ["TIMEOUT"] * 2
    sim.heal()
    assert_converged(sim, b"x")  # the followers had it
    assert stored(sim, "a", "plain") == b"y"


def test_a_forwarded_batch_without_a_response_times_out(sim):
    lost = sim.hold(FORWARD)
    assert append(sim, "b", "x").outcome(within_s=LATEST_S) == "TIMEOUT"
    lost.discard()  # so that the write fence's barrier passes
    assert_converged(sim, None)


@pytest.mark.parametrize(
    "scenario",
    [
        test_a_proposal_without_a_majority_times_out_and_may_still_be_applied,
        test_a_forwarded_batch_without_a_response_times_out,
    ],
    ids=["defect 9", "defect 10"],
)
def test_pysyncobj_alone_never_answers_a_lost_request(sim, monkeypatch, scenario):
    """The handle's deadlines work around two of the defects in `tests/unit/raft/test_pysyncobj_workarounds.py`."""
    monkeypatch.setattr(ShardHandle, "tick", lambda _self: None)
    with pytest.raises(TimeoutError):
        scenario(sim)


# -- a busy leader


@pytest.mark.slow
@pytest.mark.parametrize(("command", "error"), [("APPEND log x", "TIMEOUT"), ("GET log", "CLUSTERDOWN")])
def test_a_forwarding_node_waits_while_the_leader_reports_a_delay(sim, command, error):
    leader, requests = sim.handle("a"), sim.hold(FORWARD, READ)
    client = sim.send("b", command)
    _, _, request = sim.run_until(lambda: requests.messages)[0]
    responder = leader.inbox._requests._responder
    busy = Forwarded(responder, "b", ForwardResponse, request[2], 1)
    for _ in range(10):
        sim.run(1.3)  # a busy node reports late
        sim.act("a", busy.postpone)
    assert not client.has_reply
    assert client.outcome(within_s=2 * TIMEOUT_S) == error


def extend_election_timeout(sim):
    sim.act("a", partial(sim.replica("a").group.elections.extend_election_timeout, ELECTION_EXTENSION_S))
    sim.run(0.05)


def test_commands_outlast_the_extended_election_timeout_of_an_isolated_leader(sim):
    extend_election_timeout(sim)
    sim.isolate("a")
    forwarded, read = append(sim, "b", "1"), sim.send("c", "GET other")
    sim.run(0.1)
    queued = append(sim, "b", "2")
    sim.run(TIMEOUT_S + 1)
    assert not forwarded.has_reply
    assert outcomes(forwarded, read, queued) == [1, None, 2]


def test_commands_time_out_if_no_leader_follows_the_extension(sim):
    extend_election_timeout(sim)
    sim.isolate("b")
    assert append(sim, "b", "x").outcome(within_s=ELECTION_EXTENSION_S + TIMEOUT_S + 0.5) == "TIMEOUT"


# -- snapshots, which do not show what batches they contain


def announce_snapshot(sim, name):
    """Tells a handle that a snapshot has replaced its replica, at a moment that a real transfer would hardly hit."""
    sim.act(name, sim.handle(name).attachment.installed)


def test_a_snapshot_ends_in_flight_batches_with_an_unknown_outcome():
    with Sim() as sim:
        acks = sim.hold_commits()
        own = append(sim, "a", "1")
        sim.run(0.02)
        sim.isolate("a", notice=True)
        acks.discard()
        leader = sim.run_until("leader_elected")["on"]
        assert sim.call(leader, "APPEND log 2") == 2
        sim.run(0.01)
        trim_logs(sim, leader, force=True)
        queued = append(sim, "a", "3")
        sim.heal()
        sim.run_until("snapshot_installed", on="a")
        assert (own.outcome(within_s=0.01), queued.outcome()) == ("TIMEOUT", 3)
        assert_converged(sim, b"123")


def test_a_snapshot_ends_local_proposals_while_forwarded_batches_await_the_leader(sim):
    acks = sim.hold_commits()
    proposed, forwarded = append(sim, "a", "1"), append(sim, "b", "2")
    sim.run(0.02)
    announce_snapshot(sim, "b")
    sim.run(0.02)
    assert not forwarded.has_reply
    acks.release()
    assert outcomes(proposed, forwarded) == [1, 2]
    own = append(sim, "a", "3")
    sim.run_until(lambda: sim.handle("a").inflight.proposals)
    announce_snapshot(sim, "a")
    assert own.outcome(within_s=0.001) == "TIMEOUT"
    assert_converged(sim, b"123")


def test_a_leader_that_lost_its_state_does_not_respond_to_forwarding_replicas(sim):
    """Those nodes find the outcome in their own logs, as after a leader crash, so their clients see no error."""
    acks = sim.hold_commits()
    own, forwarded = sim.send("a", "SET log 1"), sim.send("b", "SET log 2")
    sim.run(0.02)
    assert len(sim.handle("a").inflight.proposals) == 2
    announce_snapshot(sim, "a")
    assert own.outcome(within_s=0.001) == "TIMEOUT"
    sim.run(0.02)
    assert not forwarded.has_reply
    acks.release()
    assert forwarded.outcome() == b"OK"
    assert_converged(sim, b"2")


@pytest.mark.parametrize("first", ["the snapshot", "the link"])
def test_a_forwarded_batch_fails_immediately_when_no_node_can_know_its_outcome(sim, first):
    outcome = sim.hold(FORWARDED, APPEND, targets="b")
    client = append(sim, "b", "x")
    steps = [partial(announce_snapshot, sim, "b"), partial(sim.isolate, "b", notice=True)]
    for step in steps if first == "the snapshot" else reversed(steps):
        sim.run(0.02)
        assert not client.has_reply
        step()
    assert client.outcome(within_s=0.001) == "TIMEOUT"
    outcome.discard()
    sim.heal()
    assert_converged(sim, b"x")


def test_a_forwarded_batch_that_a_snapshot_may_contain_is_not_retried_in_a_later_term(sim):
    sim.hold(FORWARD, targets="a")  # so that the log does not show it either
    client = append(sim, "b", "x")
    sim.run(0.02)
    announce_snapshot(sim, "b")
    sim.transfer(0, "c")
    assert client.outcome() == "TIMEOUT"  # until then, the former leader's response could still arrive
    assert_converged(sim, None)
