"""Reads are never stale, do not overtake each other, and do not see later writes of their client."""

from __future__ import annotations

import errno
import os
from unittest.mock import Mock

import pytest

from respkv.raft.messages import ACK, APPEND
from respkv.shard.pipeline.reading import reads
from respkv.shard.protocol.messages import FORWARDED, READ_DONE
from tests.scenarios.shard.support import append, assert_converged, hold_change_in_flight, last_index, outcomes, stored
from tests.sim.cluster import Sim
from tests.sim.executions import submit

both_read_modes = pytest.mark.parametrize("read_mode", ["lease", "readindex"])
on_leader_and_follower = pytest.mark.parametrize("name", "ab", ids=["leader", "follower"])


def drop_lease(sim):
    """Ends the lease of node a until the next acknowledgement. Returns a function that restores it."""
    group = sim.replica("a").group
    until, group.lease_until = group.lease_until, float("-inf")
    return lambda: setattr(group, "lease_until", until)


@both_read_modes
def test_a_read_on_any_node_sees_every_write_acknowledged_before_it(read_mode):
    with Sim(read_mode=read_mode) as sim:
        for count, writer in enumerate("abc" * 10, 1):
            assert sim.call(writer, "APPEND log x") == count
            assert outcomes(*(sim.send(name, "GET log") for name in "abc")) == [b"x" * count] * 3
        assert_converged(sim, b"x" * 30)


@both_read_modes
def test_a_read_is_served_immediately_with_the_lease_and_after_a_quorum_check_without_it(read_mode):
    with Sim(read_mode=read_mode) as sim:
        client = sim.send("a", "STRLEN log")
        assert client.socket.wait(0.0005) == (read_mode == "lease")  # less than a round trip to a follower
        assert client.outcome(within_s=0.02) == 0


@pytest.mark.parametrize("command", ["STRLEN log", "DEL log"], ids=["read", "unlogged batch"])
def test_an_ack_sent_before_the_command_does_not_confirm_leadership(command):
    with Sim(read_mode="readindex") as sim:
        earlier = sim.hold(ACK)
        sim.run_until(lambda: len(earlier.messages) >= 2)
        later = sim.hold(APPEND)
        client = sim.send("a", command)
        sim.run(0.01)
        earlier.release()
        assert not client.socket.wait(0.02)
        later.release()
        assert client.outcome(within_s=0.02) == 0


@both_read_modes
def test_a_deposed_leader_that_does_not_know_it_yet_serves_no_read(read_mode):
    with Sim(read_mode=read_mode) as sim:
        sim["a"].pause(60)
        sim.isolate("a")
        assert sim.call("b", "APPEND log x") == 1
        assert sim.replica("a").group.leader
        first = submit(sim, "a", "GET log", is_read=True)  # ahead of the ticks that the pause has delayed
        client = sim.send("a", "GET log")
        sim["a"].resume()
        sim.run(0.1)
        assert (first, client.has_reply) == ([], False)
        sim.heal()
        assert (client.outcome(), first) == (b"x", [b"x"])


def test_a_read_does_not_overtake_a_waiting_read():
    with Sim(read_mode="lease") as sim:
        restore_lease = drop_lease(sim)
        waiting = submit(sim, "a", "STRLEN log", is_read=True)
        restore_lease()
        behind = submit(sim, "a", "STRLEN log", is_read=True)
        assert waiting == behind == []
        sim.run(0)
        assert waiting == behind == submit(sim, "a", "STRLEN log", is_read=True) == [0]


@both_read_modes
def test_a_missing_file_descriptor_fails_only_the_read_of_the_large_value(read_mode, monkeypatch):
    def refuse(_args, **_options):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with Sim(read_mode=read_mode) as sim:
        sim.call("a", [b"SET", b"large", bytes(1_100_000)])
        with monkeypatch.context() as patch:
            patch.setattr(sim.replica("a").machine, "large_value", refuse)
            assert str(sim.call("b", "GET large")) == "ERR the value cannot be read now: Too many open files; try again"
        assert sim.call("b", "STRLEN log") == 0
        assert_converged(sim, None)


# -- reads ahead of writes


