"""When another node or its link fails, a subscriber stays connected, and gets every message once and in order."""

from __future__ import annotations

import pytest

from respkv.raft.messages import ACK, APPEND
from respkv.server.events.numbering import KEEP_S
from respkv.server.events.peer_messages import (
    CHANGED,
    DELIVER_SEQUENCE,
    LOGGED_PUBLISH,
    MESSAGE_NUMBERS,
    OVERTAKEN,
    PROGRESS,
    PUBLISH,
    PUBSUB_QUERY,
    REPLAY,
    REPLAYED,
    SEQUENCE_PART,
)
from respkv.server.events.replay import LOGGED_BYTES_MAX, MessageReplay
from respkv.shard.state import recent_messages
from tests.scenarios.server.pushes import is_silent, listen, message, subscribe
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

NOTIFIES = {"notify_keyspace_events": "E$"}
ANNOUNCE = "redis.call('SET', KEYS[1], 1) for _, text in ipairs(ARGV) do redis.call('PUBLISH', 'news', text) end"


def announce(*texts: str, key: str = "key") -> list:
    return ["EVAL", ANNOUNCE, 1, key, *texts]


def assert_gets(subscribers, *texts: str) -> None:
    for each in subscribers:
        for text in texts:
            assert each.has_reply or (each.socket.wait(5) and not each.socket.is_closed)
            assert each.reply() == message(text)
        assert is_silent(each, 0.3)
        assert not each.socket.is_closed


def is_disconnected(sim: Sim, subscriber, within_s: float = 3.0) -> bool:
    return sim.world.step_until(lambda: subscriber.socket.is_closed, within_s)


def commit_unsent(sim: Sim, *commands, through: str = "b", fault: str = "crash"):
    """Lets the leader a fail when its followers have the entry of `commands`. Returns their client."""
    acks = sim.hold(ACK, targets="a", where=lambda each: each[1] == 0)
    client = sim.send(through, *commands)
    sim.run(0.15)
    sim.kill("a") if fault == "crash" else sim["a"].pause()
    acks.discard()
    return client


# -- a leader's failure


@pytest.mark.parametrize("fault", ["crash", "dead machine"])
@pytest.mark.parametrize("kind", ["script", "transaction", "cross-shard script", "cross-shard transaction"])
@pytest.mark.parametrize("options", [{}, NOTIFIES], ids=["alone", "in a sequence"])
@pytest.mark.slow
def test_a_message_that_a_dead_leader_has_not_sent_reaches_every_node(options, kind, fault):
    with Sim(nodes=4, shards=2, **options) as sim:
        keys = [sim.keys_of_shard(shard)[0] for shard in range(1 + kind.startswith("cross"))]
        commands = ["MULTI", *(f"SET {key} 1" for key in keys), "PUBLISH news 1", "PUBLISH news 2", "EXEC"]
        if kind.endswith("script"):
            commands = [["EVAL", f"redis.call('SET', KEYS[#KEYS], 1) {ANNOUNCE}", len(keys), *keys, 1, 2]]
        subscribers = [subscribe(sim, name) for name in "bcd"]
        client = commit_unsent(sim, *commands, "PUBLISH news 3", fault=fault)
        assert client.outcomes()[-1] == 3
        assert_gets(subscribers, "1", "2", "3")


@finds("replay_not_delivered", "progress_overtakes_message")
def test_the_successor_sends_the_messages_of_a_committed_script():
    with Sim() as sim:
        subscribers = [subscribe(sim, name) for name in "bc"]
        sim.call("a", "SET key 0")
        commit_unsent(sim, announce("1"))
        sim.call("c", announce("2"))
        assert_gets(subscribers, "1", "2")


def test_a_sequence_that_has_waited_for_the_election_is_delivered():
    with Sim(shards=2, **NOTIFIES) as sim:
        subscribers = [subscribe(sim, name) for name in "bc"]
        sim.kill("a")
        for name in "bc":
            sim.send(name, announce("1", key=sim.keys_of_shard(0)[0]))
        assert_gets(subscribers, "1", "1")


def test_the_messages_of_a_large_entry_are_replayed():
    with Sim() as sim:
        subscribers = [subscribe(sim, name) for name in "bc"]
        commit_unsent(sim, ["MULTI"], ["SET", "key", bytes(3 << 20)], ["PUBLISH", "news", "1"], ["EXEC"])
        sim.call("c", announce("2"))
        assert_gets(subscribers, "1", "2")


def test_the_message_of_an_entry_that_did_not_commit_is_not_delivered():
    with Sim() as sim:
        subscriber, entries = subscribe(sim, "c"), sim.hold(APPEND, sources="a")
        sim.send("a", announce("lost"))
        sim.run(0.05)
        sim.kill("a")
        entries.discard()
        sim.call("b", announce("1"))
        assert_gets([subscriber], "1")


