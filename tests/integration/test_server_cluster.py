"""Tests the CLUSTER commands, and the slot map that cluster clients build from them, on a real cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import hiredis
import pytest
from redis import Redis
from redis.cluster import RedisCluster

from respkv.admin.client import parse_info
from respkv.cluster.slots import SLOTS, slot_of
from respkv.cluster.topology import redis_id
from tests.support.cluster import wait_until
from tests.support.running import HOST, Wire, respkv, respkv_cluster, stable_cluster

CLUSTER_PORT = 1000  # offset of the cluster port from the standalone port


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[int]]:
    """Runs four nodes with three shards of three replicas each, so one node leads no shard."""
    with respkv_cluster(tmp_path_factory.mktemp("cluster"), 4, shards=3, replicas=3) as ports:
        yield ports


@pytest.fixture
def wire(ports: list[int]) -> Iterator[Wire]:
    with Wire(ports[0] + CLUSTER_PORT) as wire:
        yield wire


@pytest.fixture
def client(ports: list[int]) -> Iterator[Any]:
    client = RedisCluster(HOST, ports[3] + CLUSTER_PORT)
    yield client
    client.close()


def error(reply: object) -> str:
    assert isinstance(reply, hiredis.ReplyError), reply
    return str(reply)


def fields(flat: list[Any]) -> dict[bytes, Any]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def slots(wire: Wire) -> list[Any]:
    found = wire("CLUSTER SLOTS")
    assert isinstance(found, list)
    return found


def test_cluster_slots_covers_every_slot_once_and_names_its_leader(ports: list[int], wire: Wire) -> None:
    rows = slots(wire)
    assert [row[0] for row in rows] == [0, *(row[1] + 1 for row in rows[:-1])]
    assert rows[-1][1] == SLOTS - 1
    for _, _, leader, *replicas in rows:
        number = leader[1] - CLUSTER_PORT - ports[0] + 1
        assert leader == [HOST.encode(), leader[1], redis_id("tests", f"n{number}").encode(), []]
        assert all(replica[1] != leader[1] for replica in replicas)


def test_no_node_is_listed_as_both_master_and_replica(ports: list[int], wire: Wire) -> None:
    rows = slots(wire)
    masters = {row[2][1] for row in rows}
    replicas = {replica[1] for row in rows for replica in row[3:]}
    assert len(masters) == 3
    assert masters | replicas == {port + CLUSTER_PORT for port in ports}
    assert not masters & replicas


def test_all_nodes_report_the_same_slot_map_on_both_ports(ports: list[int], wire: Wire) -> None:
    expected = slots(wire)
    for port in ports:
        for listener in (port, port + CLUSTER_PORT):
            with Wire(listener) as other:
                assert slots(other) == expected


def test_cluster_nodes_has_a_line_for_every_node(ports: list[int], wire: Wire) -> None:
    text = bytes(wire("CLUSTER NODES")).decode()  # type: ignore[call-overload]
    lines = [line.split(" ") for line in text.splitlines()]
    assert [line[1] for line in lines] == [f"{HOST}:{port + 1000}@{port + 10_000}" for port in ports]
    assert lines[0][0] == bytes(wire("CLUSTER MYID")).decode()  # type: ignore[call-overload]
    assert [line[2] for line in lines] == ["myself,master", "master", "master", "slave"]
    assert lines[3][3] in [line[0] for line in lines[:3]]
    ranges = [word.partition("-") for line in lines for word in line[8:]]
    assert sum(int(last or first) - int(first) + 1 for first, _, last in ranges) == SLOTS
    assert [line[7] for line in lines] == ["connected"] * 4
    replicas = wire(f"CLUSTER REPLICAS {lines[3][3]}")
    assert replicas == [" ".join(lines[3]).encode()]
    assert error(wire("CLUSTER REPLICAS nonsense")) == "ERR Unknown node nonsense"
    assert error(wire(f"CLUSTER REPLICAS {lines[3][0]}")) == "ERR The specified node is not a master"


def test_cluster_shards_lists_every_shard_with_all_replicas(wire: Wire) -> None:
    shards = wire("CLUSTER SHARDS")
    assert isinstance(shards, list)
    owned = 0
    for shard in map(fields, shards):
        owned += sum(last - first + 1 for first, last in zip(shard[b"slots"][::2], shard[b"slots"][1::2], strict=True))
        nodes = [fields(node) for node in shard[b"nodes"]]
        assert sorted(node[b"role"] for node in nodes) == [b"master", b"replica", b"replica"]
        assert {node[b"health"] for node in nodes} == {b"online"}
        assert {node[b"ip"] for node in nodes} == {node[b"endpoint"] for node in nodes} == {HOST.encode()}
    assert len(shards) == 3
    assert owned == SLOTS


def test_cluster_info_and_links_describe_all_nodes(wire: Wire) -> None:
    info = bytes(wire("CLUSTER INFO")).decode().split("\r\n")  # type: ignore[call-overload]
    assert {"cluster_state:ok", "cluster_slots_ok:16384", "cluster_known_nodes:4", "cluster_size:3"} < set(info)
    links = wire("CLUSTER LINKS")
    assert isinstance(links, list)
    pairs = [(fields(link)[b"node"], fields(link)[b"direction"]) for link in links]
    nodes = [redis_id("tests", f"n{i}").encode() for i in (2, 3, 4)]
    assert pairs == [(node, direction) for node in nodes for direction in (b"to", b"from")]
    assert list(fields(links[0])) == [
        b"direction", b"node", b"create-time", b"events", b"send-buffer-allocated", b"send-buffer-used"
    ]  # fmt: skip


def test_the_key_counts_of_the_masters_add_up_to_the_total(client: Any) -> None:
    client.flushall()
    for number in range(100):
        client.set(f"k{number}", 1)

    reported = [client.info("keyspace", target_nodes=node)["db0"]["keys"] for node in client.get_primaries()]
    assert len(reported) == 3
    assert sum(reported) == 100


def test_scan_returns_a_large_slot_in_parts_through_any_node(ports: list[int], client: Any) -> None:
    keys = [b"{large}:%d" % number for number in range(1200)]
    assert client.mset(dict.fromkeys(keys, b"v"))
    cursor, calls = b"0", list[list[bytes]]()
    while cursor != b"0" or not calls:
        with Wire(ports[len(calls) % len(ports)]) as node:
            cursor, found = node([b"SCAN", cursor, b"MATCH", b"{large}:*", b"COUNT", b"100"])
        calls.append(found)
    assert client.delete(*keys) == len(keys)
    assert sorted(key for found in calls for key in found) == sorted(keys)
    assert max(map(len, calls)) < 600


def test_cluster_commands_count_and_list_the_keys_of_a_slot(client: Any, wire: Wire) -> None:
    client.flushall()
    key = next(f"k{i}" for i in range(1000) if slot_of(f"k{i}".encode()) in range(*slots(wire)[0][:2]))
    slot = slot_of(key.encode())
    tagged = [f"{{{key}}}:{i}" for i in range(3)]
    for name in tagged:
        client.set(name, 1)
    with Wire(slots(wire)[0][2][1]) as leader:
        assert leader(f"CLUSTER KEYSLOT {tagged[0]}") == slot
        assert leader(f"CLUSTER COUNTKEYSINSLOT {slot}") == 3
        assert sorted(leader(f"CLUSTER GETKEYSINSLOT {slot} 10")) == [name.encode() for name in tagged]  # type: ignore[call-overload]
        assert len(leader(f"CLUSTER GETKEYSINSLOT {slot} 2")) == 2  # type: ignore[arg-type]
        assert leader(f"CLUSTER SLOT-STATS SLOTSRANGE {slot} {slot}") == [[slot, [b"key-count", 3]]]
        assert leader("CLUSTER SLOT-STATS ORDERBY KEY-COUNT LIMIT 1") == [[slot, [b"key-count", 3]]]
        assert leader("CLUSTER SLOT-STATS ORDERBY KEY-COUNT LIMIT 1 ASC") != [[slot, [b"key-count", 3]]]
        assert leader("CLUSTER MYSHARDID") == leader("CLUSTER MYID")


def test_waitaof_counts_the_replicas_that_have_synced_every_write(wire: Wire) -> None:
    assert wire("WAITAOF 1 2 10000") == [1, 2]
    assert wire("WAITAOF 0 3 10") == [1, 2]
    assert error(wire("WAITAOF 2 1 0")) == "ERR value is out of range, value must between 0 and 1"
    assert error(wire("WAITAOF 1 -1 0")) == "ERR value is out of range, must be positive"
    assert error(wire("WAITAOF 1 1 -1")) == "ERR timeout is negative"


def test_failover_transfers_leadership_to_the_target(tmp_path: Path) -> None:
    with respkv_cluster(tmp_path, 3, shards=1, replicas=3) as ports, ExitStack() as stack:
        wires = [stack.enter_context(Wire(port)) for port in ports]
        log = tmp_path / f"{ports[2]}.log"  # leadership soon returns to the first node, so polling could miss it
        elections = log.read_text().count("leader_elected")
        assert wires[0]("SET k v") == b"OK"
        assert error(wires[0](f"FAILOVER TO {HOST} 1")) == "ERR FAILOVER target HOST and PORT is not a replica."
        assert wires[0](f"FAILOVER TO {HOST} {ports[2]} TIMEOUT 1000") == b"OK"
        wait_until(lambda: log.read_text().count("leader_elected") > elections)
        assert [wire("GET k") for wire in wires] == [b"v"] * 3


def test_connected_clients_see_all_keys_after_their_master_has_become_a_replica(tmp_path: Path) -> None:
    constants = {"respkv.shard.replica.placement.BACKOFF_S": 1000.0}
    with stable_cluster(tmp_path, shards=1, constants=constants) as cluster:
        former = cluster.leader(0)
        with RedisCluster(HOST, former.cluster_port) as client, Wire(former.cluster_port) as wire:
            client.mset_nonatomic({f"k{number}": 1 for number in range(50)})
            assert wire("SET k0 2") == b"OK"
            former.call("FAILOVER")
            wait_until(lambda: wire("ROLE")[0] == b"slave")
            assert len(set(client.scan_iter())) == len(client.keys()) == client.dbsize() == 50
            assert wire("WAIT 2 0") == 2
            assert error(wire("FLUSHALL")).startswith("READONLY ")
        with Wire(former.cluster_port) as wire:
            assert error(wire("WAIT 2 0")) == "ERR WAIT cannot be used with replica instances."


def test_bumpepoch_and_saveconfig_are_no_ops(wire: Wire) -> None:
    epoch = parse_info(bytes(wire("CLUSTER INFO")).decode())["cluster_current_epoch"]  # type: ignore[call-overload]
    assert wire("CLUSTER BUMPEPOCH") == f"STILL {epoch}".encode()
    assert wire("CLUSTER SAVECONFIG") == b"OK"


def test_manual_topology_commands_are_rejected(wire: Wire) -> None:
    for command in ("ADDSLOTS 1", "MEET 127.0.0.1 1", "SETSLOT 1 STABLE", "FAILOVER", "FORGET x", "REPLICATE x"):
        assert " is not supported: " in error(wire("CLUSTER " + command))
    for command in ("ADDSLOTS 1", "SETSLOT 1 STABLE", "FLUSHSLOTS", "REPLICATE x"):
        assert "`respkv shard " in error(wire("CLUSTER " + command))
    assert error(wire("CLUSTER ADDSLOTS")) == "ERR wrong number of arguments for 'cluster|addslots' command"


def test_redis_py_cluster_client_sees_all_keys_and_nodes(client: Any) -> None:
    client.flushall()
    for i in range(100):
        client.set(f"key:{i}", i)
    assert [client.get(f"key:{i}") for i in range(100)] == [b"%d" % i for i in range(100)]
    assert client.dbsize(target_nodes=RedisCluster.PRIMARIES) == 100
    assert len(set(client.scan_iter(count=100))) == 100
    assert len(client.get_primaries()) == 3
    assert len(client.get_replicas()) == 1


def test_replicas_have_the_same_digest(client: Any, ports: list[int]) -> None:
    client.flushall()
    for i in range(50):
        client.set(f"key:{i}", i, ex=1000)

    def digests(shard: int) -> list[bytes]:
        found = []
        for port in ports:
            with Wire(port) as wire:
                reply = wire(f"DEBUG DIGEST SHARD {shard}")
                found += [reply] if isinstance(reply, bytes) else []
        return found

    for shard in range(3):
        wait_until(lambda shard=shard: len(set(digests(shard))) == 1)  # type: ignore[misc]
        assert len(digests(shard)) == 3
        assert digests(shard)[0] != b"0" * 40


def test_redis_py_connects_with_resp2_and_resp3(ports: list[int]) -> None:
    for protocol in (2, 3):
        with Redis(HOST, ports[1], protocol=protocol, client_name="me", decode_responses=True) as redis:
            assert redis.ping()
            assert redis.client_getname() == "me"
            assert redis.client_info()["lib-name"].startswith("redis-py")
            assert redis.info()["redis_version"] == "7.4.0"
            assert redis.config_get("save") == {"save": ""}
            assert redis.role()[0] == "master"


def test_a_single_node_serves_cluster_clients(tmp_path_factory: pytest.TempPathFactory) -> None:
    with respkv(tmp_path_factory.mktemp("alone"), "--cluster-shards", "8") as port:
        with Wire(port + CLUSTER_PORT) as wire:
            wait_until(lambda: b"cluster_state:ok" in bytes(wire("CLUSTER INFO")))  # type: ignore[call-overload]
            line = bytes(wire("CLUSTER NODES")).decode().split()  # type: ignore[call-overload]
            assert line[2] == "myself,master"
            assert line[8:] == ["0-16383"]
        client: Any = RedisCluster(HOST, port + CLUSTER_PORT)
        assert client.set("a", 1)
        assert client.dbsize() == 1
        client.close()


def test_cluster_info_counts_peer_messages_in_the_redis_format(ports: list[int], wire: Wire) -> None:
    def messages() -> dict[str, int]:
        lines = bytes(wire("CLUSTER INFO")).decode().splitlines()  # type: ignore[call-overload]
        assert lines[-1] == "total_cluster_links_buffer_limit_exceeded:0"
        found = dict(line.removeprefix("cluster_stats_messages_").split(":") for line in lines[9:-1])
        return {name: int(count) for name, count in found.items()}

    wait_until(lambda: list(messages()) == ["ping_sent", "sent", "ping_received", "received"])
    before = messages()
    with Wire(ports[0]) as client:
        for number in range(100):
            client(f"SET key:{number} v")
    after = messages()
    for name in ("sent", "received"):
        assert after[name] > before[name] > before[f"ping_{name}"]


def test_info_counts_replication_bytes_separately_and_in_the_totals(ports: list[int]) -> None:
    def stats() -> dict[str, float]:
        text = bytes(wire("INFO stats")).decode()  # type: ignore[call-overload]
        return {name: float(value) for name, value in parse_info(text).items() if name.endswith(("bytes", "kbps"))}

    with Wire(ports[0]) as wire:
        before = stats()
        wire([b"SET", b"k", b"v" * 300_000])  # replicated to two followers, or received from the leader
        wait_until(lambda: stats()["total_net_repl_input_bytes"] + stats()["total_net_repl_output_bytes"]
                   > sum(before[f"total_net_repl_{way}_bytes"] for way in ("input", "output")) + 300_000)  # fmt: skip
        now = stats()
        for way in ("input", "output"):
            assert now[f"total_net_{way}_bytes"] > now[f"total_net_repl_{way}_bytes"] > 0
        wait_until(lambda: stats()["instantaneous_output_repl_kbps"] > 0)


# --- redirection ---


def leader_of(wire: Wire, key: bytes) -> str:
    """Returns the Redis node id of the leader of the key's shard."""
    return next(str(row[2][2], "ascii") for row in slots(wire) if row[0] <= slot_of(key) <= row[1])


