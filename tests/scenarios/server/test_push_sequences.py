"""Push sequences keep the messages of scripts and transactions in order with the writes to several shards."""

from __future__ import annotations

from contextlib import contextmanager
from random import Random

import pytest

from respkv.raft.messages import APPEND
from respkv.server.events.channels import Channels
from respkv.server.events.peer_messages import DELIVER_SEQUENCE, DRAIN_LINKS, PUBLISH
from tests.scenarios.server.pushes import (
    OUTCOME,
    PUBLISH_BETWEEN,
    SET_AND_PUBLISH,
    atomically,
    event,
    invalidation,
    is_silent,
    listen,
    message,
    release_later,
    subscribe,
    tracking,
)
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import Capacity, remove_limit
from tests.sim.mutations import finds

NEEDS_SPACE = {"journal_segment_bytes": 64 << 10, "value": Random(0).randbytes(80 << 10)}  # a value exceeds a segment


@pytest.fixture
def without_disconnects(monkeypatch):
    """Keeps subscribers through a failover, so that they see what one that subscribes again at once would."""
    monkeypatch.setattr(Channels, "disconnect", lambda *_: None)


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
        assert is_silent(client, 0.05)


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


def test_a_participant_delivers_the_messages_if_the_coordinators_link_is_late():
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        (before,), (after,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        client, link = listen(sim, "c"), sim.hold_from(DELIVER_SEQUENCE, "a", "c")
        sim.send("a", ["EVAL", PUBLISH_BETWEEN, 2, before, after])
        assert client.replies(3) == [event(before), message("script"), event(after)]
        link.release()
        assert is_silent(client, 0.05)


def test_a_shards_events_keep_their_order_if_its_link_is_too_late_for_the_message():
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        first, last = f"{{{key}}}first", f"{{{key}}}last"
        client, link = listen(sim, "c"), sim.hold(sources="b", targets="c")
        sim.connect("a").pipeline(f"SET {first} 1", ["EVAL", SET_AND_PUBLISH, 2, key, other], f"SET {last} 1")
        link.release()
        assert client.replies(4) == [message("script"), event(first), event(key), event(last)]


@pytest.mark.parametrize("victim", ["a", "b"], ids=["coordinator", "participant"])
@pytest.mark.usefixtures("without_disconnects")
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
        assert is_silent(client, 0.5)


def test_a_silent_subscriber_node_delays_only_the_first_sequence():
    with Sim(shards=2, notify_keyspace_events="E$") as sim, sim.connect("b") as client:
        script = ["EVAL", SET_AND_PUBLISH, 1, sim.keys_of_shard(1)[0]]
        subscribe(sim, "c")
        sim["c"].pause()
        assert client(script) == 1
        client.send(script)
        assert client.socket.wait(0.05)


def test_a_silent_subscriber_node_fails_no_other_write_despite_a_short_cluster_timeout():
    with Sim(shards=2, cluster_timeout_ms=300, notify_keyspace_events="E$") as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        subscribe(sim, "c")
        sim["c"].pause()
        sim.send("a", ["EVAL", SET_AND_PUBLISH, 1, key])
        sim.run(0.15)
        assert sim.send("a", f"MSET {key} 1 {other} 1").reply() == b"OK"


@contextmanager
def publishing_between_writes(nodes: int = 3, shards: tuple[int, int] = (1, 0), value: bytes = b"1", **options):
    """Yields a cluster, a subscriber on its last node, a transaction that writes to `shards`, and its pushes."""
    with Sim(nodes=nodes, shards=2, notify_keyspace_events="E$", **options) as sim:
        before, after = (sim.keys_of_shard(shard, 2)[at] for at, shard in enumerate(shards))
        transaction = ["MULTI", ["SET", before, value], "PUBLISH news 1", ["SET", after, value], "EXEC"]
        yield sim, listen(sim, sim.running[-1]), transaction, [event(before), message("1"), event(after)]


def nodes_with_parts(sim: Sim) -> str:
    return "".join(name for name in sim.running if sim[name].server.events.sequences._parts)


@finds("sequence_not_awaited")
def test_a_commit_waits_for_the_parts_on_a_participants_slow_link():
    with publishing_between_writes() as (sim, subscriber, transaction, pushes):
        link = sim.hold(sources="b", targets="c")
        sim.send("a", *transaction)
        release_later(sim, link)
        assert subscriber.replies(3) == pushes


@finds("sequence_delivered_early", "sequence_released_early")
def test_a_sequence_is_kept_through_each_slow_step_and_delivered_after_the_commit():
    with publishing_between_writes() as (sim, subscriber, transaction, pushes):
        steps = [
            sim.hold(DRAIN_LINKS),
            *(sim.hold(APPEND, sources=leader, where=lambda message: message[-1]) for leader in "ba"),
        ]
        sim.send("a", *transaction)
        for step in steps:
            assert is_silent(subscriber, 0.15)
            assert step.messages
            step.release()
        assert subscriber.socket.wait(1.0), "nothing is delivered"
        assert subscriber.replies(3) == pushes


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["a", "b"], ids=["coordinator", "participant"])
@pytest.mark.usefixtures("without_disconnects")
def test_the_parts_of_an_aborted_sequence_are_released(victim):
    with publishing_between_writes() as (sim, subscriber, transaction, _):
        drain = sim.hold(DRAIN_LINKS)
        sim.send(victim, *transaction)  # so that no node repeats it
        sim.run_until(lambda: drain.messages and nodes_with_parts(sim) == "abc")
        sim.kill(victim)
        drain.release()
        sim.run_until(lambda: not nodes_with_parts(sim), "the parts are released", 5)
        assert is_silent(subscriber, 0.05)