@finds("replay_repeats_messages")
def test_a_message_that_only_one_node_has_got_is_delivered_once():
    with Sim() as sim:
        subscribers, link = [subscribe(sim, name) for name in "bc"], sim.hold_from(LOGGED_PUBLISH, "a", "c")
        sim.hold(PROGRESS)
        sim.send("a", announce("1"))
        assert subscribers[0].socket.wait(1)
        sim.kill("a")
        link.discard()
        sim.call("b", announce("2"))
        assert_gets(subscribers, "1", "2")


@finds("replayed_message_repeated")
def test_a_former_leader_does_not_repeat_a_replayed_message():
    with Sim() as sim:
        subscriber, link = subscribe(sim, "c"), sim.hold_from(LOGGED_PUBLISH, "a", "c")
        sim.send("a", announce("1"))
        sim.run_until(lambda: link.messages)
        sim["a"].pause()
        sim.elect("b")
        sim.call("b", announce("2"))
        link.release()
        assert_gets([subscriber], "1", "2")


@pytest.mark.parametrize("lost", [DELIVER_SEQUENCE, None])
def test_the_message_of_a_push_sequence_is_delivered_once(lost):
    with Sim(shards=2, **NOTIFIES) as sim:
        subscriber, link, key = subscribe(sim, "c"), sim.hold_from(lost, "a", "c"), sim.keys_of_shard(0)[0]
        sim.hold(PROGRESS)
        sim.send("b", announce("1", key=key))
        sim.run_until(lambda: link.messages or subscriber.has_reply)
        sim.kill("a")
        link.discard()
        sim.call("b", announce("2", key=key))
        assert_gets([subscriber], "1", "2")


@pytest.mark.parametrize("command", ["SUBSCRIBE news", "PSUBSCRIBE n*", "SSUBSCRIBE news", "SUBSCRIBE __keyspace"])
def test_a_leaders_crash_disconnects_no_subscriber_of_channels(command):
    with Sim(**NOTIFIES) as sim:
        subscriber = sim.connect("c")
        subscriber(command)
        sim.kill("a")
        assert sim.call("b", "SET key 1") == b"OK"
        assert not is_disconnected(sim, subscriber, 1)


def test_without_notifications_a_leaders_crash_disconnects_no_pattern():
    with Sim() as sim:
        subscriber = sim.connect("c")
        subscriber("PSUBSCRIBE *")
        sim.kill("a")
        assert not is_disconnected(sim, subscriber)


# -- the order of a replayed message


@finds("reply_overtakes_replay")
def test_a_clients_next_message_follows_that_of_its_script_on_every_node():
    with Sim(nodes=5, replicas=5) as sim:
        subscriber, link = subscribe(sim, "e"), sim.hold_from(REPLAY, "b", "e")
        client = commit_unsent(sim, announce("1"), "PUBLISH news 2", through="c")
        sim.elect("b")
        sim.run(0.2)
        link.release()
        assert client.outcomes() == [None, 1]
        assert_gets([subscriber], "1", "2")


def test_without_subscribers_no_reply_waits_for_the_replay():
    with Sim() as sim:
        sim.hold(REPLAY, PUBSUB_QUERY)
        client = commit_unsent(sim, announce("1"))
        sim.leader()
        assert client.socket.wait(0.2) or client.has_reply


def test_a_reply_that_a_frozen_leader_has_deferred_waits_only_for_the_replay():
    with Sim() as sim:
        subscriber = subscribe(sim, "c")
        client = commit_unsent(sim, announce("1"), fault="dead machine")
        assert client.socket.wait(1.2)
        assert_gets([subscriber], "1")


def test_a_reply_waits_for_a_replay_only_until_its_deadline():
    with Sim(cluster_timeout_ms=2000) as sim:
        subscribe(sim, "c")
        sim.hold(REPLAYED)
        client = commit_unsent(sim, announce("1"), through="c")
        sim.elect("b")
        assert is_silent(client, 0.5)
        assert client.socket.wait(2)
        assert client.reply() is None


@finds("replay_overtakes_invalidation")
def test_a_replayed_message_follows_the_invalidation_of_its_script():
    with Sim(nodes=4, shards=2) as sim:
        [first], [key] = sim.keys_of_shard(0), sim.keys_of_shard(1)
        subscriber, _ = listen(sim, "d", key), sim.hold(CHANGED, targets="d")
        commit_unsent(sim, "MULTI", f"SET {first} 1", f"SET {key} 1", announce("1", key=key), "EXEC")
        assert subscriber.replies(2) == [[b"invalidate", None], message("1")]


# -- a leader's link


