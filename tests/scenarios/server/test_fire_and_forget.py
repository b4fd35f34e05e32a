"""Clients that write one key and close without reading the reply keep their order, share commits and lose nothing."""

import pytest

from respkv.shard.protocol.messages import FORWARD
from tests.scenarios.server.writers import ENDS
from tests.sim.cluster import Sim
from tests.sim.costs import charge

PUSH = "redis.call('RPUSH',KEYS[1],ARGV[1])"
WRITES = {
    "command": ["RPUSH {key} {value}", "EXPIRE {key} 100"],
    "script": [f"EVAL {PUSH} 1 {{key}} {{value}}"],
    "keyless script": ["EVAL redis.call('RPUSH',ARGV[2],ARGV[1]) 0 {value} {key}"],
    "transaction": ["MULTI", "RPUSH {key} {value}", "EXPIRE {key} 100", "EXEC"],
    "quit": ["CLIENT SETNAME once", f"EVAL {PUSH} 1 {{key}} {{value}}", "QUIT"],
    "across shards": ["MULTI", "RPUSH {key} {value}", "SET {other} {value}", "EXEC"],
}


def fire(sim, node, kinds, count, end="FIN", pause_s=0.0005):
    """Returns the list that `count` clients have pushed their numbers to, and the commits of its shard."""
    shards = len(sim[node].server.handles)
    (key,), (other,) = sim.keys_of_shard(1 % shards), sim.keys_of_shard(2 % shards, 2)[1:]
    group = sim.handle("a", 1 % shards).leadership.group
    first = group.applied
    for number in range(count):
        lines = WRITES[kinds[number % len(kinds)]]
        ENDS[end](sim.send(node, *(line.format(key=key, other=other, value=number) for line in lines)).socket)
        sim.run(pause_s)
    sim.run(3)
    return list(map(int, sim.call(node, f"LRANGE {key} 0 -1"))), group.applied - first


@pytest.mark.parametrize(("shards", "node", "end"), [(1, "a", "FIN"), (1, "c", "RST"), (3, "c", "FIN")])
@pytest.mark.parametrize("kind", WRITES)
def test_their_writes_share_commits(kind, shards, node, end):
    with Sim(shards=shards, cluster_timeout_ms=200) as sim:
        values, commits = fire(sim, node, [kind], 100, end)
        assert values == list(range(100))
        assert commits < 30


def test_different_kinds_of_write_keep_their_order():
    with Sim(shards=3, cluster_timeout_ms=200) as sim:
        assert fire(sim, "c", ["command", "script", "across shards", "transaction"], 100)[0] == list(range(100))


def test_writes_that_cannot_be_merged_wait_for_as_long_as_the_line_moves(monkeypatch):
    monkeypatch.setitem(WRITES, "watched", ["WATCH unchanged", *WRITES["transaction"]])
    with Sim(cluster_timeout_ms=200) as sim:
        assert fire(sim, "a", ["watched"], 100)[0] == list(range(100))


def waiting(sim, *pipelines):
    """Sends each pipeline from a client that closes its side, while an earlier write of `key` cannot commit."""
    commits, wires = sim.hold_commits(), []
    for lines in (["SET key 0"], *pipelines):
        wires.append(sim.send("a", *lines))
        sim.run(0.01)
        wires[-1].socket.shutdown(0)
    sim.run(0.01)
    commits.release()
    return wires[1:]


def test_each_client_gets_its_own_replies():
    with Sim() as sim:
        first, second, third = waiting(sim, ["INCR key", "GET key"], ["MULTI", "INCR key", "EXEC"], ["LPUSH key x"])
        assert first.replies(2) == [1, b"1"]
        assert second.replies(3) == [b"OK", b"QUEUED", [2]]
        assert third.outcome() == "WRONGTYPE"


def test_each_client_keeps_its_database_and_user():
    with Sim() as sim:
        sim.call("a", "ACL SETUSER app on >secret +@all ~key")
        script = "EVAL redis.call('SET','foreign',1) 1 key"
        waiting(sim, ["SELECT 1", "INCR key"], ["INCR key"], ["AUTH app secret", script], ["INCR key"])
        sim.run(0.5)
        assert sim.connect("a").pipeline("MGET key foreign", "SELECT 1", "GET key") == [[b"2", None], b"OK", b"1"]


