"""A write that got TIMEOUT never takes effect after a later, acknowledged write of its connection."""

import pytest

from respkv.server.dispatch import fences
from respkv.shard.protocol.messages import FORWARD
from tests.scenarios.server.writers import ACROSS_SHARDS, ON_ITS_SHARD, Client
from tests.sim.cluster import Sim
from tests.sim.mutations import finds


def cluster(**options):
    return Sim(shards=3, **{"ordered_pipelines": True, "cluster_timeout_ms": 500} | options)


def overwrite(sim, first, second, leader, *, reconnects=False):
    """Delays `first` on its way to `leader` until `second` has been tried."""
    client, late = Client(sim), sim.hold_from(FORWARD, "c", leader)
    assert client.write(first, "old") == "TIMEOUT"
    if reconnects:
        client.wire.socket.close()
        client.wire = sim.connect("c")
    assert client.write(second, "new") == "CLUSTERDOWN"
    late.release()
    sim.run(0.5)
    assert sim.call("b", f"GET {client.key}") == b"old"
    assert client.write(second, "new") in (b"OK", None, [b"OK"], [b"OK", b"OK"])
    assert sim.call("b", f"GET {client.key}") == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize(("single", "across"), list(zip(ON_ITS_SHARD, ACROSS_SHARDS, strict=True)))
def test_a_late_write_overwrites_nothing_that_went_through_another_shard(single, across, reconnects):
    with cluster() as sim:
        overwrite(sim, ON_ITS_SHARD[single], ACROSS_SHARDS[across], "b", reconnects=reconnects)
        overwrite(sim, ACROSS_SHARDS[across], ON_ITS_SHARD[single], "a", reconnects=reconnects)


@pytest.mark.parametrize("shards", [1, 3])
def test_a_message_does_not_announce_a_late_write(shards):
    with Sim(shards=shards, cluster_timeout_ms=500) as sim:
        (key,), wire, late = sim.keys_of_shard(0), sim.connect("c"), sim.hold_from(FORWARD, "c", "a")
        wire.send(f"SET {key} new", "PUBLISH changed key")
        assert [wire.outcome(), wire.outcome()] == ["TIMEOUT", "CLUSTERDOWN"]
        assert sim.call("c", "PUBLISH other news") == 0
        late.release()
        sim.run(0.5)
        assert (wire("PUBLISH changed key"), wire(f"GET {key}")) == (0, b"new")


@finds("late_write_not_fenced", "other_connections_not_fenced")
def test_a_late_flush_is_not_overtaken_by_a_client_that_reconnects():
    with cluster() as sim:
        client, _late = Client(sim), sim.hold_from(FORWARD, "c", "a")
        assert client.write(["FLUSHALL"], "") == "TIMEOUT"
        assert sim.send("c", f"SET {client.key} new").outcome() == "CLUSTERDOWN"


@finds("fence_lifted_by_an_error")
def test_a_fence_lasts_until_its_shard_responds():
    with cluster() as sim:
        client, _late = Client(sim), sim.hold_from(FORWARD, "c", "b")
        assert client.write(ON_ITS_SHARD["plain"], "old") == "TIMEOUT"
        sim.run(2)
        assert client.write(ACROSS_SHARDS["command"], "new") == "CLUSTERDOWN"


def test_a_barrier_lifts_only_the_fences_before_it():
    with cluster() as sim:
        client, late = Client(sim), sim.hold_from(FORWARD, "c", "b")
        assert client.write(ON_ITS_SHARD["plain"], "old") == "TIMEOUT"
        sim.run(0.2)
        later = sim.hold(FORWARD, where=lambda message: b"later" in message[4])
        sim.world.network.holds.reverse()
        client = Client(sim)
        client.key = sim.keys_of_shard(1, 2)[1]
        client.wire.send(["SET", client.key, b"later" * 100])
        sim.run_until(lambda: later.messages)
        sim.act("c", lambda: setattr([*sim.handle("c", 1).inflight.forwards.values()][-1].batch, "deadline", 0))
        assert client.wire.outcome() == "TIMEOUT"
        sim.hold(FORWARD, sources="c", targets="b")
        late.release()
        sim.run(0.05)
        assert client.write(ACROSS_SHARDS["command"], "new") == "CLUSTERDOWN"


