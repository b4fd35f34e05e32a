"""Tests the CLUSTER commands, and the slot map that cluster clients build from them.

Node `a` has the host `host-a`, the standalone port 1, the cluster port 2 and the peer port 3.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from redis.cluster import RedisCluster

from respkv.admin.client import parse_info
from respkv.cluster.topology import redis_id
from respkv.keyspace.hash_slot import SLOTS, slot_of
from tests.sim.cluster import Sim
from tests.support.replies import error, pairs
from tests.support.wire import Wire

NODES = "abcd"


@pytest.fixture
def sim() -> Iterator[Sim]:
    """Runs four nodes with three shards of three replicas each, so one node leads no shard."""
    with Sim(nodes=4, shards=3) as sim:
        yield sim


@pytest.fixture
def wire(sim: Sim) -> Wire:
    return sim.connect("a", cluster_view=True)


@pytest.fixture
def client(sim: Sim) -> RedisCluster:
    return sim.cluster_client("d")


def name_of(host: str) -> str:
    return host.removeprefix("host-")


def id_of(name: str) -> str:
    return redis_id("sim", name)


def slots(wire: Wire) -> list[Any]:
    found = wire("CLUSTER SLOTS")
    assert isinstance(found, list)
    return found


@pytest.mark.slow
def test_cluster_slots_covers_every_slot_once_and_names_its_leader(wire: Wire) -> None:
    rows = slots(wire)
    assert [row[0] for row in rows] == [0, *(row[1] + 1 for row in rows[:-1])]
    assert rows[-1][1] == SLOTS - 1
    for _, _, leader, *replicas in rows:
        assert leader == [leader[0], 2, id_of(name_of(leader[0].decode())).encode(), []]
        assert all(replica[0] != leader[0] for replica in replicas)


@pytest.mark.slow
def test_no_node_is_listed_as_both_master_and_replica(wire: Wire) -> None:
    rows = slots(wire)
    masters = {row[2][0] for row in rows}
    replicas = {replica[0] for row in rows for replica in row[3:]}
    assert len(masters) == 3
    assert masters | replicas == {f"host-{name}".encode() for name in NODES}
    assert not masters & replicas


@pytest.mark.slow
def test_cluster_nodes_has_a_line_for_every_node(wire: Wire) -> None:
    text = wire("CLUSTER NODES").decode()
    lines = [line.split(" ") for line in text.splitlines()]
    assert [line[1] for line in lines] == [f"host-{name}:2@3" for name in NODES]
    assert lines[0][0] == wire("CLUSTER MYID").decode()
    assert [line[2] for line in lines] == ["myself,master", "master", "master", "slave"]
    assert lines[3][3] in [line[0] for line in lines[:3]]
    ranges = [word.partition("-") for line in lines for word in line[8:]]
    assert sum(int(last or first) - int(first) + 1 for first, _, last in ranges) == SLOTS
    assert [line[7] for line in lines] == ["connected"] * 4
    replicas = wire(f"CLUSTER REPLICAS {lines[3][3]}")
    assert replicas == [" ".join(lines[3]).encode()]
    assert error(wire("CLUSTER REPLICAS nonsense")) == "ERR Unknown node nonsense"
    assert error(wire(f"CLUSTER REPLICAS {lines[3][0]}")) == "ERR The specified node is not a master"


@pytest.mark.slow
def test_cluster_shards_lists_every_shard_with_all_replicas(wire: Wire) -> None:
    shards = wire("CLUSTER SHARDS")
    assert isinstance(shards, list)
    owned = 0
    for shard in map(pairs, shards):
        owned += sum(last - first + 1 for first, last in zip(shard[b"slots"][::2], shard[b"slots"][1::2], strict=True))
        nodes = [pairs(node) for node in shard[b"nodes"]]
        assert sorted(node[b"role"] for node in nodes) == [b"master", b"replica", b"replica"]
        assert {node[b"health"] for node in nodes} == {b"online"}
        for node in nodes:
            assert node[b"ip"] == node[b"endpoint"]
            assert node[b"id"].decode() == id_of(name_of(node[b"ip"].decode()))
    assert len(shards) == 3
    assert owned == SLOTS


@pytest.mark.slow
def test_cluster_info_and_links_describe_all_nodes(wire: Wire) -> None:
    info = wire("CLUSTER INFO").decode().split("\r\n")
    assert {"cluster_state:ok", "cluster_slots_ok:16384", "cluster_known_nodes:4", "cluster_size:3"} < set(info)
    links = wire("CLUSTER LINKS")
    assert isinstance(links, list)
    listed = [(pairs(link)[b"node"], pairs(link)[b"direction"]) for link in links]
    nodes = [id_of(name).encode() for name in "bcd"]
    assert listed == [(node, direction) for node in nodes for direction in (b"to", b"from")]
    assert list(pairs(links[0])) == [
        b"direction", b"node", b"create-time", b"events", b"send-buffer-allocated", b"send-buffer-used"
    ]  # fmt: skip


@pytest.mark.slow
def test_scan_returns_a_large_slot_in_parts_through_any_node(sim: Sim, client: RedisCluster) -> None:
    keys = [b"{large}:%d" % number for number in range(1200)]
    assert client.mset(dict.fromkeys(keys, b"v"))
    cursor, calls = b"0", list[list[bytes]]()
    while cursor != b"0" or not calls:
        with sim.connect(NODES[len(calls) % len(NODES)]) as node:
            cursor, found = node([b"SCAN", cursor, b"MATCH", b"{large}:*", b"COUNT", b"100"])
        calls.append(found)
    assert client.delete(*keys) == len(keys)
    assert sorted(key for found in calls for key in found) == sorted(keys)
    assert max(map(len, calls)) < 600


@pytest.mark.slow
def test_cluster_commands_count_and_list_the_keys_of_a_slot(sim: Sim, client: RedisCluster, wire: Wire) -> None:
    key = next(f"k{i}" for i in range(1000) if slot_of(f"k{i}".encode()) in range(*slots(wire)[0][:2]))
    slot = slot_of(key.encode())
    tagged = [f"{{{key}}}:{i}" for i in range(3)]
    for name in tagged:
        client.set(name, 1)
    with sim.connect(name_of(slots(wire)[0][2][0].decode()), cluster_view=True) as leader:
        assert leader(f"CLUSTER KEYSLOT {tagged[0]}") == slot
        assert leader(f"CLUSTER COUNTKEYSINSLOT {slot}") == 3
        assert sorted(leader(f"CLUSTER GETKEYSINSLOT {slot} 10")) == [name.encode() for name in tagged]
        assert len(leader(f"CLUSTER GETKEYSINSLOT {slot} 2")) == 2
        assert leader(f"CLUSTER SLOT-STATS SLOTSRANGE {slot} {slot}") == [[slot, [b"key-count", 3]]]
        assert leader("CLUSTER SLOT-STATS ORDERBY KEY-COUNT LIMIT 1") == [[slot, [b"key-count", 3]]]
        assert leader("CLUSTER SLOT-STATS ORDERBY KEY-COUNT LIMIT 1 ASC") != [[slot, [b"key-count", 3]]]
        assert leader("CLUSTER MYSHARDID") == leader("CLUSTER MYID")


@pytest.mark.slow
def test_waitaof_counts_the_replicas_that_have_synced_every_write(wire: Wire) -> None:
    assert wire("WAITAOF 1 2 10000") == [1, 2]
    assert wire("WAITAOF 0 3 10") == [1, 2]
    assert error(wire("WAITAOF 2 1 0")) == "ERR value is out of range, value must between 0 and 1"
    assert error(wire("WAITAOF 1 -1 0")) == "ERR value is out of range, must be positive"
    assert error(wire("WAITAOF 1 1 -1")) == "ERR timeout is negative"


def test_failover_transfers_leadership_to_the_target() -> None:
    with Sim() as sim, sim.connect("a") as wire:
        assert wire("SET k v") == b"OK"
        assert error(wire("FAILOVER TO host-c 9")) == "ERR FAILOVER target HOST and PORT is not a replica."
        assert wire("FAILOVER TO host-c 1 TIMEOUT 1000") == b"OK"
        sim.run_until(lambda: sim.leader() == "c")
        assert [sim.call(name, "GET k") for name in "abc"] == [b"v"] * 3


def test_connected_clients_see_all_keys_after_their_master_has_become_a_replica() -> None:
    with Sim() as sim:
        client, wire = sim.cluster_client("a"), sim.connect("a", cluster_view=True)
        client.mset_nonatomic({f"k{number}": 1 for number in range(50)})
        assert wire("SET k0 2") == b"OK"
        sim.call("a", "FAILOVER")
        sim.run_until(lambda: wire("ROLE")[0] == b"slave")
        assert len(set(client.scan_iter())) == len(client.keys()) == client.dbsize() == 50
        assert wire("WAIT 2 0") == 2
        assert error(wire("FLUSHALL")).startswith("READONLY ")
        assert (
            error(sim.connect("a", cluster_view=True)("WAIT 2 0")) == "ERR WAIT cannot be used with replica instances."
        )


def test_followers_in_a_running_cluster_log_their_leader() -> None:
    with Sim() as sim:
        sim.run_until(lambda: all(sim.events("leader_known", on=name, leader="a") for name in "bc"))


@pytest.mark.slow
def test_bumpepoch_and_saveconfig_are_no_ops(wire: Wire) -> None:
    epoch = parse_info(wire("CLUSTER INFO").decode())["cluster_current_epoch"]
    assert wire("CLUSTER BUMPEPOCH") == f"STILL {epoch}".encode()
    assert wire("CLUSTER SAVECONFIG") == b"OK"


@pytest.mark.slow
def test_manual_topology_commands_are_rejected(wire: Wire) -> None:
    for command in ("ADDSLOTS 1", "MEET 127.0.0.1 1", "SETSLOT 1 STABLE", "FAILOVER", "FORGET x", "REPLICATE x"):
        assert " is not supported: " in error(wire("CLUSTER " + command))
    for command in ("ADDSLOTS 1", "SETSLOT 1 STABLE", "FLUSHSLOTS", "REPLICATE x"):
        assert "`respkv shard " in error(wire("CLUSTER " + command))
    assert error(wire("CLUSTER ADDSLOTS")) == "ERR wrong number of arguments for 'cluster|addslots' command"


@pytest.mark.slow
def test_redis_py_cluster_client_sees_all_keys_and_nodes(client: RedisCluster) -> None:
    for i in range(100):
        client.set(f"key:{i}", i)
    assert [client.get(f"key:{i}") for i in range(100)] == [b"%d" % i for i in range(100)]
    assert client.dbsize(target_nodes=RedisCluster.PRIMARIES) == 100
    assert len(set(client.scan_iter(count=100))) == 100
    assert len(client.get_primaries()) == 3
    assert len(client.get_replicas()) == 1


@pytest.mark.slow
def test_replicas_have_the_same_digest(sim: Sim, client: RedisCluster) -> None:
    for i in range(50):
        client.set(f"key:{i}", i, ex=1000)
    sim.wait_caught_up()
    for shard in range(3):
        replies = [sim.call(name, f"DEBUG DIGEST SHARD {shard}") for name in NODES]
        digests = [reply for reply in replies if isinstance(reply, bytes)]
        assert digests == [digests[0]] * 3
        assert digests[0] != b"0" * 40


def test_a_single_node_serves_cluster_clients() -> None:
    with Sim(nodes=1, shards=8) as sim, sim.connect("a", cluster_view=True) as wire:
        sim.run_until(lambda: b"cluster_state:ok" in wire("CLUSTER INFO"))
        line = wire("CLUSTER NODES").decode().split()
        assert line[2] == "myself,master"
        assert line[8:] == ["0-16383"]
        client = sim.cluster_client("a")
        assert client.set("a", 1)
        assert client.dbsize() == 1


# --- redirection ---


def leader_of(wire: Wire, key: bytes) -> str:
    """Returns the name of the leader of the key's shard."""
    return next(name_of(row[2][0].decode()) for row in slots(wire) if row[0] <= slot_of(key) <= row[1])


