"""Pub/Sub, keyspace notifications, client-side caching and CLIENT PAUSE across nodes."""

from __future__ import annotations

import re

import pytest

from tests.sim.cluster import Sim

SET_EVENT = [b"pmessage", b"__key*", b"__keyevent@0__:set"]


@pytest.fixture
def sim():
    with Sim(nodes=3, shards=3) as sim:
        yield sim


def keys_of_all_shards(sim, count):
    return [key.encode() for shard in range(3) for key in sim.keys_of_shard(shard, count)]


def subscribed(wire, command="SUBSCRIBE a"):
    assert wire(command)[2] == 1
    return wire


def tracking(wire, options=""):
    wire.raw("HELLO 3")
    assert wire(f"CLIENT TRACKING ON {options}") == b"OK"
    return wire


# -- Pub/Sub


def test_subscribers_on_any_node_receive_from_publishers_on_any_node(sim):
    views = [(name, cluster_view) for cluster_view in (False, True) for name in "abc"]
    subscribers = [
        subscribed(sim.connect(name, cluster_view=cluster_view), "SUBSCRIBE a" if number % 2 else "PSUBSCRIBE a*")
        for number, (name, cluster_view) in enumerate(views)
    ]
    for number, (name, cluster_view) in enumerate(views):
        assert sim.connect(name, cluster_view=cluster_view)(f"PUBLISH a {number}") == len(views)
    for wire in subscribers:
        assert [message[-1] for message in wire.replies(len(views))] == [b"%d" % n for n in range(len(views))]
    assert sim.call("c", "PUBSUB CHANNELS") == [b"a"]
    assert sim.call("c", "PUBSUB NUMSUB a b") == [b"a", 3, b"b", 0]
    assert sim.call("c", "PUBSUB NUMPAT") == 1
    # A Redis Cluster node reports only its own clients.
    assert sim.connect("c", cluster_view=True)("PUBSUB NUMSUB a") == [b"a", 1]


@pytest.mark.slow
def test_messages_of_one_publisher_arrive_in_order(sim):
    publisher, subscribers = sim.connect("a"), [subscribed(sim.connect(name)) for name in "ab"]
    publisher.send(*(f"PUBLISH a {number}" for number in range(2000)))
    assert set(publisher.replies(2000)) == {2}
    for wire in subscribers:
        assert [message[2] for message in wire.replies(2000)] == [b"%d" % number for number in range(2000)]


def test_shard_channels_are_bound_to_a_node_only_in_the_cluster_view(sim):
    slot, owner = sim.connect("a", cluster_view=True)("CLUSTER KEYSLOT s"), sim.leader(sim.shard_of("s"))
    assert sim.call("a", "SSUBSCRIBE s t") == [b"ssubscribe", b"s", 1]
    found = {name: sim.connect(name, cluster_view=True)("SSUBSCRIBE s") for name in "abc"}
    assert found.pop(owner) == [b"ssubscribe", b"s", 1]
    address = sim.world.topology.node(owner)
    assert set(map(str, found.values())) == {f"MOVED {slot} {address.host}:{address.cluster_port}"}
    assert str(sim.connect(owner, cluster_view=True)("SSUBSCRIBE s t u v w")).startswith("CROSSSLOT")


def test_a_node_failure_affects_only_its_own_subscribers(sim):
    publisher, near = sim.connect("a"), subscribed(sim.connect("b"))
    subscribed(sim.connect("c"))
    assert publisher("PUBLISH a x") == 2
    sim.kill("c")
    assert publisher("PUBLISH a y") == 1
    assert near.replies(2) == [[b"message", b"a", b"x"], [b"message", b"a", b"y"]]


# -- keyspace notifications


def keys_before_marker(wire):
    """Returns the keys of the events that arrive before a message on the channel `__keyend`."""
    return [event[3] for event in iter(wire.reply, [b"pmessage", b"__key*", b"__keyend", b"x"])]


@pytest.mark.slow
def test_events_for_all_shards_are_sent_only_on_the_node_that_enabled_them():
    with Sim(nodes=3, shards=3, replicas=2) as sim:  # each node holds two of the three shards
        sim.call("a", "CONFIG SET notify-keyspace-events E$")
        sim.run(0.1)
        here, elsewhere = (subscribed(sim.connect(name), "PSUBSCRIBE __key*") for name in "ab")
        keys = keys_of_all_shards(sim, 7)
        for key in keys:
            sim.call("c", [b"SET", key, b"1"])
        assert {event[3] for event in here.replies(len(keys))} == set(keys)
        sim.call("c", "PUBLISH __keyend x")
        assert keys_before_marker(elsewhere) == []


def test_cluster_view_clients_get_events_for_the_keys_their_node_leads():
    """As in Redis Cluster, a client that subscribes on every node receives each event once."""
    with Sim(nodes=3, shards=3, replicas=2) as sim:
        for name in "abc":
            sim.call(name, "CONFIG SET notify-keyspace-events E$")
        sim.run(0.1)
        listeners = [subscribed(sim.connect(name, cluster_view=True), "PSUBSCRIBE __key*") for name in "abc"]
        keys = keys_of_all_shards(sim, 7)
        for key in keys:
            sim.call("a", [b"SET", key, b"1"])
        sim.call("a", "PUBLISH __keyend x")
        assert sorted(key for wire in listeners for key in keys_before_marker(wire)) == sorted(keys)