def test_a_brief_cut_from_the_leader_disconnects_only_those_who_have_missed_a_message():
    with Sim() as sim:
        subscriber, other, client = subscribe(sim, "c"), sim.connect("c"), sim.connect("b")
        other("SUBSCRIBE weather")
        sim.disconnect("a", "c")
        client(announce("1"))
        client("PUBLISH news 2")
        sim.reconnect("a", "c")
        assert subscriber.reply() == message("2")
        assert is_disconnected(sim, subscriber)
        assert not subscriber.socket.received
        assert not is_disconnected(sim, other, 1)


@finds("overtaken_message_replayed")
def test_a_successor_does_not_replay_a_message_that_a_later_one_has_overtaken():
    with Sim() as sim:
        subscriber, client = subscribe(sim, "c"), sim.connect("b")
        silence = sim.hold(sources="a", targets="c")
        client(announce("1"))
        client("PUBLISH news 2")
        sim.kill("a")
        silence.discard()
        assert subscriber.reply() == message("2")
        assert is_disconnected(sim, subscriber)
        assert not subscriber.socket.received


@pytest.mark.parametrize("options", [{}, NOTIFIES], ids=["alone", "in a sequence"])
def test_a_publisher_continues_only_when_every_successor_knows_that_a_node_lacks_its_message(options):
    with Sim(nodes=4, **options) as sim:
        subscriber, client = subscribe(sim, "c"), sim.connect("d")
        sim.disconnect("a", "c")
        notice = sim.hold_from(OVERTAKEN, "a", "b")
        client.send(announce("1"), "PUBLISH news 2")
        sim.run(0.05)
        sim.kill("a")
        notice.discard()
        assert_gets([subscriber], "1", "2")


def test_a_new_subscriber_gets_no_earlier_message_from_a_replay():
    with Sim() as sim:
        sim.disconnect("a", "c")
        sim.call("a", announce("old"))
        subscriber = subscribe(sim, "c")
        sim.reconnect("a", "c")
        sim.run(1)
        assert not subscriber.socket.received


@pytest.mark.parametrize("fault", ["partition", "freeze"])
def test_a_former_leader_that_returns_disconnects_nobody(fault):
    with Sim() as sim:
        subscriber = subscribe(sim, "c")
        sim.isolate("a") if fault == "partition" else sim["a"].pause(5)
        sim.run(4.2)
        sim.disconnect("a", "bc")
        sim.run(1.5)
        sim.heal()
        sim.run(1)
        sim.call("a", announce("1"))
        assert_gets([subscriber], "1")


def test_an_idle_replica_forgets_the_messages():
    with Sim() as sim:
        subscribe(sim, "c")
        sim.call("a", announce("1"))
        sim.run(recent_messages.LOGGED_KEEP_S + 1)
        assert not sim.replica("b").machine.recent_messages._items


def test_a_node_that_starts_does_not_deliver_earlier_messages():
    with Sim() as sim:
        subscribe(sim, "b")
        sim.call("a", announce("1"))
        sim.kill("c")
        sim.rejoin("c")
        subscriber = subscribe(sim, "c")
        sim.kill("a")
        sim.call("b", announce("2"))
        assert_gets([subscriber], "2")


@finds("parts_not_sent_again")
def test_a_new_link_gets_the_parts_of_a_sequence_in_flight():
    with Sim(shards=2, **NOTIFIES) as sim:
        subscriber, acks, parts = subscribe(sim, "c"), sim.hold_commits(), sim.record(SEQUENCE_PART, targets="c")
        sim.send("a", announce("1", key=sim.keys_of_shard(0)[0]))
        sim.run_until(lambda: parts)
        sim.reconnect("a", "c")
        sim.run(0.05)
        acks.release()
        assert_gets([subscriber], "1")


# -- what a replay lacks


@finds("missing_payload_ignored")
def test_a_message_that_is_too_large_for_the_log_disconnects_only_its_own_subscribers():
    with Sim() as sim:
        clients = [
            sim.send("c", each) for each in ("SUBSCRIBE news", "PSUBSCRIBE n*", "PSUBSCRIBE x*", "SSUBSCRIBE news")
        ]
        for client in clients:
            client.reply()
        commit_unsent(sim, announce("x" * (LOGGED_BYTES_MAX + 1)))
        assert [is_disconnected(sim, each, 2) for each in clients] == [True, True, False, False]


def test_a_large_message_that_has_arrived_disconnects_nobody():
    with Sim() as sim:
        subscriber, text = subscribe(sim, "c"), "x" * (LOGGED_BYTES_MAX + 1)
        sim.hold(PROGRESS)
        sim.call("a", announce(text))
        sim.kill("a")
        sim.call("b", announce("2"))
        assert_gets([subscriber], text, "2")