def test_a_waiting_read_joins_the_next_batch_ahead_of_its_writes():
    with Sim(read_mode="readindex") as sim:
        assert sim.send("a", "STRLEN log", "APPEND log x", "STRLEN log").outcomes() == [0, 1, 1]


def test_a_large_write_waits_for_earlier_reads():
    with Sim(read_mode="readindex") as sim:
        acks = sim.hold(ACK)
        client = sim.send("a", "STRLEN log", [b"SET", b"log", bytes(1 << 20)])
        sim.run(0.1)
        acks.release()
        assert client.outcomes() == [0, b"OK"]


def test_a_read_that_joins_an_entry_counts_as_in_flight():
    """Otherwise a later read, answered immediately under the lease, would see an older state."""
    with Sim(read_mode="lease") as sim:
        sim.call("a", "HSET hash first 1")
        acks = sim.hold(ACK)
        sim.send("a", "MULTI", "HSET hash second 2", "APPEND log x", "EXEC")
        sim.run(0.01)
        reader = sim.send("a", "HLEN hash")  # it waits for the entry in flight, or for the next execution
        sim.run(0.01)
        sim.send("a", [b"APPEND", b"other", bytes(1000)])
        sim.run(0.01)
        assert not sim.handle("a").reads.waiting
        reader.send("STRLEN log")
        assert not reader.socket.wait(0.01)
        acks.release()
        assert reader.outcomes() == [2, 1]
        assert_converged(sim, b"x")


@both_read_modes
def test_a_forwarded_read_stays_ahead_of_the_following_write(read_mode):
    with Sim(read_mode=read_mode) as sim:
        for n in range(20):
            assert sim.send("b", "STRLEN log", "APPEND log x").outcomes() == [n, n + 1]


@pytest.mark.slow
@pytest.mark.parametrize("in_one_iteration", [True, False])
@pytest.mark.parametrize(("write", "reply"), [("SET log x", b"OK"), ("APPEND log x", 1)])
def test_a_read_whose_response_is_lost_does_not_see_the_following_write(sim, in_one_iteration, write, reply):
    sim.hold(READ_DONE, FORWARDED, sources="a")
    client = sim.send("b", "STRLEN log")
    if not in_one_iteration:
        sim.run(0.01)
    client.send(write)
    sim.run_until(lambda: stored(sim, "a"))
    sim.kill("a")
    assert client.outcomes() == [0, reply]


# -- leader changes


def forward_unanswered_read(sim):
    responses = sim.hold(READ_DONE, sources="a")
    client = sim.send("b", "STRLEN log")
    sim.run_until(lambda: responses.messages)
    return client


def test_a_new_leader_serves_the_reads_that_it_had_forwarded(sim):
    client = forward_unanswered_read(sim)
    sim.begin_transfer("a", "b")
    sim.run_until("leader_elected", on="b")
    client.send("APPEND log x")
    assert client.outcomes() == [0, 1]


def test_a_forwarded_request_may_fail_after_one_of_its_reads_was_served_elsewhere():
    with Sim(read_mode="readindex") as sim:
        client = forward_unanswered_read(sim)
        client.send("APPEND log x")
        assert client.outcomes() == [0, 1]
        sim.transfer(0, "b")
        sim.hold(ACK)
        late = append(sim, "b", "y")
        sim.run(0.1)
        sim.partition("a", "b", "c", notice=True)
        assert late.outcome() == "TIMEOUT"


def test_reads_sent_to_a_leader_that_dies_are_retried(sim):
    client = forward_unanswered_read(sim)
    sim.kill("a")
    assert client.outcome() == 0


def test_a_read_sent_to_a_paused_leader_is_retried_at_the_next_leader(sim):
    sim["a"].pause(60)
    client = sim.send("b", "STRLEN log")
    sim.elect("c")
    assert client.outcome(within_s=0.2) == 0
    assert sim.world.network.linked("a", "b")


# -- reads that need the log

NEEDS_LOG = "EXISTS expired log"


def expire_a_key(sim):
    """Lets a key expire after the last entry. Only a new entry can then confirm that to a read."""
    sim.call("a", "DEBUG SET-ACTIVE-EXPIRE 0")
    sim.call("a", "SET expired v PX 50")
    sim.run(0.06)