def test_a_script_that_needs_another_shard_is_not_overtaken():
    with Sim(shards=3) as sim:
        (key,), (other,), late = sim.keys_of_shard(1), sim.keys_of_shard(2), sim.hold_from(FORWARD, "c", "b")
        spanning = f"EVAL {PUSH};redis.call('SET','{other}',1) 1 {key} 2"
        for line in (f"RPUSH {key} 0", f"RPUSH {key} 1", spanning, f"RPUSH {key} 3"):
            sim.send("c", line).socket.shutdown(0)
            sim.run(0.01)
        late.release()
        sim.run(0.5)
        assert sim.call("c", f"LRANGE {key} 0 -1") == [b"0", b"1", b"2", b"3"]


def test_a_write_behind_one_that_has_timed_out_waits_for_as_long_as_the_node_is_ready():
    with Sim(shards=3, cluster_timeout_ms=500) as sim:
        (key,), (other,), late = sim.keys_of_shard(1), sim.keys_of_shard(2), sim.hold_from(FORWARD, "c", "a")
        assert sim.send("c", f"MSET {key} old {other} old").outcome() == "TIMEOUT"
        sim.send("c", f"SET {key} new").socket.close()
        sim.run(1.2)
        late.release()
        sim.run(0.5)
        assert sim.call("b", f"GET {key}") == b"new"


def test_a_write_waits_for_its_own_clients_late_write_on_another_shard():
    with Sim(shards=3, cluster_timeout_ms=500) as sim:
        (key,), (other,), late = sim.keys_of_shard(0), sim.keys_of_shard(2), sim.hold_from(FORWARD, "c", "a")
        sim.send("c", f"SET {key} 1", "UNSUBSCRIBE", f"SET {other} 2").socket.shutdown(0)
        sim.run(0.7)
        assert sim.call("b", f"GET {other}") is None
        late.release()
        sim.run(0.5)
        assert sim.call("b", f"MGET {key} {other}") == [b"1", b"2"]


def test_a_close_behind_unread_commands_counts():
    with Sim(cluster_timeout_ms=200) as sim:
        charge(sim.world, lambda *_: 0.0)  # for the kernel's report of a close
        sim.send("a", *["INCR key", "UNSUBSCRIBE"] * 150).socket.shutdown(0)
        sim.run(0.01)
        second = sim.send("a", *["INCR key"] * 600)
        sim.run(0.01)
        second.send("INCR key")
        sim.run(0.01)
        second.socket.shutdown(0)
        sim.run(3)
        assert sim.call("a", "GET key") == b"751"


def test_a_node_that_is_cut_off_keeps_no_departures():
    with Sim(cluster_timeout_ms=500) as sim:
        sim.isolate("c")
        for value in range(20):
            sim.send("c", f"SET key {value}").socket.close()
            sim.run(0.1)
        sim.run_until(lambda: not sim["c"].server.clients, 10)


@pytest.mark.parametrize("shards", [1, 3])
def test_a_script_that_is_lost_with_its_leader_takes_no_other_write_along(shards):
    with Sim(shards=shards) as sim:
        (key,), commits = sim.keys_of_shard(0), sim.hold_commits()
        for line in (f"RPUSH {key} 0", f"RPUSH {key} 1", f"EVAL {PUSH} 1 {key} lost", f"RPUSH {key} 2"):
            sim.send("c", line).socket.shutdown(0)
            sim.run(0.01)
        late = sim.hold_from(FORWARD, "c", "a")
        commits.release()
        sim.run(0.05)
        for forward in sim.handle("c").inflight.forwards.values():
            forward.batch.has_retried_scripts = True  # as after the failure of an earlier leader
        sim["a"].pause()
        late.release()
        sim.run(4)
        assert sim.call("c", f"LRANGE {key} 0 -1") == [b"0", b"1", b"2"]
