"""The standalone view is one server, whichever nodes its clients use."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.server.events import peer_messages
from respkv.server.events.peer_messages import PUBSUB_QUERY
from tests.sim.cluster import Sim

TIMEOUT_S = DEFAULT_TUNABLES.peer_response_timeout_s


@pytest.fixture
def sim():
    with Sim() as sim:
        yield sim


def in_script(command):
    return ["EVAL", "return redis.call(unpack(ARGV))", "0", *command.split()]


def subscriber(sim, name, command="SUBSCRIBE news"):
    wire = sim.connect(name)
    assert wire(command)[2] == 1
    return wire


def audience(sim):
    return sim.call("a", in_script("PUBLISH news x"))


# -- subscriber counts


def test_a_script_counts_the_subscribers_of_all_nodes(sim):
    for name in "abc":
        for command in ("SUBSCRIBE news", "PSUBSCRIBE n*", f"PSUBSCRIBE {name}*", f"SSUBSCRIBE {name}"):
            subscriber(sim, name, command)
    expected = {
        "PUBLISH news x": 6,
        "SPUBLISH c x": 1,
        "PUBSUB NUMSUB news c": [b"news", 3, b"c", 0],
        "PUBSUB SHARDNUMSUB c": [b"c", 1],
        "PUBSUB NUMPAT": 4,
        "PUBSUB CHANNELS": [b"news"],
        "PUBSUB SHARDCHANNELS c*": [b"c"],
    }
    assert {command: sim.call("b", in_script(command)) for command in expected} == expected
    assert sim.connect("a", cluster_view=True)(in_script("PUBSUB NUMSUB news")) == [b"news", 1]


def test_a_confirmation_waits_until_the_peers_have_the_count(sim):
    wire = sim.connect("b")
    for command, count in (("subscribe", 1), ("unsubscribe", 0)):
        hold = sim.hold(PUBSUB_QUERY, targets="a")
        wire.send(f"{command} news")
        sim.run(TIMEOUT_S / 2)
        assert sim.call("c", "PUBLISH news x") == count
        assert not wire.has_reply
        hold.release()
        assert wire.reply() == [command.encode(), b"news", count]
        assert audience(sim) == count
        assert wire.replies(2 * count) == [[b"message", b"news", b"x"]] * 2 * count


def test_no_message_follows_a_transaction_that_has_unsubscribed_again(sim):
    hold = sim.hold(PUBSUB_QUERY)
    wire = sim.send("b", "MULTI", "SUBSCRIBE news", "UNSUBSCRIBE news", "EXEC")
    sim.run(0.05)
    sim.call("c", "PUBLISH news x")
    hold.release()
    assert wire.replies(4)[-1] == [[b"subscribe", b"news", 1], [b"unsubscribe", b"news", 0]]
    assert wire("PING") == b"PONG"


def test_a_silent_peer_delays_subscribers_once(sim):
    for _ in range(2):  # after it has responded, it is waited for again
        hold = sim.hold(PUBSUB_QUERY, targets="a")
        first = sim.send("b", "SUBSCRIBE news")
        sim.run(TIMEOUT_S / 2)
        assert not first.has_reply
        first.outcome(within_s=TIMEOUT_S)
        sim.send("b", "SUBSCRIBE news").outcome(within_s=TIMEOUT_S / 5)
        hold.release()
        sim.run(0.1)
    assert audience(sim) == 4


def test_counts_follow_clients_links_and_restarts(sim):
    leaving, resetting = subscriber(sim, "b"), subscriber(sim, "b", "PSUBSCRIBE n*")
    subscriber(sim, "c", "PSUBSCRIBE n*")
    sim.disconnect("a", "c")
    assert audience(sim) == 2
    sim.reconnect("a", "c")
    sim.run(0.1)
    assert audience(sim) == 2  # the subscriber on c has missed a message
    subscriber(sim, "c", "PSUBSCRIBE n*")
    subscriber(sim, "c")
    assert audience(sim) == 4
    sim.transfer(0, "b")
    sim.run(0.1)
    sim.kill("a")
    sim.rejoin("a")
    sim.transfer(0, "a")
    assert audience(sim) == 4
    leaving.socket.close()
    resetting.send("RESET")
    sim.run(0.1)
    assert audience(sim) == 2
    sim.kill("c")
    sim.rejoin("c")
    assert audience(sim) == 0
    assert not any(vars(sim["a"].server.events.messaging.peer_subscribers).values())


def test_a_congested_link_drops_no_count(sim, monkeypatch):
    monkeypatch.setattr(peer_messages, "PEER_BYTES_MAX", -1)
    subscriber(sim, "b")
    assert audience(sim) == 1


# -- client IDs


def test_a_client_id_names_no_client_of_another_node(sim):
    blocked = {name: [sim.send(name, "CLIENT ID", "BLPOP list 0").reply() for _ in range(3)] for name in "abc"}
    assert [{each % 3 for each in ids} for ids in blocked.values()] == [{0}, {1}, {2}]
    for each in blocked["a"] + blocked["b"]:
        assert sim.call("c", f"CLIENT UNBLOCK {each}") == sim.call("c", f"CLIENT KILL ID {each}") == 0
        assert "does not exist" in str(sim.call("c", f"CLIENT TRACKING ON REDIRECT {each}"))


def test_client_ids_fit_32_bits_and_do_not_repeat_after_a_restart_or_a_join(sim):
    def new_ids():
        return [sim.call(name, "CLIENT ID") for name in sim.running for _ in range(3)]

    ids = new_ids()
    sim.kill("c")
    sim.rejoin("c")
    ids += new_ids()
    sim.join()
    ids += new_ids()
    assert len(set(ids)) == len(ids)
    assert max(ids) < 1 << 31


# -- client-side caching


def test_the_first_broadcast_client_of_a_follower_gets_only_necessary_invalidations(sim):
    wire = sim.connect("b")
    wire.raw("HELLO 3")
    assert wire.pipeline("CLIENT TRACKING ON BCAST", "GET key") == [b"OK", None]
    sim.call("c", "SET key 1")
    assert wire.reply() == [b"invalidate", [b"key"]]
    sim.kill("a")
    assert wire.reply() == [b"invalidate", None]


# -- consumers


@pytest.mark.slow
def test_an_empty_group_read_creates_its_consumer_and_then_writes_nothing():
    with Sim(shards=2) as sim:
        keys = [sim.keys_of_shard(shard)[0] for shard in range(2)]
        logs = [sim.replica(sim.leader(shard), shard).group.log for shard in range(2)]
        for key in keys:
            sim.call("c", f"XGROUP CREATE {key} g $ MKSTREAM")
        for block, streams in (("", keys[:1]), ("BLOCK 200", keys[:1]), ("", keys), ("BLOCK 200", keys)):
            read = f"XREADGROUP GROUP g new {block} STREAMS {' '.join(streams)} {'> ' * len(streams)}"
            assert sim.call("c", read) is None
            sim.run(0.2)
            indexes = [log.last_index for log in logs]
            for key in streams:
                assert [each[1] for each in sim.call("c", f"XINFO CONSUMERS {key} g")] == [b"new"], read
            assert sim.call("c", read) is None
            if block or len(streams) == 1:  # otherwise it is a cross-shard transaction, which is always logged
                assert [log.last_index for log in logs] == indexes, read
            for key in streams:
                sim.call("c", f"XGROUP DELCONSUMER {key} g new")