@both_read_modes
@on_leader_and_follower
def test_a_read_that_needs_the_log_is_served_in_order_by_an_entry(read_mode, name):
    with Sim(read_mode=read_mode) as sim:
        sim.call("a", "APPEND log 1")
        expire_a_key(sim)
        before, client = last_index(sim, "a"), sim.send(name, NEEDS_LOG, "STRLEN log")
        sim.run_until(lambda: last_index(sim, "a") > before, seconds=0.02)
        client.send("APPEND log 2")
        assert client.outcomes() == [1, 1, 2]
        assert_converged(sim, b"12")


def test_a_waiting_read_that_needs_the_log_precedes_later_writes_of_its_client(sim):
    expire_a_key(sim)
    restore_lease = drop_lease(sim)
    reads = [submit(sim, "a", read, is_read=True, client="client") for read in (NEEDS_LOG, "STRLEN log")]
    write = submit(sim, "a", "APPEND log x", client="client")
    restore_lease()
    sim.run(0)
    assert reads == [[], []]
    sim.run_until(lambda: write)
    assert (reads, write) == ([[0], [0]], [1])
    assert_converged(sim, b"x")


def test_forwarded_reads_do_not_overtake_one_that_needs_the_log(sim):
    expire_a_key(sim)
    acks = sim.hold(ACK)
    append(sim, "a", "x")
    client = sim.send("b", NEEDS_LOG, "STRLEN log")
    sim.run(0.01)
    acks.release()
    assert client.outcomes() == [1, 1]
    assert_converged(sim, b"x")


def test_reads_in_an_entry_with_an_unknown_outcome_are_retried(sim):
    """This happens after corruption, for example. Writes then get `-TIMEOUT`, but reads can be retried."""
    expire_a_key(sim)
    leader, acks = sim.handle("a"), sim.hold(ACK)
    client = sim.send("b", NEEDS_LOG, "STRLEN log")
    sim.run_until(lambda: leader.inflight.proposals, seconds=0.02)
    sim.act("a", leader.attachment.installed)
    acks.release()
    assert client.outcomes() == [0, 0]
    assert_converged(sim, None)


# -- reads of a collection that the entry in flight changes


@on_leader_and_follower
def test_a_read_of_a_collection_in_flight_is_answered_in_order_without_another_entry(sim, name):
    sim.call("a", "SET log x")
    acks, index = hold_change_in_flight(sim), last_index(sim, "a")
    client = sim.send(name, "LLEN list", "STRLEN log")
    assert not client.socket.wait(0.01)
    assert len(sim.handle("a").reads.waiting) == 2
    acks.release()
    assert client.outcomes() == [2, 1]
    assert last_index(sim, "a") == index
    assert_converged(sim, b"x")


@pytest.mark.slow
@on_leader_and_follower
@pytest.mark.parametrize(("write", "reply"), [("SET list x", b"OK"), ("RPUSH list 3", 3)])
def test_a_read_of_a_collection_in_flight_does_not_see_later_writes_of_its_client(sim, name, write, reply):
    acks = hold_change_in_flight(sim)
    client = sim.send(name, "LLEN list")
    sim.run(0.01)
    client.send(write)
    sim.run(0.01)
    acks.release()
    assert client.outcomes() == [2, reply]
    assert_converged(sim, None)


def test_a_read_of_a_collection_in_flight_does_not_delay_reads_of_other_clients(sim):
    hold_change_in_flight(sim)
    deferred = sim.send("a", "LLEN list")
    sim.run(0.001)
    assert sim.send("b", "STRLEN log").outcome(within_s=0.01) == 0
    assert not deferred.has_reply


def test_a_read_of_a_collection_in_flight_moves_to_the_next_leader(sim):
    hold_change_in_flight(sim)
    assert sim.call("a", "LLEN list") == 2
    assert not sim.replica("a").group.leader


def test_a_bug_in_a_forwarded_read_fails_it_and_is_not_hidden_by_a_second_attempt(monkeypatch):
    with Sim() as sim:
        sim.expects_internal_errors = True
        monkeypatch.setattr(reads, "read_by_shortcut", Mock(side_effect=[ZeroDivisionError, None]))
        assert str(sim.call("b", "GET k")).startswith("ERR internal error")
