"""INFO keyspace is a read: it counts every acknowledged write on any node, or reports no count."""

import pytest

from respkv.admin.client_name import CLIENT_NAME
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

WRITES = [f"SET key{number} value" for number in range(20)]


@finds("info_counts_locally")
def test_every_node_counts_all_shards_and_databases():
    with Sim(nodes=5, shards=2) as sim:
        sim.send("a", *WRITES, "EXPIRE key0 1000", "EXPIRE key2 3000", "SELECT 3", "SET other 1").replies(24)
        for name in "abcde":
            for command in ("INFO keyspace", "INFO"):
                first, second = sim.call(name, command).split(b"# Keyspace\r\n")[1].split()[:2]
                assert first.startswith(b"db0:keys=20,expires=2,avg_ttl=199")
                assert second == b"db3:keys=1,expires=0,avg_ttl=0"


@pytest.mark.parametrize("name", "ab")
def test_it_keeps_its_place_in_a_pipeline_and_follows_its_transaction(name):
    with Sim(shards=2) as sim:
        replies = sim.send(name, "SET a 1", "INCR b", "INFO keyspace", "DEL a", "INFO keyspace").replies(5)
        assert (b"db0:keys=2," in replies[2], b"db0:keys=1," in replies[4]) == (True, True)
        executed = sim.send(name, "MULTI", "MSET c 1 d 1", "INFO keyspace", "EXEC").replies(4)[3]
        assert b"db0:keys=3," in executed[1]


def test_it_waits_through_a_failover():
    with Sim() as sim:
        sim.call("b", "SET key value")
        sim.kill("a")
        assert b"db0:keys=1," in sim.call("c", "INFO keyspace")


def test_a_node_without_a_majority_reports_no_count_but_all_else():
    with Sim() as sim:
        sim.call("a", "SET key value")
        sim.kill("bc")
        just_after = sim.call("a", "INFO")
        assert str(sim.call("a", "INFO keyspace")).startswith("CLUSTERDOWN")
        began_at = sim.world.now
        later = sim.call("a", "INFO")
        assert sim.world.now - began_at < 0.05
        assert all(b"# Raft" in text and b"# Keyspace" not in text for text in (just_after, later))


def test_the_tools_wait_only_if_they_name_the_section():
    with Sim() as sim, sim.connect("b") as tool:
        tool.pipeline(f"CLIENT SETNAME {CLIENT_NAME}", "SET key value")
        assert b"# Keyspace" not in tool("INFO everything")
        assert b"db0:keys=1," in tool("INFO keyspace")


def test_each_key_counts_once_while_slots_move():
    with Sim() as sim:
        sim.send("a", *WRITES).replies(len(WRITES))
        sim.operate("ADD-SHARD 1", wait=False)
        sim.run_until("gate_closed")
        assert all(b"db0:keys=20," in sim.call(name, "INFO keyspace") for name in "abc" * 10)


@pytest.mark.parametrize(("shards", "expected"), [(1, "db0:keys=1,"), (2, "a script cannot use INFO keyspace")])
def test_a_script_gets_the_whole_count_or_an_error(shards, expected):
    with Sim(shards=shards) as sim:
        sim.call("b", "SET key value")
        assert expected in str(sim.call("b", ("EVAL", "return redis.call('INFO', 'keyspace')", "0")))