def found_in_slots(wire: Wire, node: str) -> list[Any]:
    return next(entry for row in slots(wire) for entry in row[2:] if entry[2] == node.encode())


@pytest.mark.slow
def test_readonly_lets_a_follower_serve_reads_from_its_replica(sim: Sim, wire: Wire) -> None:
    leader, slot = leader_of(wire, b"follow"), slot_of(b"follow")
    moved = f"MOVED {slot} host-{leader}:2"
    with sim.connect(leader) as client:
        assert client("SET follow me") == b"OK"
    answered = 0
    for name in NODES.replace(leader, ""):
        with sim.connect(name, cluster_view=True) as follower:
            assert error(follower("GET follow")) == moved
            assert follower("READONLY") == b"OK"
            assert error(follower("SET follow x")) == moved
            if str(follower("GET follow")) == moved:
                continue  # this node has no replica of the shard
            sim.run_until(lambda follower=follower: follower("GET follow") == b"me")
            answered += 1
            assert follower("READWRITE") == b"OK"
            assert error(follower("GET follow")) == moved
    assert answered == 2


@pytest.mark.slow
def test_followers_serve_hash_reads_while_a_field_expires(sim: Sim, wire: Wire) -> None:
    leader = leader_of(wire, b"follow")
    with sim.connect(leader) as client:
        followers = [sim.connect(name, cluster_view=True) for name in NODES if name != leader]
        for follower in followers:
            assert follower("READONLY") == b"OK"
        client("HSET {follow}hash a 1 b 2")
        followers = [follower for follower in followers if type(follower("HLEN {follow}hash")) is int]
        assert len(followers) == 2
        client("HPEXPIRE {follow}hash 50 FIELDS 1 a")
        seen: list[object] = []
        while seen[-2:] != [1, 1]:
            seen += [follower("HLEN {follow}hash") for follower in followers]
        assert set(seen) <= {0, 1, 2}  # 0 while the follower lags