def found_in_slots(wire: Wire, node: str) -> list[Any]:
    return next(entry for row in slots(wire) for entry in row[2:] if entry[2] == node.encode())


def test_readonly_lets_a_follower_serve_reads_from_its_replica(ports: list[int], wire: Wire) -> None:
    ids = {redis_id("tests", f"n{number}"): port for number, port in enumerate(ports, 1)}
    leader, slot = ids[leader_of(wire, b"follow")], slot_of(b"follow")
    moved = f"MOVED {slot} {HOST}:{leader + CLUSTER_PORT}"
    with Wire(leader) as client:
        assert client("SET follow me") == b"OK"
    answered = 0
    for port in ports:
        if port == leader:
            continue
        with Wire(port + CLUSTER_PORT) as follower:
            assert error(follower("GET follow")) == moved
            assert follower("READONLY") == b"OK"
            assert error(follower("SET follow x")) == moved
            if str(follower("GET follow")) == moved:
                continue  # this node has no replica of the shard
            wait_until(lambda follower=follower: follower("GET follow") == b"me")  # type: ignore[misc]
            answered += 1
            assert follower("READWRITE") == b"OK"
            assert error(follower("GET follow")) == moved
    assert answered == 2


def test_followers_serve_hash_reads_while_a_field_expires(ports: list[int], wire: Wire) -> None:
    ids = {redis_id("tests", f"n{number}"): port for number, port in enumerate(ports, 1)}
    leader = ids[leader_of(wire, b"follow")]
    with Wire(leader) as client, ExitStack() as stack:
        followers = [stack.enter_context(Wire(port + CLUSTER_PORT)) for port in ports if port != leader]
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


