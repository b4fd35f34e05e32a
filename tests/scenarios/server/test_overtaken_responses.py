"""Log entries overtake a large response, but a reply must not overtake what the leader has sent before it."""

import pytest

from respkv.server.events.follow_ups import HOLD_REPLY, RELEASE_REPLY
from respkv.server.events.peer_messages import CHANGED
from respkv.shard.protocol.messages import FORWARDED
from tests.scenarios.server.pushes import SET_AND_PUBLISH, invalidation, is_silent, subscribe, tracking
from tests.sim.cluster import Sim


def overtake(sim, client, *commands):
    """Returns the hold of the leader's messages, once the client's node has applied `commands`, which set `k`."""
    hold = sim.hold(CHANGED, FORWARDED, HOLD_REPLY, RELEASE_REPLY, sources="a", targets="c")
    client.send(*commands)
    sim.run_until(lambda: b"k" in sim.replica("c").engine)
    return hold


@pytest.mark.parametrize("command", ["SET k 1", "INCR k"])
def test_the_invalidation_of_a_forwarded_write_precedes_the_next_reply(command):
    with Sim(shards=1) as sim:
        client = tracking(sim, "c", "k")
        hold = overtake(sim, client, command, "PING")
        assert is_silent(client, 0.2)
        hold.release()
        assert client.replies(3)[1:] == [invalidation("k"), b"PONG"]


def test_only_the_reply_to_a_script_waits_if_no_client_tracks_keys():
    with Sim(shards=1) as sim, subscribe(sim, "b"):
        client = sim.connect("c")
        hold = overtake(sim, client, ["EVAL", SET_AND_PUBLISH, 1, "k"])
        assert is_silent(client, 0.2)
        hold.release()
        assert client.reply() == 1
        sim.hold(FORWARDED)
        client.send("INCR k")
        assert not is_silent(client, 0.5)


@pytest.mark.parametrize("fault", ["broken link", "new leader", "timeout"])
def test_the_reply_comes_from_the_log_if_the_response_does_not_arrive(fault):
    with Sim(shards=1) as sim, tracking(sim, "c"):
        client = sim.connect("c")
        overtake(sim, client, "INCR k")
        if fault == "broken link":
            sim.disconnect("a", "c")
        elif fault == "new leader":
            sim.isolate("a")
        assert client.reply() == 1
        assert sim.call("b", "GET k") == b"1"
