"""No message overtakes an invalidation, however late the leader's link is."""

from __future__ import annotations

import pytest

from respkv.peers.frames import LARGE_BYTES
from respkv.shard.protocol.messages import LATER
from tests.scenarios.server.pushes import SET_AND_PUBLISH, event, invalidation, listen, message
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

EVERYTHING = [b"invalidate", None]


@pytest.mark.slow
@pytest.mark.parametrize("through", ["a", "b"], ids=["third node", "leader"])
def test_a_message_waits_for_the_effects_behind_a_large_reply(through):
    with Sim(shards=2, notify_keyspace_events="E$") as sim:
        key, large = sim.keys_of_shard(1, 2)
        sim.call("b", ["SET", large, bytes(LARGE_BYTES)])
        sim.wait_caught_up()
        client, notices = listen(sim, "c", key), sim.record(LATER)
        sim.world.network.slow["b", "c"] = 0.15
        sim.send("c", f"GET {large}")
        sim.run_until(lambda: notices)
        sim.send(through, f"SET {key} 1", "PUBLISH news 1")
        assert client.replies(3) == [invalidation(key), event(key), message("1")]


@finds("late_leader_not_invalidated")
def test_a_message_that_stops_waiting_for_a_leader_follows_a_full_invalidation():
    with Sim() as sim:
        client = listen(sim, "c", "key")
        sim.hold(sources="a", targets="c")
        sim.send("b", "SET key 1", "PUBLISH news 1")
        assert client.replies(2) == [EVERYTHING, message("1")]


@finds("late_leader_not_invalidated")
def test_a_push_sequence_that_stops_waiting_for_a_leader_follows_a_full_invalidation():
    with Sim(shards=2, cluster_timeout_ms=400) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        client = listen(sim, "c", key)
        sim.hold(sources="b", targets="c")
        sim.send("a", ["EVAL", SET_AND_PUBLISH, 2, key, other])
        assert client.replies(2) == [EVERYTHING, message("script")]


def test_a_message_does_not_overtake_the_invalidations_of_a_leader_that_its_node_has_not_heard_of():
    with Sim(nodes=4, replicas=3) as sim:
        client = listen(sim, "d", "key")
        sim.hold(sources="b", targets="d")
        sim.transfer(0, "b")
        sim.send("c", "SET key 1", "PUBLISH news 1")
        assert client.replies(2) == [EVERYTHING, message("1")]