def test_a_write_in_a_frozen_leaders_socket_is_not_overtaken():
    with cluster() as sim:
        client = Client(sim)
        sim["a"].pause()
        assert client.write(ACROSS_SHARDS["command"], "old") == "TIMEOUT"
        assert client.write(ON_ITS_SHARD["plain"], "new") == "CLUSTERDOWN"
        sim.run_until(lambda: client.write(ON_ITS_SHARD["plain"], "new") == b"OK", "shard 0 has another leader")
        sim["a"].resume()
        sim.run(2)
        assert sim.call("b", f"GET {client.key}") == b"new"


def test_a_leaders_own_entry_is_not_overtaken_on_another_shard():
    with cluster() as sim:
        client, commits = Client(sim), sim.hold_commits(2)
        assert client.write(["SET {other} {value}"], "old") == "TIMEOUT"
        assert client.write(ON_ITS_SHARD["plain"], "new") == "CLUSTERDOWN"
        commits.release()
        sim.run_until(lambda: client.write(ON_ITS_SHARD["plain"], "new") == b"OK", "shard 2 commits again")
        assert sim.call("a", f"GET {client.other}") == b"old"


def test_reads_and_other_clients_keys_are_not_fenced():
    with cluster() as sim:
        client, _late = Client(sim), sim.hold_from(FORWARD, "c", "a")
        assert client.write(["MSET {key} 1 " + sim.keys_of_shard(0)[0] + " 1"], "") == "TIMEOUT"
        client.wire.send(f"SET {client.other} own", f"GET {client.other}", f"BLPOP {client.other} 0")
        other = sim.send("c", f"SET {sim.keys_of_shard(2, 2)[1]} foreign")  # it shares their batch
        assert [client.wire.outcome() for _ in range(3)] == ["CLUSTERDOWN", None, "CLUSTERDOWN"]
        assert other.outcome() == b"OK"


def test_without_ordered_pipelines_only_a_write_that_could_be_overwritten_is_refused():
    with cluster(ordered_pipelines=False) as sim:
        client, _late = Client(sim), sim.hold_from(FORWARD, "c", "b")
        assert client.write(ON_ITS_SHARD["plain"], "old") == "TIMEOUT"
        assert client.write(["SET {other} {value}"], "new") == b"OK"
        assert client.write(["EVAL redis.call('SET','{key}',1) 1 " + sim.keys_of_shard(0)[0]], "") == "CLUSTERDOWN"


def test_a_fence_with_too_many_keys_covers_all(monkeypatch):
    monkeypatch.setattr(fences, "KEYS_MAX", 0)
    with cluster() as sim:
        client, _late = Client(sim), sim.hold_from(FORWARD, "c", "b")
        assert client.write([f"SET {key} old" for key in sim.keys_of_shard(1, 3)[::-1]], "") == "TIMEOUT"
        assert Client(sim).write(ACROSS_SHARDS["command"], "new") == "CLUSTERDOWN"


@pytest.mark.slow
def test_a_fence_neither_delays_the_removal_of_its_shard_nor_outlasts_it():
    with cluster() as sim:
        client, late = Client(sim), sim.hold(FORWARD, sources="c", where=lambda message: message[1] == 1)
        assert client.write(ON_ITS_SHARD["plain"], "old") == "TIMEOUT"
        sim.operate("REMOVE-SHARD 1", wait=False)
        sim.run_until(lambda: sim.handle("c", 1).leadership.is_shard_removed, "the shard is removed", 30)
        sim.run(0.2)
        assert client.write(ON_ITS_SHARD["plain"], "new") == b"OK"
        late.release()
        sim.run(0.5)
        assert sim.call("b", f"GET {client.key}") == b"new"