def test_channels_that_are_too_large_for_the_log_disconnect_all_subscribers():
    with Sim() as sim:
        subscriber = subscribe(sim, "c")
        commit_unsent(sim, ["MULTI"], ["SET", "key", 1], ["PUBLISH", "x" * LOGGED_BYTES_MAX, 1], ["EXEC"])
        assert is_disconnected(sim, subscriber)


@pytest.mark.parametrize("has_subscriber", [False, True])
def test_the_log_has_a_payload_only_while_somebody_subscribes(has_subscriber):
    with Sim() as sim:
        if has_subscriber:
            subscribe(sim, "c")
        sim.call("b", announce("secret"))
        assert (b"secret" in sim.replica("a").group.log[-1][0]) == has_subscriber


@finds("short_replay_accepted")
def test_a_replay_that_does_not_reach_back_disconnects_the_subscribers():
    with Sim() as sim, pytest.MonkeyPatch.context() as patch:
        patch.setattr(recent_messages, "KEPT_BYTES_MAX", 2000)
        subscriber = subscribe(sim, "c")
        sim.disconnect("a", "c")
        sim.call("a", announce("1"))
        for _ in range(3):
            sim.call("a", ["EVAL", "redis.call('PUBLISH', 'other', ARGV[1])", 0, "x" * 800])
        sim.reconnect("a", "c")
        assert is_disconnected(sim, subscriber, 0.5)
        assert "lacks a message" in sim.events("subscribers_disconnected")[0]["reason"]


def test_old_messages_are_not_replayed_and_cause_no_gap():
    with Sim() as sim:
        subscriber, replays = subscribe(sim, "c"), sim.record(REPLAY)
        sim.call("a", announce("1"))
        sim.run(recent_messages.LOGGED_KEEP_S + 1)
        sim.kill("a")
        sim.call("b", announce("2"))
        assert_gets([subscriber], "1", "2")
        assert [each[-1] for each in replays] == [[]]


@finds("transfer_without_progress")
def test_a_transfer_needs_no_replay():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recent_messages, "KEPT_BYTES_MAX", 0)
        patch.setattr(MessageReplay, "tick_interval_s", 100.0)
        with Sim() as sim:
            subscriber = subscribe(sim, "c")
            sim.call("a", announce("1"))
            sim.transfer(0, "b")
            sim.call("b", announce("2"))
            assert_gets([subscriber], "1", "2")


# -- a crash within PUBLISH


def crash_within_publish(sim: Sim, *texts: str, pause_s: float = 0.01) -> None:
    """Kills a when its messages have reached b, but not c."""
    link = sim.hold_from(PUBLISH, "a", "c")
    for text in texts:
        sim.send("a", f"PUBLISH news {text}")
        sim.run(pause_s)
    sim.kill("a")
    link.discard()


@finds("last_messages_not_passed_on")
def test_a_message_that_a_dead_node_has_sent_to_one_peer_reaches_all():
    with Sim() as sim:
        subscribers = [subscribe(sim, name) for name in "bc"]
        sim.call("a", "PUBLISH news 1")
        crash_within_publish(sim, "2", "3")
        assert_gets(subscribers, "1", "2", "3")


@pytest.mark.parametrize("arrives", [False, True])
def test_messages_that_are_passed_on_wait_for_the_senders_own_link(arrives):
    with Sim() as sim:
        subscriber, link = subscribe(sim, "c"), sim.hold_from(PUBLISH, "a", "c")
        publisher = sim.send("a", "PUBLISH news 1")
        sim.run(0.01)
        sim.disconnect("a", "b")
        assert is_silent(subscriber, 0.05)
        if arrives:
            link.release()
            assert publisher.reply() == 1
        else:
            link.discard()
        sim.kill("a")
        assert_gets([subscriber], "1")


@finds("last_messages_hide_gap")
def test_a_node_that_lacks_more_than_the_last_messages_disconnects_its_subscribers():
    with Sim() as sim:
        subscriber = subscribe(sim, "c")
        crash_within_publish(sim, "1", "2", pause_s=0.8 * KEEP_S)
        assert is_disconnected(sim, subscriber)
        assert not subscriber.has_reply


@finds("acknowledged_message_passed_on")
def test_a_message_that_was_acknowledged_without_a_node_does_not_follow_later_ones_there():
    with Sim() as sim:
        subscriber = subscribe(sim, "c")
        sim.disconnect("b", "c")
        numbers = sim.hold(MESSAGE_NUMBERS)
        sim.call("b", "PUBLISH news 1")
        sim.call("b", announce("2"))
        sim.kill("b")
        sim.run(0.01)
        numbers.release()
        assert is_disconnected(sim, subscriber)