def test_announced_addresses_propagate_to_other_nodes(ports: list[int], wire: Wire) -> None:
    second = redis_id("tests", "n2")
    key = next(key for key in map(b"%d".__mod__, range(1000)) if leader_of(wire, key) == second)
    moved = f"MOVED {slot_of(key)} "
    with Wire(ports[1]) as announcer, Wire(ports[0]) as asked:
        announcer("CONFIG SET cluster-announce-ip 10.9.8.7 cluster-announce-port 77 cluster-announce-hostname two.test")
        address = b"10.9.8.7:77@%d,two.test " % (ports[1] + 10_000)
        wait_until(lambda: address in bytes(wire("CLUSTER NODES")))  # type: ignore[call-overload]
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
        own = f"{HOST}:{ports[1] + CLUSTER_PORT}@{ports[1] + 10_000} ".encode()
        wait_until(lambda: own in bytes(wire("CLUSTER NODES")))  # type: ignore[call-overload]


def test_failure_reports_are_zero_and_cluster_slaves_is_an_alias(wire: Wire) -> None:
    for name in ("n1", "n2"):
        assert wire(f"CLUSTER COUNT-FAILURE-REPORTS {redis_id('tests', name)}") == 0
    leader = redis_id("tests", "n1")
    assert wire(f"CLUSTER SLAVES {leader}") == wire(f"CLUSTER REPLICAS {leader}")
