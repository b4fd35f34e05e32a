"""The shortcuts that spare a confirmation or a validation are safe. Node a leads shard 0."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.raft.messages import ACK
from respkv.shard.protocol.messages import READ
from tests.sim.cluster import Sim
from tests.sim.mutations import finds


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(read_mode="readindex") as sim:
        yield sim


def depose_unnoticed(sim):
    """Elects b while a is paused and cut off. Node a resumes, and still thinks that it leads."""
    sim.isolate("a")
    sim["a"].pause(60, freezes_clocks=True)
    sim.elect("b")
    sim["a"].resume()
    assert sim.replica("a").group.leader


# -- writes that change nothing


@pytest.mark.parametrize("command", ["SET lock other NX", "BRPOP jobs 0.001", "EVAL return 0"])
def test_a_write_does_not_wait_for_the_confirmation_of_one_that_changed_nothing(sim, command):
    sim.connect("a").pipeline("SET lock held", "EVAL return 0")
    log, acks = sim.replica("a").group.log, sim.hold(ACK)
    poller, last_index = sim.send("a", command), log.last_index
    sim.run(0.01)
    writer = sim.send("a", "INCR n")
    sim.run(0.01)
    assert (log.last_index, poller.has_reply) == (last_index + 1, False)
    acks.release()
    assert (poller.reply(), writer.reply()) == (None, 1)


def test_a_held_reply_does_not_wait_for_the_sync_of_a_later_entry(sim):
    for name in "abc":
        sim.slow_disk(name, 0.2)
    assert [sim.call("a", "INCR n") for _ in range(3)] == [1, 2, 3]  # by now they sync on a thread
    poller = sim.send("a", "RPOP jobs")
    sim.run(0.0003)
    writer = sim.send("a", "INCR n")
    assert (poller.outcome(within_s=0.02), writer.has_reply) == (None, False)


@finds("held_batch_joins_no_entry")
def test_a_held_batch_is_not_repeated_after_a_later_write_of_its_client():
    with Sim(read_mode="readindex") as sim:
        acks = sim.hold(ACK, targets="a")
        client = sim.send("a", "RPOP jobs")
        sim.run(0.01)
        client.send("LPUSH jobs job")
        sim.run(0.02)
        sim.isolate("a")
        acks.discard()
        sim.elect("b")
        sim.heal()
        assert client.replies(2) == [None, 1]


@finds("held_batch_overtakes")
def test_a_batch_that_changed_nothing_is_repeated_after_a_lost_write_of_its_client():
    with Sim(read_mode="lease") as sim:
        sim.call("a", "SET lock held")
        sim.wait_caught_up()
        sim.isolate("a")
        client = sim.send("a", "INCR n")
        sim.run(0.002)
        client.send("SET lock other NX")
        sim.elect("b")
        assert sim.connect("b").pipeline("DEL lock", "INCR n") == [1, 1]
        sim.heal()
        assert client.replies(2) == [2, b"OK"]


@finds("queried_term_confirms")
def test_a_forwarded_batch_confirms_the_leader_only_in_its_senders_own_term():
    with Sim(read_mode="readindex") as sim:
        acks = sim.hold(ACK)
        assert sim.send("b", "RPOP jobs").outcome(within_s=0.02) is None
        sim.act("b", lambda: sim.replica("b").group.pause_applying(True))
        client = sim.send("b", "RPOP jobs")
        assert not client.socket.wait(0.05)
        acks.release()
        assert client.reply() is None


# -- WATCH


@pytest.mark.parametrize("queued", [[], ["GET key"], ["SET key mine"]])
@pytest.mark.parametrize("is_written", [False, True])
def test_exec_checks_a_watch_that_a_deposed_leader_has_answered(sim, queued, is_written):
    sim.call("a", "SET key old")
    sim.wait_caught_up()
    client = sim.connect("a")
    depose_unnoticed(sim)
    assert client("WATCH key") == b"OK"
    if is_written:
        sim.call("b", "SET key old")
    client.send("MULTI", *queued, "EXEC")
    sim.run(0.1)
    sim.heal()
    assert (client.replies(len(queued) + 2)[-1] is None) == is_written


def test_the_commands_behind_a_forwarded_watch_and_its_reads_wait_for_the_watch(sim):
    client, requests = sim.connect("b"), sim.record(READ)
    client.send("WATCH key", "GET key", "SET key 1", "MULTI", "INCR key", "EXEC", "GET key")
    assert client.replies(7) == [b"OK", None, b"OK", b"OK", b"QUEUED", None, b"1"]
    assert len(requests[0][4]) == 2


# -- reads across shards


def read_around_writes(sim, *reads):
    """Node a reads a key of shard 1, and then one of shard 2. In between, both are set, in that order."""
    first, second = (sim.keys_of_shard(shard)[0] for shard in (1, 2))
    late = sim.hold(READ, sources="a", targets="c")
    client = sim.send("a", *(read.format(first, second) for read in reads))
    sim.run(0.01)
    for key in first, second:
        sim.call("b", f"SET {key} new")
    late.release()
    return client.replies(len(reads))


@finds("read_current_at_start")
def test_a_read_is_validated_if_a_key_has_changed_since_its_start():
    with Sim(shards=3, read_mode="readindex") as sim:
        assert read_around_writes(sim, "MGET {} {}") == [[b"new", b"new"]]


def test_a_short_pipeline_whose_keys_change_is_read_in_order_and_takes_no_round():
    with Sim(shards=3, read_mode="readindex") as sim:
        requests = sim.record(READ, sources="a", targets="b")
        assert read_around_writes(sim, "GET {0}", "GET {1}") == [b"new", b"new"]
        assert len(requests) == 3  # the read, its failed validation, and the read alone
        assert not sim.events("round_begun")


def test_an_idle_cluster_sends_no_more_messages_without_a_lease():
    counts = []
    for read_mode in "lease", "readindex":
        with Sim(shards=3, read_mode=read_mode) as sim:
            blocked = sim.send("b", "BRPOP jobs 0")
            sim.run(1)
            messages = sim.record()
            sim.run(5)
            counts.append(len(messages))
            assert not blocked.has_reply
    assert counts[1] <= 1.02 * counts[0]
