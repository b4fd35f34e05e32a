"""The unfinished write of a client that has given up does not overwrite what it writes on its next connection."""

from unittest.mock import patch

import pytest

from respkv.shard.protocol.messages import FORWARD
from tests.scenarios.server.writers import ACROSS_SHARDS, ENDS, ON_ITS_SHARD, Client
from tests.sim.cluster import Sim


def rewrite(sim, first, second, leader, end, *, is_pooled=False):
    """Delays `first` on its way to `leader`, until its client has closed the connection and has sent `second`."""
    client, late = Client(sim), sim.hold_from(FORWARD, "c", leader)
    wire = sim.connect("c") if is_pooled else None
    client.wire.send(*(line.format(key=client.key, other=client.other, value="old") for line in first))
    sim.run(0.1)
    ENDS[end](client.wire.socket)
    wire = wire or sim.connect("c")
    wire.send(*(line.format(key=client.key, other=client.other, value="new") for line in second))
    sim.run(0.2)
    late.release()
    assert not any(isinstance(outcome, str) for outcome in wire.outcomes())
    sim.run(0.5)
    assert sim.call("b", f"GET {client.key}") == b"new"
    assert not sim["c"].server.fences.raised


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(("single", "across"), list(zip(ON_ITS_SHARD, ACROSS_SHARDS, strict=True)))
def test_a_write_through_another_shard_waits(single, across, end):
    with Sim(shards=3) as sim:
        rewrite(sim, ON_ITS_SHARD[single], ACROSS_SHARDS[across], "b", end)
        rewrite(sim, ACROSS_SHARDS[across], ON_ITS_SHARD[single], "a", end, is_pooled=True)


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("last", [["SET key old"], ["MULTI", "SET key old", "EXEC"], ["FLUSHALL"]])
def test_a_write_waits_for_the_backlog_even_with_one_shard(last, end):
    with Sim() as sim:
        commits = sim.hold_commits()
        first = sim.send("c", "INCR counter", "UNSUBSCRIBE", *last)
        sim.run(0.05)
        ENDS[end](first.socket)
        second = sim.send("c", "SET key new")
        sim.run(0.05)
        commits.release()
        assert second.outcome() == b"OK"
        sim.run(0.2)
        assert sim.call("a", "GET key") == b"new"


def test_a_client_that_gives_up_twice_keeps_its_order():
    with Sim(shards=3) as sim:
        client, late = Client(sim), sim.hold_from(FORWARD, "c", "a")
        for value in (1, 2):
            wire = sim.send("c", f"MSET {client.key} {value} {client.other} {value}")
            sim.run(0.1)
            wire.socket.shutdown(0)
        last = sim.send("c", f"SET {client.key} 3")
        sim.run(0.1)
        late.release()
        assert last.outcome() == b"OK"
        sim.run(0.5)
        assert sim.call("a", f"MGET {client.key} {client.other}") == [b"3", b"2"]


def test_reads_and_writes_of_other_keys_do_not_wait():
    with Sim(shards=3) as sim:
        client, _late = Client(sim), sim.hold_from(FORWARD, "c", "a")
        client.wire.send(f"MSET {client.key} 1 {sim.keys_of_shard(0)[0]} 1")
        client.wire.socket.close()
        other = sim.send("c", f"GET {client.key}", f"SET {client.other} 1")
        assert [other.outcome(0.1), other.outcome(0.1)] == [None, b"OK"]


def test_a_write_is_refused_if_it_has_waited_for_the_cluster_timeout():
    with Sim(shards=3, cluster_timeout_ms=500) as sim:
        client, late = Client(sim), sim.hold_from(FORWARD, "c", "a")
        client.wire.send(f"EVAL redis.call('SET',KEYS[1],'old') 2 {client.key} {client.other}")
        sim.run(0.05)
        client.wire.socket.close()
        second = sim.send("c", *[f"SET {client.key} new"] * 3)
        assert [second.outcome(0.6), second.outcome(0.01), second.outcome(0.01)] == ["CLUSTERDOWN"] * 3
        late.release()
        sim.run(0.5)
        assert second(f"SET {client.key} new") == b"OK"


def test_a_backlog_behind_an_endless_wait_holds_nobody_for_long():
    with Sim(cluster_timeout_ms=500) as sim:
        first = sim.send("c", "INCR counter", "WAIT 9 0", "SET key old")
        sim.run(0.1)
        first.socket.shutdown(0)
        sim.run(0.1)
        assert sim.call("c", "SET key new") == b"OK"
        assert not sim["c"].server.fences.raised


def test_other_keys_stay_on_the_batched_route():
    with Sim() as sim:
        commits, client, general = sim.hold_commits(), sim.connect("a"), sim["a"].server.runner._general
        sim.send("a", "INCR key").socket.shutdown(0)
        sim.run(0.02)
        with patch.object(general, "dispatch", wraps=general.dispatch) as dispatch:
            for commands in ["INCR other"], ["INCR other", "GET other"]:
                client.send(*commands)
                sim.run(0.01)
        commits.release()
        assert client.replies(3) == [1, 2, b"2"]
        assert not dispatch.called


@pytest.mark.parametrize("command", ["FLUSHALL", "WIPE"])
def test_a_write_of_all_keys_waits(command):
    with Sim(rename_command=("FLUSHDB WIPE",)) as sim:
        commits = sim.hold_commits()
        sim.send("c", "INCR counter", "UNSUBSCRIBE", "SET key old").socket.shutdown(0)
        sim.run(0.05)
        second = sim.send("c", command)
        sim.run(0.05)
        commits.release()
        assert second.outcome() == b"OK"
        sim.run(0.2)
        assert sim.call("a", "GET key") is None


@pytest.mark.parametrize(("node", "end"), [("a", "FIN"), ("c", "RST")])
def test_clients_that_update_one_key_and_close_at_once_share_commits(node, end):
    with Sim(cluster_timeout_ms=200) as sim:
        for number in range(200):
            ENDS[end](sim.send(node, f"RPUSH key {number}", "EXPIRE key 100").socket)
            sim.run(0.0005)
        sim.run(0.1)
        assert sim.call(node, "LRANGE key 0 -1") == [b"%d" % number for number in range(200)]


def test_a_write_waits_for_a_renamed_one_in_the_backlog():
    with Sim(rename_command=("FLUSHDB WIPE",)) as sim:
        commits = sim.hold_commits()
        sim.send("c", "INCR counter", "UNSUBSCRIBE", "WIPE").socket.shutdown(0)
        sim.run(0.05)
        second = sim.send("c", "SET key new")
        sim.run(0.05)
        commits.release()
        assert second.outcome() == b"OK"
        sim.run(0.2)
        assert sim.call("a", "GET key") == b"new"


def test_a_renamed_blocking_command_leaves_no_departure():
    with Sim(cluster_timeout_ms=500, rename_command=("BLPOP TAKE",)) as sim:
        worker = sim.send("a", "TAKE jobs 0")
        sim.run(0.1)
        worker.socket.shutdown(0)
        sim.run(0.1)
        assert sim.call("a", "SET key 1") == b"OK"


def test_a_backlog_survives_a_reset_between_two_rounds():
    with Sim(shards=3) as sim:
        client, keys = sim.connect("a"), [sim.keys_of_shard(shard)[0] for shard in range(3)]
        client.send(*[f"INCR {key}" for key in keys * 4])
        sim.run(0.0002)
        client.send("INCR last")
        client.replies(12)
        client.socket.close()
        sim.run(0.5)
        assert sim.call("a", "GET last") == b"1"
