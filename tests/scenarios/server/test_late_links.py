"""While keyspace events are wanted, a message overtakes neither them nor another message, however late a link is."""

import pytest

from respkv.server.events.peer_messages import Events, MessageNumbers, Publish, Response
from tests.scenarios.server.pushes import event, listen, message, subscribe
from tests.sim.cluster import Sim

PUSHES = {each.__struct_config__.tag for each in (Events, MessageNumbers, Publish, Response)}


def is_push(peer_message):
    """Selects what a late link delays here. Raft's messages pass, so that no leader changes."""
    return peer_message[0] in PUSHES


def test_a_message_waits_for_the_events_of_a_late_leader():
    with Sim(notify_keyspace_events="E$") as sim:
        subscriber, client = listen(sim, "c"), sim.connect("b")
        late = sim.hold(sources="a", targets="c", where=is_push)
        client.send("SET first 1", "PUBLISH news 1")
        sim.run(1)
        client.send("SET second 1", "PUBLISH news 2")
        sim.run(1)
        late.release()
        assert subscriber.replies(4) == [event("first"), message("1"), event("second"), message("2")]


def test_a_frozen_leader_delays_a_message_only_until_it_is_replaced():
    with Sim(notify_keyspace_events="E$") as sim:
        subscribe(sim, "c")
        sim["a"].pause()
        assert isinstance(sim.send("b", "PUBLISH news 1").outcome(3), int)


@pytest.mark.parametrize("shards", [1, 3])
def test_writes_that_alternate_with_messages_share_a_commit_on_a_follower(shards):
    with Sim(shards=shards, notify_keyspace_events="E$") as sim:
        for shard in range(1, shards):
            sim.transfer(shard, "a")
        subscriber, client = listen(sim, "c"), sim.connect("b")
        before = sim.log_entries()
        client.pipeline(*(command for n in range(50) for command in (f"SET key{n} {n}", f"PUBLISH news {n}")))
        assert sim.log_entries() - before <= 5
        assert subscriber.replies(100) == [each for n in range(50) for each in (event(f"key{n}"), message(str(n)))]


def test_a_node_without_events_keeps_the_order_of_a_leaders_messages():
    with Sim() as sim:
        sim.call("b", "CONFIG SET notify-keyspace-events E$")
        subscriber, late = subscribe(sim, "c"), sim.hold(sources="a", targets="c", where=is_push)
        sim.send("b", "SET key 1", "PUBLISH news 1", "SET key 2", "PUBLISH news 2")
        sim.run(2)
        late.release()
        assert subscriber.replies(2) == [message("1"), message("2")]


def test_a_leader_does_not_overtake_an_unconfirmed_message():
    with Sim(notify_keyspace_events="E$") as sim:
        subscriber, client = subscribe(sim, "c"), sim.connect("b")
        late = sim.hold(sources="b", targets="c", where=is_push)
        client("PUBLISH news 1")
        client.pipeline("SET key 1", "PUBLISH news 2", "SET key 2")
        late.release()
        assert subscriber.replies(2) == [message("1"), message("2")]