@pytest.mark.slow
def test_announced_addresses_propagate_to_other_nodes(sim: Sim, wire: Wire) -> None:
    second = id_of("b")
    key = next(key for key in map(b"%d".__mod__, range(1000)) if leader_of(wire, key) == "b")
    moved = f"MOVED {slot_of(key)} "
    with sim.connect("b") as announcer, sim.connect("a") as asked:
        announcer("CONFIG SET cluster-announce-ip 10.9.8.7 cluster-announce-port 77 cluster-announce-hostname two.test")
        address = b"10.9.8.7:77@3,two.test "
        sim.run_until(lambda: address in wire("CLUSTER NODES"))
        assert error(wire([b"GET", key])) == moved + "10.9.8.7:77"
        for command in ([b"SPUBLISH", key, b"m"], [b"SSUBSCRIBE", key]):
            assert error(wire(command)) == moved + "10.9.8.7:77"
        assert found_in_slots(wire, second) == [b"10.9.8.7", 77, second.encode(), [b"hostname", b"two.test"]]
        asked("CONFIG SET cluster-preferred-endpoint-type hostname")
        assert error(wire([b"GET", key])) == moved + "two.test:77"
        assert found_in_slots(wire, second) == [b"two.test", 77, second.encode(), [b"ip", b"10.9.8.7"]]
        asked("CONFIG SET cluster-preferred-endpoint-type unknown-endpoint")
        assert error(wire([b"GET", key])) == moved + ":77"
        assert found_in_slots(wire, second)[0] is None
        asked("CONFIG SET cluster-preferred-endpoint-type ip")
        announcer([b"CONFIG", b"SET", b"cluster-announce-ip", b"", b"cluster-announce-port", b"0",
                   b"cluster-announce-hostname", b""])  # fmt: skip
        sim.run_until(lambda: b"host-b:2@3 " in wire("CLUSTER NODES"))


@pytest.mark.slow
def test_failure_reports_are_zero_and_cluster_slaves_is_an_alias(wire: Wire) -> None:
    for name in "ab":
        assert wire(f"CLUSTER COUNT-FAILURE-REPORTS {id_of(name)}") == 0
    leader = id_of("a")
    assert wire(f"CLUSTER SLAVES {leader}") == wire(f"CLUSTER REPLICAS {leader}")