def test_events_continue_after_a_leader_change():
    """The subscriber stays on the old leader, so the second event reaches it from another node."""
    with Sim(nodes=2) as sim:
        sim.call("a", "CONFIG SET notify-keyspace-events E$")
        subscriber = subscribed(sim.connect("a"), "PSUBSCRIBE __key*")
        sim.call("b", "SET before 1")
        assert subscriber.reply() == [*SET_EVENT, b"before"]
        assert sim.call("a", "FAILOVER") == b"OK"
        sim.run_until(lambda: sim.leader() == "b")
        sim.call("b", "SET after 1")
        assert subscriber.reply() == [*SET_EVENT, b"after"]


# -- client-side caching


@pytest.mark.slow
@pytest.mark.parametrize("name", "abc")
def test_a_blocked_client_receives_push_messages(sim, name):
    blocked, other = subscribed(tracking(sim.connect(name)), "SUBSCRIBE news"), sim.connect(name)
    blocked.send("GET cached", "BLPOP jobs 0", "PING")
    sim.run_until(lambda: re.search(rb" flags=\w*b", other("CLIENT LIST")), "the client is blocked")
    assert blocked.reply() is None
    other("SET cached 1")
    assert blocked.reply() == [b"invalidate", [b"cached"]]
    other("PUBLISH news hello")
    assert blocked.reply() == [b"message", b"news", b"hello"]
    other("LPUSH jobs one")
    assert blocked.replies(2) == [[b"jobs", b"one"], b"PONG"]


@pytest.mark.slow
def test_tracking_clients_on_any_node_are_invalidated_by_writes_on_any_other(sim):
    for name in "abc":
        with tracking(sim.connect(name)) as reader:
            for key, writer in zip(keys_of_all_shards(sim, 3), "abc" * 3, strict=True):
                reader([b"GET", key])
                sim.call(writer, [b"SET", key, name.encode()])
                assert reader.reply() == [b"invalidate", [key]]


@pytest.mark.slow
def test_flushall_invalidates_a_tracking_client_on_any_node_once(sim):
    readers = [tracking(sim.connect(name)) for name in "abc"]
    for reader in readers:
        reader("GET key")
    assert sim.call("a", "FLUSHALL") == b"OK"
    for reader in readers:
        assert reader.reply() == [b"invalidate", None]
        assert reader("PING") == b"PONG"


@pytest.mark.slow
def test_noloop_skips_own_writes_on_remote_shards(sim):
    """Covers single-key and multi-key writes, most of them to keys that other nodes lead."""
    reader, keys = tracking(sim.connect("a"), "NOLOOP"), keys_of_all_shards(sim, 2)
    reader([b"MGET", *keys])
    for key in keys:
        assert reader([b"SET", key, b"mine"]) == b"OK"
    assert reader([b"DEL", *keys]) == len(keys)
    assert reader([b"SET", keys[-1], b"mine", b"EX", b"100"]) == b"OK"
    assert reader("PING") == b"PONG"
    for key in keys:
        sim.call("b", [b"SET", key, b"theirs"])
        assert reader.reply() == [b"invalidate", [key]]


# -- CLIENT PAUSE and MULTI


def test_a_pause_applies_to_all_nodes_unless_sent_to_the_cluster_view(sim):
    admin, other, cluster = sim.connect("a"), sim.connect("b"), sim.connect("a", cluster_view=True)
    assert b"cluster_connections:2\r\n" in cluster("INFO clients")
    assert admin("CLIENT PAUSE 100000 WRITE") == b"OK"
    other.send("SET k 1")
    sim.run_until(lambda: sim.info("b", "clients")["blocked_clients"] == "1")
    assert admin("CLIENT UNPAUSE") == b"OK"
    assert other.reply() == b"OK"
    assert cluster("CLIENT PAUSE 100000 WRITE") == b"OK"
    assert other("SET k 2") == b"OK"
    assert cluster("CLIENT UNPAUSE") == b"OK"


def test_the_cluster_view_redirects_to_the_leader(sim):
    wire, (stays,), (moved,) = sim.connect("a", cluster_view=True), sim.keys_of_shard(0), sim.keys_of_shard(2)
    assert str(wire(f"WATCH {moved}")).startswith("MOVED")
    wire("MULTI")
    assert str(wire(f"SET {moved} 1")).startswith("MOVED")
    assert str(wire("EXEC")).startswith("EXECABORT")
    wire.send("MULTI", f"SET {stays} 1", "DBSIZE", "EXEC")
    assert wire.replies(4)[-1] == [b"OK", 1]
    other = sim.connect("b")  # the standalone view of a node that leads neither
    other.send("MULTI", f"INCR {stays}", f"GET {stays}", "EXEC")
    assert other.replies(4)[-1] == [2, b"2"]
