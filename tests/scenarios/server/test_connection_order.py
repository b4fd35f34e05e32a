"""A connection's messages, waits and invalidations keep Redis's order with its writes."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.raft.messages import APPEND
from respkv.server.events.follow_ups import RELEASE_REPLY
from respkv.server.events.peer_messages import LOGGED_PUBLISH, PROGRESS, PUBLISH
from respkv.shard.protocol.messages import FORWARD, READ
from tests.scenarios.server.pushes import event, is_silent, listen, message, subscribe
from tests.sim.cluster import Sim

PUBLISH_SCRIPT = "redis.call('SET', KEYS[1], 1) return redis.call('PUBLISH', 'news', ARGV[1])"


def messages(subscriber, count: int) -> list[bytes]:
    return [each[-1] for each in subscriber.replies(count)]


@pytest.mark.parametrize("through", ["a", "c"])
@pytest.mark.parametrize(
    "publish", [["PUBLISH news m"], ["MULTI", "PUBLISH news m", "EXEC"]], ids=["alone", "in MULTI"]
)
@pytest.mark.parametrize("gap_s", [0, 0.02])
def test_a_message_waits_for_the_writes_before_it_on_any_shard(through, publish, gap_s):
    with Sim(shards=2) as sim:
        (fast,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        subscriber, commits = subscribe(sim, "b"), sim.hold_commits(1)
        writer = sim.send(through, f"SET {slow} new", f"INCR {fast}", *([] if gap_s else publish))
        if gap_s:
            sim.run(gap_s)
            writer.send(*publish)
        assert not subscriber.socket.wait(0.2)
        commits.release()
        assert (messages(subscriber, 1), sim.call("b", f"GET {slow}")) == ([b"m"], b"new")
        assert writer.replies(2 + len(publish))[-1] in (1, [1])


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_pipeline_of_writes_and_messages_shares_its_commits_and_keeps_its_order(nodes):
    with Sim(nodes=nodes) as sim:
        subscriber, log = subscribe(sim, sim.running[-1]), sim.replica("a").group.log
        before, writer = log.last_index, sim.connect("a")
        for first in (0, 20, 40):
            writer.send(
                *(each for n in range(first, first + 20) for each in ("INCR count", f"PUBLISH news {n}", "PING"))
            )
            sim.run(0.001)
        assert writer.replies(180) == [each for n in range(60) for each in (n + 1, 1, b"PONG")]
        assert messages(subscriber, 60) == [b"%d" % n for n in range(60)]
        assert log.last_index - before <= 3


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_messages_of_scripts_and_transactions_keep_their_place(nodes):
    with Sim(nodes=nodes) as sim:
        subscriber = subscribe(sim, sim.running[-1])
        sim.connect("a").pipeline(
            *(["EVAL", PUBLISH_SCRIPT, 1, "key", 1], "PUBLISH news 2", ["EVAL", PUBLISH_SCRIPT, 1, "key", 3]),
            *("PUBLISH news 4", "MULTI", ["EVAL", PUBLISH_SCRIPT, 1, "key", 5], "PUBLISH news 6", "EXEC"),
            "PUBLISH news 7",
        )
        assert messages(subscriber, 7) == [b"%d" % n for n in range(1, 8)]


@pytest.mark.parametrize(("events", "is_ordered"), [("Ex", True), ("E$", True), ("E$", False)])
def test_forwarded_writes_between_messages_share_their_commits(events, is_ordered):
    with Sim(notify_keyspace_events=events, ordered_pipelines=is_ordered) as sim:
        before = sim.log_entries()
        sim.connect("b").pipeline(*["SET key 1", "PUBLISH news 1"] * 20)
        assert sim.log_entries() - before <= 3


def test_an_idle_tracking_client_costs_other_pipelines_no_commits():
    with Sim() as sim, sim.connect("b") as idle:
        idle.pipeline("HELLO 3", "CLIENT TRACKING ON")
        before = sim.handle("a").leadership.group.applied
        sim.connect("a").pipeline(*["SET key 1", "PUBLISH news 1"] * 100)
        assert sim.handle("a").leadership.group.applied - before <= 3


def test_a_later_subscription_does_not_get_the_message():
    with Sim(nodes=1) as sim:
        replies = sim.connect("a").pipeline("SET key value", "PUBLISH news m", "SUBSCRIBE news", "PING")
        assert replies == [b"OK", 0, [b"subscribe", b"news", 1], [b"pong", b""]]


def test_a_subscriber_gets_its_own_message_after_the_reply_to_its_write():
    with Sim() as sim, sim.connect("b") as client:
        client.pipeline("HELLO 3", "SUBSCRIBE news")
        client.send("SET key value", "PUBLISH news m")
        assert client.replies(3) == [b"OK", [b"message", b"news", b"m"], 1]


def test_a_message_for_a_blocked_client_follows_its_pending_replies():
    with Sim() as sim, sim.connect("a") as client:
        client.pipeline("HELLO 3", "SUBSCRIBE news")
        commits = sim.hold_commits(0)
        client.send("INCR count")
        sim.run(0.02)
        client.send("BLPOP jobs 0")
        sim.run(0.02)
        assert sim.call("a", "PUBLISH news m") == 1
        commits.release()
        assert client.replies(2) == [1, [b"message", b"news", b"m"]]
        sim.call("a", "LPUSH jobs one")
        assert client.reply() == [b"jobs", b"one"]


@pytest.mark.parametrize("last", ["PING", "BLPOP jobs 0", "QUIT"])
def test_a_message_is_sent_although_its_client_has_left(last):
    with Sim() as sim:
        subscriber, commits = subscribe(sim, "c"), sim.hold_commits(0)
        writer = sim.send("b", "SET key value", "PUBLISH news m", last)
        sim.run(0.05)
        sim.act("b", writer.socket.protocol.abort)
        sim.run(0.05)
        commits.release()
        assert messages(subscriber, 1) == [b"m"]


def test_a_message_follows_its_write_through_a_failover():
    with Sim() as sim:
        sim.isolate("a")
        writer = sim.send("b", "SET key new", "PUBLISH news m")
        retried = sim.hold(APPEND, sources="bc")
        sim.run_until(lambda: retried.messages)
        sim.run(0.01)
        subscriber = sim.send("c", "SUBSCRIBE news")  # the failover has disconnected earlier ones
        sim.run(0.01)
        retried.release()
        subscriber.reply()
        assert (messages(subscriber, 1), sim.call("c", "GET key")) == ([b"m"], b"new")
        assert sim.leader() != "a"
        assert writer.replies(2) == [b"OK", 1]


WAITS = ["WAIT 2", "WAITAOF 1 2"]


@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_delays_later_commands_but_neither_earlier_replies_nor_invalidations(wait):
    with Sim() as sim, sim.connect("a") as client:
        client.pipeline("HELLO 3", "CLIENT TRACKING ON", "GET cached")
        sim["c"].pause()
        client.send("SET before 1", f"{wait} 0", "SET after 1")
        assert client.reply() == b"OK"
        sim.call("b", "SET cached 1")
        assert client.reply() == [b"invalidate", [b"cached"]]
        assert sim.call("b", "GET after") is None
        sim["c"].resume()
        assert client.replies(2) in ([2, b"OK"], [[1, 2], b"OK"])


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("in_multi", [False, True])
def test_a_wait_counts_no_replica_that_lacks_a_delayed_write(wait, in_multi):
    with Sim(appendfsync="always") as sim:
        sim["c"].pause()
        forwards = sim.hold(FORWARD)
        waits = ["MULTI", f"{wait} 10", "EXEC"] if in_multi else [f"{wait} 10"]
        client = sim.send("b", "SET key value", *waits)
        sim.run(0.2)
        forwards.release()
        reply = client.replies(1 + len(waits))[-1]
        assert (reply[0] if in_multi else reply) in (1, [1, 1])


@pytest.mark.parametrize("mode", ["ON", "ON BCAST"])
def test_a_cache_is_not_filled_from_a_follower_that_lacks_the_invalidated_write(mode):
    with Sim() as sim:
        sim.call("a", "SET key old")
        client = sim.connect("b", cluster_view=True)
        client.pipeline("HELLO 3", "READONLY", f"CLIENT TRACKING {mode}")
        reader = client if mode == "ON" else sim.connect("b", cluster_view=True)
        assert reader.pipeline("READONLY", "GET key") == [b"OK", b"old"]
        sim.hold(APPEND, targets="b")
        sim.call("a", "SET key new")
        assert client.reply() == [b"invalidate", [b"key"]]
        assert reader("GET key") == b"new"


@pytest.mark.parametrize("earlier", [[], ["PUBLISH other m"]], ids=["first", "after a message"])
@pytest.mark.parametrize(
    "publish", [["PUBLISH news m"], ["MULTI", "PUBLISH news m", "EXEC"]], ids=["alone", "in MULTI"]
)
def test_a_message_waits_for_a_forwarded_read_before_it(earlier, publish):
    with Sim() as sim:
        subscriber, reads = subscribe(sim, "b"), sim.hold(READ)
        sim.send("c", *earlier, "GET key", *publish)
        assert is_silent(subscriber, 0.1)
        reads.release()
        assert messages(subscriber, 1) == [b"m"]


def test_a_message_does_not_wait_until_the_one_before_it_is_confirmed():
    with Sim(shards=1) as sim:
        subscriber = subscribe(sim, "b")
        sim.hold(sources="c", targets="a")
        client = sim.send("a", "PUBLISH news 1")
        assert messages(subscriber, 1) == [b"1"]
        client.send("PUBLISH news 2")
        assert not is_silent(subscriber, 0.05)


@pytest.mark.parametrize("through", ["a", "c"])
@pytest.mark.parametrize("commands", [["SUBSCRIBE news"], ["MULTI", "SUBSCRIBE news", "EXEC"]])
def test_a_later_subscription_does_not_get_the_message_of_a_script(through, commands):
    with Sim(shards=1) as sim:
        client = sim.send(through, ["EVAL", PUBLISH_SCRIPT, 1, "key", "m"], *commands)
        assert client.replies(1 + len(commands))[0] == 0
        assert is_silent(client, 0.1)


@pytest.mark.parametrize("through", ["a", "c"])
def test_a_client_gets_the_event_of_its_write_before_it_unsubscribes(through):
    with Sim(notify_keyspace_events="E$") as sim:
        client = listen(sim, through)
        client.send("SET key 1", "UNSUBSCRIBE")
        assert client.replies(2) == [b"OK", event("key")]


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("other", ["PING", "GET key", "INCR key"])
def test_a_subscriber_gets_the_message_of_its_transaction_before_its_next_reply(nodes, other):
    with Sim(nodes=nodes) as sim:
        client = listen(sim, "a")
        client.send("MULTI", other, "PUBLISH news m", "EXEC", "PING")
        assert client.replies(6)[4:] == [message("m"), b"PONG"]


@pytest.mark.parametrize(
    ("last_call", "subscriber", "waits"),
    [("PUBLISH", "a", True), ("PUBLISH", "c", True), ("PUBLISH", None, False), ("SISMEMBER", "a", False)],
)
def test_in_the_cluster_view_a_script_waits_for_other_shards_only_if_it_may_publish(last_call, subscriber, waits):
    with Sim(shards=2) as sim:
        sim.transfer(1, "a")
        (fast,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        source = f"redis.call('SADD', KEYS[1], ARGV[1]) redis.call('{last_call}', KEYS[1], 1)"
        client = sim.connect("a", cluster_view=True)
        client(["EVAL", source, 1, fast, "first"])  # only a script that has stayed on its shard is pipelined
        if subscriber:
            subscribe(sim, subscriber)
        commits = sim.hold_commits(1)
        client.send(f"SET {slow} new", ["EVAL", source, 1, fast, "second"])
        sim.run(0.1)
        assert sim.call("a", f"SCARD {fast}") == (1 if waits else 2)
        commits.release()
        assert client.replies(2) == [b"OK", None]


@pytest.mark.parametrize("last", ["PING", "PUBLISH other m"])
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_subscribers_transactions_do_not_reorder_the_messages_of_another_client(nodes, last):
    script = "redis.call('INCR', 'x') redis.call('PUBLISH', 'news', ARGV[1])"
    with Sim(nodes, shards=1) as sim:
        client, publisher = sim.connect("a"), sim.connect("a")
        client.pipeline("HELLO 3", "SUBSCRIBE news")
        client.send(*["MULTI", "SET k 1", last, "EXEC"] * 10)
        for number in range(100):
            publisher.send(["EVAL", script, 0, number])
            sim.run(0.0003)
        messages = [each for each in client.replies(140) if isinstance(each, list) and each[0] == b"message"]
        assert [int(each[2]) for each in messages] == list(range(100))


@pytest.mark.parametrize("through", ["a", "b", "d"], ids=["leader", "follower", "no replica"])
def test_the_reply_to_a_script_awaits_its_message_during_a_leadership_transfer(through):
    with Sim(nodes=4, shards=1) as sim, subscribe(sim, "c") as subscriber:
        slow_message = sim.hold(LOGGED_PUBLISH, PROGRESS, sources="a", targets="c")
        published = sim.record(PUBLISH)
        client = sim.send(through, ["EVAL", PUBLISH_SCRIPT, 1, "k", "first"], "PUBLISH news second")
        sim.run_until(lambda: sim.replica("a").machine.recent_messages.current()[1])
        sim.transfer(0, "b")
        sim.call(through, "GET k")  # a node without a replica learns of the new leader
        assert is_silent(client, 0.25)
        assert not published
        slow_message.release()
        assert not is_silent(client, 0.1)
        assert messages(subscriber, 2) == [b"first", b"second"]


def test_the_reply_to_a_script_awaits_its_message_during_a_leader_change():
    tunables = Tunables(peer_response_timeout_s=4, follow_up_timeout_s=4)  # both outlast the election
    with Sim(shards=1, tunables=tunables) as sim, subscribe(sim, "c") as subscriber:
        slow_message = sim.hold_from(LOGGED_PUBLISH, "a", "c")
        client = sim.send("b", ["EVAL", PUBLISH_SCRIPT, 1, "k", "first"], "PUBLISH news second")
        sim.run_until(lambda: slow_message.messages)
        sim.transfer(0, "b")
        assert is_silent(client, 0.25)
        slow_message.release()
        assert messages(subscriber, 2) == [b"first", b"second"]


def test_the_reply_to_a_script_does_not_await_a_hung_former_leader_until_the_cluster_timeout():
    with Sim(shards=1) as sim, subscribe(sim, "c"):
        release = sim.hold(RELEASE_REPLY)
        client = sim.send("b", ["EVAL", PUBLISH_SCRIPT, 1, "k", "first"])
        sim.run_until(lambda: release.messages)
        sim.transfer(0, "b")
        assert not is_silent(client, DEFAULT_TUNABLES.follow_up_timeout_s + 0.2)