@pytest.mark.slow
@pytest.mark.parametrize("full", ["a", "b", "c"], ids=["coordinator", "participant", "subscriber"])
@pytest.mark.usefixtures("without_disconnects")
def test_a_disk_that_fills_during_a_sequence_neither_repeats_nor_reorders_pushes(full):
    with publishing_between_writes(**NEEDS_SPACE) as (sim, subscriber, transaction, pushes):
        writer = sim.send("b" if full == "c" else "c", *transaction)
        sim.run_until(lambda: full in nodes_with_parts(sim))  # it has passed admission control
        Capacity(sim[full].disk, 0, is_contended=True)
        assert writer.replies(5)[-1] == [b"OK", 1, b"OK"]
        assert sim.events("replica_halted", on=full)
        # A leader change loses the event that is in no part, and the replay precedes the participant's outcome.
        delivered = [pushes[1], pushes[0]] if full == "a" else pushes
        assert subscriber.replies(len(delivered)) == delivered
        sim.run_until(lambda: full not in sim.leaders and "-" not in sim.leaders, "healthy nodes lead")
        assert writer.pipeline(*transaction)[-1] == [b"OK", 1, b"OK"]
        assert subscriber.replies(3) == pushes
        assert is_silent(subscriber, 0.5)
        remove_limit(sim[full].disk)
        sim.run_until(lambda: not nodes_with_parts(sim), "the parts are released")


@pytest.mark.parametrize("shards", [(1, 1), (1, 0)], ids=["one shard", "two shards"])
def test_a_single_node_delivers_a_sequence_when_it_has_space_for_the_entry(shards):
    with publishing_between_writes(1, shards, **NEEDS_SPACE) as (sim, subscriber, transaction, pushes):
        Capacity(sim["a"].disk, 0, is_contended=True)
        sim.send("a", *transaction)
        assert is_silent(subscriber, 1.0)
        remove_limit(sim["a"].disk)
        assert subscriber.replies(3) == pushes
        assert is_silent(subscriber, 0.5)


def test_a_sequence_does_not_pass_an_earlier_message_after_a_stalled_link():
    with Sim(shards=2) as sim:
        key, client = sim.keys_of_shard(0)[0], listen(sim, "c")
        stall = sim.hold_from(PUBLISH, "a", "c")
        sim.connect("a").pipeline("PUBLISH news first", *atomically("MULTI", ["PUBLISH news second", f"SET {key} 1"]))
        stall.release()
        assert client.replies(2) == [message("first"), message("second")]
        assert is_silent(client, 0.5)
