"""Log entries overtake a large response, but a reply must not overtake what the leader has sent before it."""

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.server.events.follow_ups import DEFER_REPLY, RELEASE_REPLY
from respkv.server.events.peer_messages import CHANGED, EVENT_SUBSCRIPTION
from respkv.shard.protocol.messages import FORWARD, FORWARDED, OUTCOME_QUERY, SERVED, Delayed
from tests.scenarios.server.pushes import SET_AND_PUBLISH, invalidation, is_silent, release_later, subscribe, tracking
from tests.sim.cluster import Sim

UNLOGGED = bytes(DEFAULT_TUNABLES.entry_reads_bytes_max + 1)  # as the reply to a read
FAULTS = {
    "broken link": lambda sim: sim.disconnect("a", "c"),
    "new leader": lambda sim: sim.isolate("a"),
    "timeout": lambda sim: sim.run(sim.handle("c").batcher.timeout_s),
}


def overtake(sim, client, *commands):
    """Returns the hold of the leader's messages, once the client's node has applied `commands`, which set `k`."""
    hold = sim.hold(CHANGED, FORWARDED, DEFER_REPLY, RELEASE_REPLY, sources="a", targets="c")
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


@pytest.mark.parametrize("fault", FAULTS)
def test_the_reply_comes_from_the_log_if_the_response_does_not_arrive(fault):
    with Sim(shards=1) as sim, tracking(sim, "c"):
        client = sim.connect("c")
        overtake(sim, client, "INCR k")
        FAULTS[fault](sim)
        assert client.reply() == 1
        assert sim.call("b", "GET k") == b"1"


def test_a_cache_does_not_stay_stale_while_its_nodes_subscription_is_delayed():
    with Sim(shards=2) as sim:
        (key,) = sim.keys_of_shard(1)
        sim.hold(EVENT_SUBSCRIPTION)
        client = tracking(sim, "c")
        for value in range(2):
            client(f"GET {key}")
            sim.call("b", f"SET {key} {value}")
            assert not is_silent(client, 2)
            assert client.reply() == [b"invalidate", None]


@pytest.mark.parametrize("fault", ["transfer", "failover"])
def test_the_invalidation_of_a_write_precedes_the_next_reply_although_the_leader_changes(fault):
    with Sim(shards=1) as sim:
        client = tracking(sim, "c", "k")
        overtake(sim, client, "SET k 1")
        sim.hold(CHANGED, sources="b")
        if fault == "transfer":
            sim.transfer(0, "b")
        else:
            sim.isolate("a")
            sim.elect("b")
        assert client.reply() == b"OK"
        client.send("PING")
        assert client.replies(2) == [[b"invalidate", None], b"PONG"]


def serve_through_log(sim, client, *commands):
    """Blocks the client on `queue`. Returns the hold of the leader's messages, once only the log has served it."""
    client.send(*commands)
    sim.run(0.1)
    hold = sim.hold(CHANGED, FORWARDED, SERVED, sources="a", targets="c")
    sim.call("a", "RPUSH queue job next")
    sim.run_until(lambda: b"queue" in sim.replica("c").engine)
    return hold


def test_the_invalidation_of_a_move_that_has_blocked_precedes_the_next_reply():
    with Sim(shards=1) as sim:
        client = tracking(sim, "c", "k")
        hold = serve_through_log(sim, client, "BLMOVE queue k LEFT LEFT 0", "PING")
        assert is_silent(client, 0.2)
        hold.release()
        assert client.replies(3) in ([b"job", invalidation("k"), b"PONG"], [invalidation("k"), b"job", b"PONG"])


def test_the_log_answers_a_blocked_client_at_once_if_no_client_tracks_keys():
    with Sim(shards=1) as sim:
        client = sim.connect("c")
        serve_through_log(sim, client, "BLPOP queue 0")
        assert not is_silent(client, 0.01)


@pytest.mark.parametrize("timeout", [0, 0.5])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_blocked_client_gets_its_element_once_if_the_leader_does_not_report_it(fault, timeout):
    with Sim(shards=1) as sim, tracking(sim, "c"):
        client = sim.connect("c")
        serve_through_log(sim, client, f"BLPOP queue {timeout}")
        assert is_silent(client, 0.5)
        FAULTS[fault](sim)
        assert not is_silent(client, sim.handle("c").batcher.timeout_s - 1)
        assert client.reply() == [b"queue", b"job"]
        assert sim.call("b", "LRANGE queue 0 -1") == [b"next"]


def test_an_element_whose_reply_waits_is_pushed_back_if_its_client_disconnects():
    with Sim(shards=1) as sim, tracking(sim, "c"):
        with sim.connect("c") as client:
            hold = serve_through_log(sim, client, "BLPOP queue 0")
        sim.run(0.1)
        hold.release()
        sim.run(0.5)
        assert sim.call("b", "LRANGE queue 0 -1") == [b"job", b"next"]


DELAYING = {"script": ["EVAL", SET_AND_PUBLISH, 1, "k"], "large reply": "GETEX large"}


def share_delayed_batch(sim, cause, command):
    """Sends `command` in a batch that awaits its response because of another client. Returns a client and the hold."""
    sim.call("a", ["SET", "large", UNLOGGED])
    client, other = sim.connect("c"), sim.connect("c")
    hold = sim.hold(FORWARDED, SERVED, sources="a", targets="c")
    other.send(DELAYING[cause])
    client.send(command)
    sim.run(0.2)
    return client, hold


