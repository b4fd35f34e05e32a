"""Invalidations, keyspace events and the messages of scripts keep Redis's order, across shards and across nodes."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.raft.messages import ACK
from respkv.server.events.peer_messages import CHANGED, DELIVER_SEQUENCE, DRAIN_LINKS, EVENTS, PUBLISH
from respkv.shard.cross_shard.messages import Outcome
from respkv.shard.protocol.messages import FORWARD
from respkv.shard.state import executor
from tests.sim.cluster import Sim

OUTCOME = Outcome.__struct_config__.tag
SET_AND_PUBLISH = "redis.call('SET', KEYS[1], 1) return redis.call('PUBLISH', 'news', 'script')"
PUBLISH_BETWEEN = "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', 'script') redis.call('SET', KEYS[2], 1)"
PUBLISH_ARGUMENT = "return redis.call('PUBLISH', 'news', ARGV[1])"
SET_BOTH = "redis.call('SET', KEYS[1], 1) redis.call('SET', KEYS[2], 1)"


def tracking(sim: Sim, name: str, *keys: str, mode: str = "ON"):
    client = sim.connect(name)
    client.pipeline("HELLO 3", f"CLIENT TRACKING {mode}", *(f"GET {key}" for key in keys))
    return client


def subscribe(sim: Sim, name: str):
    subscriber = sim.connect(name)
    subscriber("SUBSCRIBE news")
    return subscriber


def invalidation(key: str) -> list:
    return [b"invalidate", [key.encode()]]


def message(text: str) -> list:
    return [b"message", b"news", text.encode()]


def release_later(sim: Sim, hold) -> None:
    sim.run(0.1)
    hold.release()


WRITES = {
    "MSET": lambda key, other: [f"MSET {key} 1 {other} 1"],
    "DEL": lambda key, other: [f"DEL {key} {other}"],
    "MULTI": lambda key, other: ["MULTI", f"INCR {key}", f"INCR {other}", "EXEC"],
    "EVAL": lambda key, other: [["EVAL", SET_BOTH, 2, key, other]],
    "BLMOVE": lambda key, other: [f"DEL {other}", f"RPUSH {other} 1", f"BLMOVE {other} {key}:to LEFT LEFT 0"],
    "FLUSHALL": lambda _key, _other: ["FLUSHALL"],
    "FLUSHDB": lambda _key, _other: ["FLUSHDB"],
}


@pytest.mark.slow
@pytest.mark.ci_cases(4)
@pytest.mark.parametrize(("nodes", "through"), [(1, "a"), (3, "c")])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_across_shards_invalidates_before_the_next_reply(nodes, through, write):
    with Sim(nodes=nodes, shards=3) as sim:
        key, other = f"{{{sim.keys_of_shard(1)[0]}}}", sim.keys_of_shard(2)[0]
        sim.connect(through).pipeline(f"MSET {key} 0 {other} 0", ["SCRIPT", "LOAD", SET_BOTH])
        cached = f"{key}:to" if write == "BLMOVE" else key
        client, commands = tracking(sim, through, cached), WRITES[write](key, other)
        outcomes = sim.hold(OUTCOME)
        client.send(*commands, "PING")
        release_later(sim, outcomes)
        expected = [b"invalidate", None] if write.startswith("FLUSH") else invalidation(cached)
        assert client.replies(len(commands) + 2)[-2:] == [expected, b"PONG"]


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize("mode", ["ON", "ON BCAST"])
@pytest.mark.parametrize("is_first", [True, False], ids=["first client", "later client"])
def test_a_client_that_starts_tracking_after_a_flush_is_not_told_of_it(mode, is_first):
    with Sim(shards=3) as sim:
        if not is_first:
            tracking(sim, "c")
        outcomes = sim.hold(OUTCOME)
        client = sim.send("c", "HELLO 3", "FLUSHALL", f"CLIENT TRACKING {mode}")
        release_later(sim, outcomes)
        assert client.replies(3)[1:] == [b"OK", b"OK"]
        assert not client.socket.wait(0.5)


def test_a_reply_waits_for_a_participant_for_longer_than_the_cluster_timeout():
    with Sim(shards=2, cluster_timeout_ms=300) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client = tracking(sim, "c", key)
        outcomes = sim.hold(OUTCOME)
        client.send(f"MSET {key} 1 {other} 1", "PING")
        sim.run_until("decision_committed")
        question = sim.hold(FORWARD, sources="b", targets="a")  # the participant asks for the outcome
        assert not client.socket.wait(1.0)
        outcomes.release()
        question.release()
        assert client.replies(3)[-2:] == [invalidation(key), b"PONG"]


def test_a_participant_that_cannot_settle_only_delays_the_reply():
    with Sim(shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client = tracking(sim, "c", key)
        client.send(f"MSET {key} 1 {other} 1")
        sim.run_until("decision_proposed")
        sim.isolate("b")
        assert client.replies(2) in ([b"OK", [b"invalidate", None]], [b"OK", invalidation(key)])


@pytest.mark.parametrize("listener", ["a", "c"])
def test_the_invalidations_events_and_messages_of_a_script_keep_its_order(listener):
    with Sim(notify_keyspace_events="E$") as sim:
        client = tracking(sim, listener, "before", "after")
        client.send("SUBSCRIBE news __keyevent@0__:set")
        client.replies(2)
        sim.connect("b")(["EVAL", PUBLISH_BETWEEN, 2, "before", "after"])
        event = [b"message", b"__keyevent@0__:set"]
        assert client.replies(5) == [
            *(invalidation("before"), [*event, b"before"], message("script")),
            *(invalidation("after"), [*event, b"after"]),
        ]


def test_a_script_keeps_its_noloop_mark_after_a_call_across_shards():
    with Sim(nodes=1, shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client = tracking(sim, "a", key, mode="ON NOLOOP")
        client(["EVAL", "redis.call('MSET', KEYS[1], 1, KEYS[2], 1) redis.call('SET', KEYS[1], 2)", 2, key, other])
        assert client("PING") == b"PONG"


def test_a_script_keeps_its_noloop_mark_after_a_message():
    with Sim(nodes=1) as sim:
        client = tracking(sim, "a", "key", mode="ON NOLOOP")
        client(["EVAL", "redis.call('PUBLISH', 'news', 1) redis.call('SET', KEYS[1], 1)", 1, "key"])
        assert client("PING") == b"PONG"


@pytest.mark.parametrize(("nodes", "listener"), [(1, "a"), (3, "a"), (3, "c")])
def test_the_message_of_a_script_follows_its_invalidations_on_other_shards(nodes, listener):
    with Sim(nodes=nodes, shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client = tracking(sim, listener, key)
        client("SUBSCRIBE news")
        outcomes = sim.hold(OUTCOME)
        sim.send("a", ["EVAL", SET_AND_PUBLISH, 2, key, other], "PUBLISH news next")
        release_later(sim, outcomes)
        assert client.replies(3) == [invalidation(key), message("script"), message("next")]


@pytest.mark.parametrize("kind", [CHANGED, EVENTS], ids=["invalidation", "event"])
def test_a_message_through_a_follower_follows_what_the_leader_reports_of_its_write(kind):
    with Sim(notify_keyspace_events="E$" if kind == EVENTS else "") as sim:
        client = tracking(sim, "c", "key", mode="ON" if kind == CHANGED else "OFF")
        client.send("SUBSCRIBE news __keyevent@0__:set")
        client.replies(2)
        link = sim.hold(sources="a", targets="c")
        writer = sim.send("b", "SET key 1", "PUBLISH news 1", "PUBLISH news 2")
        release_later(sim, link)
        first = invalidation("key") if kind == CHANGED else [b"message", b"__keyevent@0__:set", b"key"]
        assert client.replies(3) == [first, message("1"), message("2")]
        assert writer.replies(3) == [b"OK", 1, 1]


def test_a_silent_leader_does_not_stop_the_messages_of_other_nodes():
    with Sim() as sim:
        tracking(sim, "c")
        subscriber = subscribe(sim, "c")
        sim.hold(sources="a", targets="c")
        assert sim.call("b", "PUBLISH news 1") == 1
        assert subscriber.reply() == message("1")
        sim.send("b", "PUBLISH news 2")
        assert subscriber.socket.wait(0.05)


@pytest.mark.parametrize(
    ("through", "shards", "second"), [("b", 1, "PUBLISH"), ("b", 1, "MULTI"), ("b", 2, "EVAL"), ("a", 2, "EVAL")]
)
def test_a_message_does_not_overtake_that_of_an_earlier_script(through, shards, second):
    with Sim(shards=shards) as sim:
        (key,), (other,) = sim.keys_of_shard(0), sim.keys_of_shard(shards - 1)
        subscriber, script = subscribe(sim, "c"), ["EVAL", SET_AND_PUBLISH, 1, key]
        publish = ["EVAL", "redis.call('PUBLISH', 'news', 'next')", 1, other]
        commands = {
            "PUBLISH": [script, "PUBLISH news next"],
            "MULTI": ["MULTI", script, "PUBLISH news next", "EXEC"],
            "EVAL": [script, publish],
        }[second]
        link = sim.hold_from(PUBLISH, "a", "c")
        sim.send(through, *commands)
        release_later(sim, link)
        assert subscriber.replies(2) == [message("script"), message("next")]


def publishing(text: str, *keys: str) -> list:
    return [
        "EVAL",
        "for _, key in ipairs(KEYS) do redis.call('INCR', key) end " + PUBLISH_ARGUMENT,
        len(keys),
        *keys,
        text,
    ]


@pytest.mark.parametrize(
    ("through", "listener", "shards"),
    [("a", "c", [0]), ("b", "b", [0]), ("b", "c", [0]), ("c", "a", [1]), ("c", "c", [0, 1]), ("a", "b", [0, 1])],
)
def test_the_messages_of_a_transaction_keep_their_order(through, listener, shards):
    with Sim(shards=max(shards) + 1) as sim:
        keys = [sim.keys_of_shard(shard)[0] for shard in shards]
        subscriber, client = subscribe(sim, listener), sim.connect(through)
        subscriber("SSUBSCRIBE news")
        queued = [
            *("publish news 0", "SPUBLISH news 1", f"EXISTS {keys[0]}", publishing("2", *keys)),
            *("PING", "PUBLISH nobody 1", "PUBLISH news 3", publishing("4", *keys), "PUBLISH news 5"),
        ]
        replies = client.pipeline("MULTI", *queued, "EXEC", "PUBLISH news 6")
        assert replies[-2] == [1, 1, 0, 1, b"PONG", 0, 1, 1, 1]
        received = subscriber.replies(7)
        assert received == [[b"smessage" if n == 1 else b"message", b"news", b"%d" % n] for n in range(7)]
        assert not subscriber.socket.wait(0.05)


@pytest.mark.parametrize("through", ["a", "b"])
def test_a_pipelined_transaction_publishes_before_its_script_unless_it_is_aborted(through):
    with Sim() as sim:
        subscriber, client = subscribe(sim, "c"), sim.connect(through)
        transaction = ["MULTI", "PUBLISH news 1", publishing("2", "key"), "EXEC"]
        assert client.pipeline("WATCH key", "INCR key", *transaction)[-1] is None
        assert client.pipeline(*transaction)[-1] == [1, 1]
        assert subscriber.replies(2) == [message("1"), message("2")]
        assert not subscriber.socket.wait(0.05)


def test_a_transaction_whose_script_is_repeated_across_shards_publishes_once():
    with Sim(nodes=1, shards=2) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        subscriber = subscribe(sim, "a")
        script = ["EVAL", f"redis.call('INCR', '{other}') {PUBLISH_ARGUMENT}", 1, key, "2"]
        assert sim.connect("a").pipeline("MULTI", "PUBLISH news 1", script, "EXEC")[-1] == [1, 1]
        assert subscriber.replies(2) == [message("1"), message("2")]
        assert not subscriber.socket.wait(0.05)


def test_a_transaction_gets_its_own_message_after_subscribing():
    with Sim(nodes=1) as sim:
        client = sim.send("a", "HELLO 3", "MULTI", "SUBSCRIBE news", "PUBLISH news 1", "EVAL return(1) 0", "EXEC")
        assert client.replies(7)[-1] == message("1")


def test_the_clients_node_publishes_what_a_released_leader_ignores():
    with Sim() as sim, patch.object(executor, "with_messages", lambda commands, *_: commands):
        subscriber = subscribe(sim, "c")
        assert sim.connect("b").pipeline("MULTI", "PUBLISH news 1", publishing("2", "key"), "EXEC")[-1] == [1, 1]
        assert subscriber.replies(2) == [message("2"), message("1")]


def event(key: str) -> list:
    return [b"message", b"__keyevent@0__:set", key.encode()]


def subscribe_to_events(sim: Sim, name: str):
    subscriber = subscribe(sim, name)
    sim.call(name, "CONFIG SET notify-keyspace-events E$")
    subscriber("SUBSCRIBE __keyevent@0__:set")
    return subscriber


@pytest.mark.parametrize(
    ("nodes", "shards", "through", "listener"), [(1, 2, "a", "a"), (3, 1, "b", "a"), (3, 1, "b", "c")]
)
def test_a_message_keeps_its_place_among_the_events_of_a_transaction_or_script(nodes, shards, through, listener):
    with Sim(nodes=nodes, shards=shards) as sim:
        key = sim.keys_of_shard(shards - 1)[0]
        other, subscriber, client = f"{{{key}}}2", subscribe_to_events(sim, listener), sim.connect(through)
        queued = ["PUBLISH news 1", f"SET {key} 1", "PUBLISH news 2", f"SET {other} 1", "PUBLISH news 3"]
        assert client.pipeline("MULTI", *queued, "EXEC")[-1] == [1, b"OK", 1, b"OK", 1]
        assert subscriber.replies(5) == [message("1"), event(key), message("2"), event(other), message("3")]
        assert client.pipeline("MULTI", "PUBLISH news 4", f"SETNX {key} 2", "EXEC")[-1] == [1, 0]
        client(["EVAL", PUBLISH_BETWEEN, 2, key, other])
        assert subscriber.replies(4) == [message("4"), event(key), message("script"), event(other)]
        assert not subscriber.socket.wait(0.05)


def atomically(kind: str, commands: list[str]) -> list:
    if kind == "MULTI":
        return ["MULTI", *commands, "EXEC"]
    calls = " ".join(f"redis.call{tuple(each.split())}" for each in commands)
    keys = [each.split()[1] for each in commands if each.startswith("SET")]
    return [["EVAL", calls, len(keys), *keys]]


def listen(sim: Sim, name: str, *keys: str):
    """Returns a client that has cached `keys`, and gets messages and events."""
    client = tracking(sim, name, *keys)
    client.send("SUBSCRIBE news __keyevent@0__:set")
    client.replies(2)
    return client


@pytest.mark.parametrize("kind", ["MULTI", "EVAL"])
@pytest.mark.parametrize(
    ("nodes", "listener", "slow", "shards"),
    [
        (1, "a", "", [1, 0, 1, 2]),
        (3, "c", "a", [1, 1, 0, 1]),
        (3, "c", "b", [0, 1, 1, 0]),
        (3, "a", "b", [1, 2, 0, 2]),
        (3, "c", "a", [1, 1, 1, 1]),
    ],
)
def test_messages_keep_their_places_among_the_writes_to_any_shards(kind, nodes, listener, slow, shards):
    with Sim(nodes=nodes, shards=3, notify_keyspace_events="E$") as sim:
        keys = [f"{{{sim.keys_of_shard(shard)[0]}}}{at}" for at, shard in enumerate(shards)]
        client, link = listen(sim, listener, *keys), sim.hold(sources=slow or "b", targets=listener)
        commands = [each for key in keys for each in (f"PUBLISH news {key}", f"SET {key} 1")]
        sim.send("b" if nodes > 1 else "a", *atomically(kind, commands), "PUBLISH news last")
        release_later(sim, link)
        expected = [each for key in keys for each in (message(key), invalidation(key), event(key))]
        assert client.replies(13) == [*expected, message("last")]
        assert not client.socket.wait(0.05)


@pytest.mark.parametrize("kind", ["MULTI", "EVAL"])
@pytest.mark.parametrize(("through", "listener"), [("c", "b"), ("b", "c")])
def test_a_leaders_message_follows_an_earlier_write_on_another_leader(kind, through, listener):
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        (key,), (other,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client, writer = listen(sim, listener, key), sim.connect(through)
        link = sim.hold(sources="a", targets=listener)
        writer(f"SET {key} 1")
        writer.send(*atomically(kind, ["PUBLISH news 1", f"SET {other} 1"]))
        release_later(sim, link)
        assert client.replies(4) == [invalidation(key), event(key), message("1"), event(other)]


def test_the_only_leaders_message_keeps_its_place_while_that_of_another_node_waits():
    with Sim(notify_keyspace_events="E$") as sim:
        client, link = listen(sim, "c"), sim.hold(sources="c", targets="a")
        sim.send("b", "PUBLISH news other")
        sim.run(0.02)
        sim.send("a", ["EVAL", PUBLISH_BETWEEN, 2, "before", "after"])
        release_later(sim, link)
        assert client.replies(4) == [event("before"), message("script"), event("after"), message("other")]


def test_a_participant_delivers_the_messages_if_the_coordinators_link_is_late():
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        (before,), (after,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client, link = listen(sim, "c"), sim.hold_from(DELIVER_SEQUENCE, "a", "c")
        sim.send("a", ["EVAL", PUBLISH_BETWEEN, 2, before, after])
        assert client.replies(3) == [event(before), message("script"), event(after)]
        link.release()
        assert not client.socket.wait(0.05)


def test_a_shards_events_keep_their_order_if_its_link_is_too_late_for_the_message():
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        first, last = f"{{{key}}}first", f"{{{key}}}last"
        client, link = listen(sim, "c"), sim.hold(sources="b", targets="c")
        sim.connect("a").pipeline(f"SET {first} 1", ["EVAL", SET_AND_PUBLISH, 2, key, other], f"SET {last} 1")
        link.release()
        assert client.replies(4) == [message("script"), event(first), event(key), event(last)]


@pytest.mark.parametrize("victim", ["a", "b"], ids=["coordinator", "participant"])
def test_a_round_that_aborts_after_sending_its_sequence_delivers_nothing_of_it(victim):
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        (before,), (after,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client, drain = listen(sim, "c"), sim.hold(DRAIN_LINKS)
        writer = sim.send("c", *atomically("MULTI", [f"SET {before} 1", "PUBLISH news 1", f"SET {after} 1"]))
        sim.run_until(lambda: drain.messages)
        sim.kill(victim)
        drain.release()
        assert writer.replies(5)[-1] == [b"OK", 1, b"OK"]
        assert client.replies(3) == [event(before), message("1"), event(after)]
        assert not client.socket.wait(0.5)


def test_a_silent_subscriber_node_delays_only_the_first_sequence():
    with Sim(shards=2, notify_keyspace_events="E$") as sim, sim.connect("b") as client:
        script = ["EVAL", SET_AND_PUBLISH, 1, sim.keys_of_shard(1)[0]]
        subscribe(sim, "c")
        sim["c"].pause()
        assert client(script) == 1
        client.send(script)
        assert client.socket.wait(0.05)


@pytest.mark.parametrize(("write", "keys"), [("SET key 1", [b"key"]), ("FLUSHALL", None)])
def test_a_message_precedes_the_invalidation_of_a_later_write_in_its_transaction(write, keys):
    with Sim(nodes=1) as sim:
        listener = tracking(sim, "a", "key")
        listener("SUBSCRIBE news")
        assert sim.connect("a").pipeline("MULTI", "PUBLISH news 1", write, "EXEC")[-1] == [1, b"OK"]
        assert listener.replies(2) == [message("1"), [b"invalidate", keys]]


def test_a_silent_subscriber_node_delays_only_the_first_script():
    with Sim() as sim, sim.connect("b") as client:
        subscribe(sim, "c")
        sim["c"].pause()
        assert client(["EVAL", SET_AND_PUBLISH, 1, "key"]) == 1
        client.send(["EVAL", SET_AND_PUBLISH, 1, "key"])
        assert client.socket.wait(0.05)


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
        commits = [sim.hold(ACK, where=lambda message, shard=shard: message[1] == shard) for shard in (0, 1)]
        client.send(*before, f"SET {key} 1")
        sim.run(0.02)
        client.send(f"SET {slow} 1")
        release_later(sim, commits[0])
        assert client.replies(len(before) + 2)[-2:] == [b"OK", invalidation(key)]
        assert not client.socket.wait(0.05)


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
        client, commits = tracking(sim, "a", "key"), sim.hold(ACK)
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
        assert not target.socket.wait(0.05)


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
    with Sim(shards=2) as sim:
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


def test_a_silent_subscriber_node_fails_no_other_write_despite_a_short_cluster_timeout():
    with Sim(shards=2, cluster_timeout_ms=300, notify_keyspace_events="E$") as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        subscribe(sim, "c")
        sim["c"].pause()
        sim.send("a", ["EVAL", SET_AND_PUBLISH, 1, key])
        sim.run(0.15)
        assert sim.send("a", f"MSET {key} 1 {other} 1").reply() == b"OK"


READS = {
    "GET": (["GET key"], [b"1"]),
    "MULTI": (["MULTI", "GET key", "EXEC"], [b"OK", b"QUEUED", [b"1"]]),
    "EVAL": ([["EVAL", "return redis.call('GET', KEYS[1])", 1, "key"]], [b"1"]),
}


def assert_tracked(sim: Sim, client, key: str) -> None:
    assert not client.socket.wait(0.05)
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
        client, commits = tracking(sim, "a", "key"), sim.hold(ACK)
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


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("mode", ["ON NOLOOP", "ON BCAST NOLOOP"])
def test_noloop_covers_a_script_except_in_broadcast_mode(shards, mode):
    with Sim(nodes=1, shards=shards) as sim:
        key, other = sim.keys_of_shard(0)[0], sim.keys_of_shard(shards - 1)[0]
        client = tracking(sim, "a", key, other, mode=mode)
        client(f"MSET {key} 0 {other} 0")
        assert not client.socket.wait(0.05)
        assert client(["EVAL", "redis.call('GET', KEYS[2]) return redis.call('INCR', KEYS[1])", 2, key, other]) == 1
        if "BCAST" in mode:
            assert client.reply() == invalidation(key)
        assert not client.socket.wait(0.05)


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
    with Sim(shards=2) as sim:
        (key,), (slow,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.call("a", f"SET {key} old")
        client = tracking(sim, "a", mode=f"{mode} PREFIX {key}" if "BCAST" in mode else mode)
        commits = sim.hold(ACK, targets="b")
        client.send(f"INCR {{{slow}}}", f"GET {key}")
        sim.run(0.01)
        sim.call("c", f"SET {key} new")
        assert not client.socket.wait(0.05)
        commits.release()
        assert client.replies(3) == [1, b"old", invalidation(key)]


@pytest.mark.parametrize("read", ["GET", "MULTI"])
def test_the_invalidation_of_another_clients_write_follows_a_read_in_flight(read):
    """The client caches what it reads, and the key is not tracked after the invalidation."""
    with Sim() as sim:
        sim.call("a", "SET key 1")
        client, (commands, replies), commits = tracking(sim, "a"), READS[read], sim.hold(ACK)
        sim.send("a", "SET busy 1")
        sim.run(0.01)
        client.send("INCR count", *commands, "PING")
        sim.run(0.01)
        sim.send("a", "SET key 2")
        release_later(sim, commits)
        assert client.replies(len(commands) + 3) == [1, *replies, invalidation("key"), b"PONG"]
