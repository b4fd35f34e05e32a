"""An invalidation has Redis's place among the replies that its client has in flight."""

from __future__ import annotations

import pytest

from respkv.raft.messages import ACK
from tests.scenarios.server.pushes import atomically, invalidation, is_silent, listen, message, release_later, tracking
from tests.sim.cluster import Sim


@pytest.mark.parametrize("through", ["a", "b"])
def test_an_invalidation_directly_follows_the_reply_to_a_pipelined_write(through):
    with Sim() as sim:
        large = "x" * 200_000
        sim.connect("a")(["SET", "large", large])
        client = tracking(sim, through, "first", "second", "third")
        client.send("SET first 1", "PING", "GET large", "MSET second 1 third 1", "INCR other", "GET large")
        assert client.replies(9) == [
            *(b"OK", invalidation("first"), b"PONG", large.encode()),
            *(b"OK", invalidation("second"), invalidation("third"), 1, large.encode()),
        ]


@pytest.mark.parametrize("before", [[], ["PING"]], ids=["alone", "in a pipeline"])
def test_an_invalidation_does_not_wait_for_a_later_write_to_a_slow_shard(before):
    with Sim(shards=2) as sim:
        (key,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client = tracking(sim, "a", key)
        commits = [sim.hold_commits(shard) for shard in (0, 1)]
        client.send(*before, f"SET {key} 1")
        sim.run(0.02)
        client.send(f"SET {slow} 1")
        release_later(sim, commits[0])
        assert client.replies(len(before) + 2)[-2:] == [b"OK", invalidation(key)]
        assert is_silent(client, 0.05)


@pytest.mark.parametrize("pause_s", [0, 0.01], ids=["one batch", "two batches"])
@pytest.mark.parametrize(
    ("later", "replies"),
    [
        (["INCR key"], [2]),
        (["MULTI", "INCR key", "EXEC"], [b"OK", b"QUEUED", [2]]),
        (["EVAL return(7) 1 other"], [7]),
        (["DBSIZE", "ECHO key", "SELECT 0"], [1, b"key", b"OK"]),
    ],
)
def test_an_invalidation_precedes_whatever_follows_the_first_write(later, replies, pause_s):
    with Sim() as sim:
        client, commits = tracking(sim, "a", "key"), sim.hold_commits()
        for burst in [["INCR key"], later] if pause_s else [["INCR key", *later]]:
            client.send(*burst)
            sim.run(pause_s)
        commits.release()
        assert client.replies(len(replies) + 2) == [1, invalidation("key"), *replies]


@pytest.mark.parametrize(("write", "keys"), [("SET key 1", [b"key"]), ("FLUSHALL", None)])
def test_with_redirect_a_key_that_a_transaction_writes_and_then_reads_stays_tracked(write, keys):
    with Sim(nodes=1) as sim:
        target = sim.connect("a")
        client = tracking(sim, "a", "key", mode=f"ON REDIRECT {target.pipeline('HELLO 3', 'CLIENT ID')[1]}")
        client.pipeline("MULTI", write, "GET key", "EXEC")
        assert target.reply() == [b"invalidate", keys]
        client("SET key 2")
        assert target.reply() == invalidation("key")
        client("SET key 3")
        assert is_silent(target, 0.05)


@pytest.mark.parametrize("refused", ["NOSUCH", "GET"])
def test_an_invalidation_passes_a_refused_command(refused):
    with Sim(nodes=1) as sim:
        client = tracking(sim, "a", "key")
        client.send("INCR key", "PING", refused)
        assert client.replies(4)[:3] == [1, invalidation("key"), b"PONG"]


@pytest.mark.parametrize(
    ("first", "second"), [([], ["MULTI x", "GET {}", "DISCARD"]), (["MULTI", "GET {}"], ["MULTI", "EXEC"])]
)
def test_an_invalidation_follows_the_old_value_despite_a_refused_multi(first, second):
    with Sim(shards=2, ordered_pipelines=False) as sim:
        (key,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.call("a", f"SET {key} old")
        client, commits = tracking(sim, "a"), sim.hold(ACK, targets="b")
        for burst in ([f"INCR {slow}", "GET {}", *first], second):
            client.send(*(command.format(key) for command in burst))
            sim.run(0.01)
        sim.call("c", f"SET {key} new")
        commits.release()
        received = client.replies(len(first + second) + 3)
        assert "old" not in str(received[received.index(invalidation(key)) :])


@pytest.mark.parametrize("kind", ["MULTI", "EVAL", "EVAL in MULTI"])
@pytest.mark.parametrize(("nodes", "through"), [(1, "a"), (3, "b")])
def test_a_subscriber_gets_its_own_message_and_invalidation_before_its_next_reply(kind, nodes, through):
    with Sim(nodes=nodes) as sim:
        client, commands = tracking(sim, through, "key"), atomically(kind, ["PUBLISH news 1", "SET key 1"])
        if kind == "EVAL in MULTI":
            commands = atomically("MULTI", commands)
        client.send("SUBSCRIBE news", *commands, "PING")
        assert client.replies(len(commands) + 4)[-3:] == [message("1"), invalidation("key"), b"PONG"]


def test_an_invalidation_does_not_pass_a_message_that_waits_behind_the_subscribers_replies():
    with Sim(shards=2) as sim:
        (key,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client, commits = listen(sim, "a"), sim.hold(ACK, targets="b")
        client.send(f"GET {key}", f"INCR {slow}")
        sim.run(0.01)
        sim.send("a", *atomically("EVAL", ["PUBLISH news 1", f"SET {key} 1"]))
        release_later(sim, commits)
        assert client.replies(4) == [None, 1, message("1"), invalidation(key)]


READS = {
    "GET": (["GET key"], [b"1"]),
    "MULTI": (["MULTI", "GET key", "EXEC"], [b"OK", b"QUEUED", [b"1"]]),
    "EVAL": ([["EVAL", "return redis.call('GET', KEYS[1])", 1, "key"]], [b"1"]),
}


def assert_tracked(sim: Sim, client, key: str) -> None:
    assert is_silent(client, 0.05)
    sim.call("a", f"SET {key} changed")
    assert client.reply() == invalidation(key)


@pytest.mark.parametrize(("nodes", "through"), [(1, "a"), (3, "b")])
@pytest.mark.parametrize("read", READS)
def test_a_pipelined_read_follows_the_invalidation_of_its_key_and_is_tracked_again(nodes, through, read):
    with Sim(nodes=nodes) as sim:
        client, (commands, replies) = tracking(sim, through, "key"), READS[read]
        client.send("SET key 1", *commands, "PING")
        assert client.replies(len(commands) + 3) == [b"OK", invalidation("key"), *replies, b"PONG"]
        assert_tracked(sim, client, "key")


@pytest.mark.parametrize(
    "bursts",
    [
        [["SET key 1"], ["GET key"]],
        [["MULTI", "SET key 1", "EXEC", "GET key"]],
        [["MULTI", "SET key 1"], ["EXEC", "GET key"]],
        [["MULTI", "SET key 1"], ["EXEC"], ["GET key"]],
    ],
)
def test_a_tracked_read_waits_for_a_write_of_its_key_in_flight(bursts):
    with Sim() as sim:
        client, commits = tracking(sim, "a", "key"), sim.hold_commits()
        for burst in bursts:
            client.send(*burst)
            sim.run(0.01)
        commits.release()
        assert client.replies(sum(map(len, bursts)) + 1)[-2:] == [invalidation("key"), b"1"]
        assert_tracked(sim, client, "key")


def test_a_pipeline_that_enables_tracking_gets_no_invalidation_of_what_it_reads_after_writing():
    with Sim(nodes=1) as sim:
        client = tracking(sim, "a")
        assert client.pipeline("CLIENT TRACKING OFF", "CLIENT TRACKING ON", "SET key 1", "GET key")[-1] == b"1"
        assert_tracked(sim, client, "key")


@pytest.mark.parametrize(("mode", "read"), [("ON", "other"), ("ON NOLOOP", "key"), ("ON BCAST PREFIX x", "key")])
def test_a_read_that_expects_no_invalidation_shares_the_commit_of_the_writes(mode, read):
    with Sim() as sim:
        client, log = tracking(sim, "a", mode=mode), sim.replica("a").group.log
        before = log.last_index
        assert client.pipeline(*["INCR key", f"GET {read}"] * 10)[::2] == list(range(1, 11))
        assert log.last_index - before == 1


@pytest.mark.parametrize("mode", ["ON", "ON NOLOOP", "ON BCAST"])
def test_a_pipelined_read_follows_the_invalidation_of_a_flush(mode):
    with Sim(nodes=1) as sim:
        client = tracking(sim, "a", "key", mode=mode)
        client.send("FLUSHALL", "GET other")
        assert client.replies(3) == [b"OK", [b"invalidate", None], None]
        assert_tracked(sim, client, "other")


def test_the_invalidation_of_a_pipelined_flush_passes_the_later_writes():
    with Sim(nodes=1) as sim:
        client = tracking(sim, "a", "key")
        client.send("FLUSHALL", "INCR count", "PING")
        assert client.replies(4) == [b"OK", [b"invalidate", None], 1, b"PONG"]


@pytest.mark.parametrize("through", ["a", "b"])
def test_a_transaction_that_reads_what_it_has_written_gets_the_invalidation_after_the_value(through):
    """The key is not tracked afterwards, so the client must not keep that value."""
    with Sim() as sim:
        client = tracking(sim, through)
        client.send("MULTI", "SET key 1", "GET key", "EXEC", "PING")
        assert client.replies(6)[3:] == [[b"OK", b"1"], invalidation("key"), b"PONG"]


@pytest.mark.parametrize("mode", ["ON", "ON BCAST"])
def test_an_invalidation_follows_an_old_value_whose_reply_waits_for_another_shard(mode):
    with Sim(shards=2, ordered_pipelines=False) as sim:
        (key,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.call("a", f"SET {key} old")
        client = tracking(sim, "a", mode=f"{mode} PREFIX {key}" if "BCAST" in mode else mode)
        commits = sim.hold(ACK, targets="b")
        client.send(f"INCR {{{slow}}}", f"GET {key}")
        sim.run(0.01)
        sim.call("c", f"SET {key} new")
        assert is_silent(client, 0.05)
        commits.release()
        assert client.replies(3) == [1, b"old", invalidation(key)]


@pytest.mark.parametrize("read", ["GET", "MULTI"])
def test_the_invalidation_of_another_clients_write_follows_a_read_in_flight(read):
    """The client caches what it reads, and the key is not tracked after the invalidation."""
    with Sim() as sim:
        sim.call("a", "SET key 1")
        client, (commands, replies), commits = tracking(sim, "a"), READS[read], sim.hold_commits()
        sim.send("a", "SCRIPT LOAD return(1)")  # the next commands wait for its entry, and then share one
        sim.run(0.01)
        client.send("INCR count", *commands, "PING")
        sim.run(0.01)
        sim.send("a", "SET key 2")
        release_later(sim, commits)
        assert client.replies(len(commands) + 3) == [1, *replies, invalidation("key"), b"PONG"]