def forward_next_batch(sim):
    sim.send("c", ["SET", "filler", "x" * 500])  # a smaller batch would wait for the one in flight
    sim.run(0.2)


def outlast_timeout(sim):
    """Announces that the oldest response is very large, and lets the cluster timeout pass."""
    handle = sim.handle("c")
    sim.deliver("a", "c", Delayed(0, min(handle.inflight.forwards), 500 << 20).wire())
    sim.run(handle.batcher.timeout_s + 1)


MEANWHILE = {
    "nothing": lambda _sim: None,
    "timeout": outlast_timeout,
    "other link": lambda sim: sim.reconnect("b", "c"),
}


@pytest.mark.parametrize("meanwhile", MEANWHILE)
@pytest.mark.parametrize("blocks", [False, True])
def test_a_pop_behind_a_delayed_reply_is_pushed_back_if_its_client_disconnects(blocks, meanwhile):
    with Sim(shards=1) as sim:
        client, hold = share_delayed_batch(sim, "large reply", "INCR counter")  # after a script, the pop would wait
        with client:
            if not blocks:
                sim.call("a", "RPUSH queue job")
            client.send("BRPOP queue 0")
            forward_next_batch(sim)
            if blocks:
                sim.call("a", "RPUSH queue job")
            assert is_silent(client, 0.3)
            MEANWHILE[meanwhile](sim)
            assert is_silent(client, 0.3)
            assert sim.call("a", "LLEN queue") == 0
        release_later(sim, hold)
        sim.run(0.5)
        assert sim.call("a", "LRANGE queue 0 -1") == [b"job"]


@pytest.mark.parametrize("cause", DELAYING)
def test_a_pop_gets_its_element_if_it_times_out_while_its_reply_is_delayed(cause):
    with Sim(shards=1) as sim:
        sim.call("a", "RPUSH queue job")
        client, hold = share_delayed_batch(sim, cause, "BRPOP queue 0.1")
        forward_next_batch(sim)
        hold.release()
        assert client.reply() == [b"queue", b"job"]


def test_a_client_is_served_soon_if_the_leaders_messages_since_its_registration_are_lost():
    with Sim(shards=1) as sim, tracking(sim, "c"):
        hold = sim.hold(sources="a", targets="c")
        client = sim.send("c", "BLPOP queue 0")
        sim.run(0.05)
        sim.call("a", "RPUSH queue job")
        hold.messages.clear()
        hold.release()
        sim.reconnect("a", "c")
        assert not is_silent(client, 1)
        assert client.reply() == [b"queue", b"job"]


def restart_new_leader(sim, hold):
    """Loses the messages for c in `hold`, and makes a restarted b the leader before c reconnects."""
    sim.disconnect("c", "ab")
    hold.discard()
    sim.run(2)  # so that b does not apply the entry again after its restart
    sim.restart("b")
    sim.transfer(0, "b")
    sim.heal()


def expect_one_pop(sim, client):
    assert client.reply() == [b"queue", b"job"]
    sim.run(2)
    assert sim.call("b", "LRANGE queue 0 -1") == [b"next"]


def test_a_restarted_leader_does_not_serve_a_client_again_whose_registration_was_answered_late():
    with Sim(shards=1) as sim:
        client, _hold = share_delayed_batch(sim, "script", "BLPOP queue 0")
        sim.call("a", "RPUSH queue job next")
        sim.run(0.2)
        sim.restart("b")
        sim.run(1)
        sim.transfer(0, "b")
        expect_one_pop(sim, client)


def test_a_restarted_leader_does_not_serve_a_client_again_whose_node_has_lagged():
    with Sim(shards=1) as sim:
        client = sim.send("c", "BLPOP queue 0")
        sim.run(0.1)
        hold = sim.hold(targets="c")
        sim.call("a", "RPUSH queue job next")
        restart_new_leader(sim, hold)
        expect_one_pop(sim, client)


def test_a_large_element_survives_a_restart_of_the_next_leader():
    with Sim(shards=1) as sim:
        client = sim.send("c", "BLPOP queue 0")
        sim.run(0.1)
        hold = sim.hold(SERVED)
        sim.call("a", ["RPUSH", "queue", job := bytes(2 << 20), "next"])
        sim.run(2)
        sim.hold(FORWARD, targets="a")
        sim.restart("b")
        sim.transfer(0, "b")
        hold.messages.clear()
        sim.kill("a")
        assert client.reply() == [b"queue", job]
        assert sim.call("b", "LRANGE queue 0 -1") == [b"next"]


def test_a_restarted_leader_does_not_serve_a_client_again_that_one_entry_has_queued_and_served():
    with Sim(shards=1) as sim:
        forwards, hold = sim.hold(FORWARD), sim.hold(targets="c")
        client = sim.send("c", "BLPOP queue 0")
        sim.run(0.01)
        sim.send("b", "RPUSH queue job next")
        sim.run(0.01)
        forwards.release()
        sim.run(0.1)
        sim.hold(OUTCOME_QUERY)  # so that the log answers the registration
        restart_new_leader(sim, hold)
        expect_one_pop(sim, client)
