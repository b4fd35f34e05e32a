"""Tests the cluster view with outdated slot maps, and on replicas, in simulated time.

The nodes `a`, `b` and `c` hold every shard, and initially lead the shards 0, 1 and 2. The hash tags in commands are
those of `tests.sim.migration_controls`: `{z}` is in shard 0, `{m}` and `{s}` in shard 1, and `{t}` in shard 2.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from respkv.tunables import Tunables
from tests.sim.cluster import Sim
from tests.sim.migration_controls import Migrations, RawClient
from tests.support.clock import LONG_S

KEYS = [f"k{number}{{{tag}}}" for tag in "zmst" for number in range(5)]
INCREMENT = "return(redis.call('INCR',ARGV[1]))"


class Cluster(Migrations):
    """A simulated cluster with `KEYS` in it."""

    def view(self, name: str, *commands: str) -> RawClient:
        """Connects to the cluster view of a node, and sends `commands`."""
        client = self.connect(name, cluster_view=True)
        for command in commands:
            client.execute(command)
        return client

    def lead(self, name: str, *shards: int) -> None:
        for shard in shards:
            self.transfer_leadership(shard, name)
        self.world.run(0.3)  # until all nodes know the leader

    @property
    def keys(self) -> set[bytes]:
        return set(self.connect("a").execute("KEYS *"))


@contextmanager
def simulated(nodes: int = 3, replicas: int = 3) -> Iterator[Cluster]:
    with Sim(nodes, 3, replicas, tunables=Tunables(placement_tenure_min_s=LONG_S)) as sim:
        cluster = Cluster(sim.world)
        cluster.connect("a").execute(*(f"SET {key} 1" for key in KEYS))
        yield cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with simulated() as cluster:
        yield cluster


def code(reply: object) -> str:
    assert isinstance(reply, Exception), reply
    return str(reply).split()[0]


def scan(client: RawClient, cursor: bytes = b"0") -> list[bytes]:
    found = []
    while True:
        cursor, keys = client.execute(f"SCAN {cursor.decode()} COUNT 2")
        found += keys
        if cursor == b"0":
            return found


def outdated_masters(cluster: Cluster) -> list[RawClient]:
    """Returns connections to `b` and `c`, which were the only masters until `a` got shard 0 back from `b`."""
    cluster.lead("b", 0)
    clients = [cluster.view(name) for name in "bc"]
    cluster.lead("a", 0)
    return clients


# --- a master that has lost one of its shards


def test_with_a_current_map_every_key_is_seen_once_and_a_flush_stays_on_its_node(cluster: Cluster) -> None:
    outdated_masters(cluster)
    masters = [cluster.view(name) for name in "abc"]
    assert sorted(key for master in masters for key in scan(master)) == sorted(cluster.keys)
    assert [master.execute("DBSIZE") for master in masters] == [5, 10, 5]
    assert masters[1].execute("FLUSHALL") == b"OK"
    assert len(cluster.keys) == 10


@pytest.mark.parametrize("commands", [["FLUSHALL"], ["FLUSHDB"], ["MULTI", "FLUSHALL", "EXEC"]], ids=" ".join)
def test_scan_and_flush_cover_a_shard_that_an_unknown_master_has_taken(cluster: Cluster, commands: list[str]) -> None:
    masters = outdated_masters(cluster)
    assert {key for master in masters for key in scan(master)} == cluster.keys
    for master in masters:
        assert master.execute(*commands) in (b"OK", [b"OK"])
    assert cluster.keys == set()


@pytest.mark.parametrize("command", ["DBSIZE", "KEYS *", "FUNCTION DELETE library"])
def test_a_command_that_must_not_cover_a_shard_twice_is_refused_once(cluster: Cluster, command: str) -> None:
    lost, unchanged = outdated_masters(cluster)
    assert code(lost.execute(command)) == "CLUSTERDOWN"
    assert [lost.execute("DBSIZE"), unchanged.execute("DBSIZE")] == [10, 5]


def test_a_former_master_does_not_count_keys_for_a_client_that_may_take_it_for_a_master(cluster: Cluster) -> None:
    client = cluster.view("a")
    cluster.lead("b", 0)
    assert [code(client.execute("DBSIZE")) for _ in range(2)] == ["CLUSTERDOWN"] * 2
    assert client.execute("READONLY", "DBSIZE") == len(KEYS)
    assert code(cluster.view("a").execute("KEYS *")) == "CLUSTERDOWN"  # a pool opens its connections on first use
    assert cluster.view("a", "CLUSTER NODES").execute("DBSIZE") == len(KEYS)


def test_a_connection_that_was_given_an_outdated_map_is_refused_until_it_reloads(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    client = cluster.view("c", "CLUSTER SLOTS")
    cluster.lead("a", 0)
    assert code(client.execute("FLUSHALL")) == "CLUSTERDOWN"
    assert len(cluster.keys) == len(KEYS)
    assert client.execute("CLUSTER SLOTS", "FLUSHALL") == b"OK"


def test_a_connection_that_reloads_the_map_forgets_its_former_shards(cluster: Cluster) -> None:
    lost, _ = outdated_masters(cluster)
    assert lost.execute("CLUSTER SLOTS", "DBSIZE") == len(scan(lost)) == 10


def test_a_scan_that_spans_a_leader_move_returns_the_shard_on_any_connection(cluster: Cluster) -> None:
    expected = set(cluster.view("a").execute("KEYS *") + cluster.view("b").execute("KEYS *"))
    cluster.lead("b", 0)
    cursor, found = cluster.view("b").execute("SCAN 0 COUNT 1")
    assert 0 < int(cursor) < 2**53
    cluster.lead("a", 0)
    assert {*found, *scan(cluster.view("b"), cursor)} >= expected


def test_slots_that_move_to_another_node_stay_covered(cluster: Cluster) -> None:
    source = cluster.view("b")
    expected = set(source.execute("KEYS *"))
    cursor, found = source.execute("SCAN 0 COUNT 1")
    cluster.move("m", target=2)
    assert {*found, *scan(cluster.view("b"), cursor)} >= expected
    assert set(scan(source)) >= expected
    assert code(source.execute("DBSIZE")) == "CLUSTERDOWN"


def test_no_shard_is_counted_twice_during_an_election(cluster: Cluster) -> None:
    cluster.world.nodes["a"].kill()
    routers = [cluster.world.nodes[name].server.router for name in "bc"]
    cluster.wait(lambda: all(0 in router.listed_shards() for router in routers), "both stand in for the leader")
    masters = [cluster.view(name) for name in "bc"]
    for master in masters:
        master.send("DBSIZE")
    replies = [master.reply() for master in masters]
    assert sum(isinstance(reply, Exception) for reply in replies) == 1


def test_scripts_are_loaded_and_flushed_on_all_shards(cluster: Cluster) -> None:
    sha = cluster.view("b").execute("SCRIPT LOAD return(1)").decode()
    assert cluster.view("c").execute(f"EVALSHA {sha} 1 k{{t}}") == 1
    cluster.view("a", "SCRIPT FLUSH")
    assert code(cluster.view("c").execute(f"EVALSHA {sha} 1 k{{t}}")) == "NOSCRIPT"


# --- replicas


def test_a_replica_reads_its_shards_and_refuses_to_flush_them(cluster: Cluster) -> None:
    queued = cluster.view("a", "MULTI", "FLUSHALL")
    cluster.lead("b", 0)
    replica = cluster.view("a", "READONLY")
    assert set(scan(replica)) == set(replica.execute("KEYS *")) == cluster.keys
    assert replica.execute("DBSIZE") == len(KEYS)
    assert replica.execute("RANDOMKEY") in cluster.keys
    for command in ("FLUSHALL", "FLUSHDB"):
        assert code(replica.execute(command)) == "READONLY"
    assert code(replica.execute("MULTI", "FLUSHALL")) == "READONLY"
    assert code(replica.execute("EXEC")) == code(queued.execute("EXEC")) == "EXECABORT"
    assert len(cluster.keys) == len(KEYS)


def test_roles_match_cluster_nodes_in_the_cluster_view_only(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    replica, master, standalone = cluster.view("a"), cluster.view("b"), cluster.connect("a")
    ports = {node.id: node.cluster_port for node in cluster.world.topology.nodes}
    role, _, port, state, _ = replica.execute("ROLE")
    assert (role, port, state) == (b"slave", ports["b"], b"connected")
    role, _, [[_, port, _]] = master.execute("ROLE")
    assert (role, int(port)) == (b"master", ports["a"])
    assert standalone.execute("ROLE")[::2] == [b"master", []]
    assert {b"role:slave", b"master_port:%d" % ports["b"]} < set(replica.execute("INFO replication").split())
    assert {b"role:master", b"connected_slaves:1"} < set(master.execute("INFO replication").split())
    assert {b"role:master", b"connected_slaves:0"} < set(standalone.execute("INFO replication").split())
    hellos = [client.execute("HELLO") for client in (replica, master, standalone)]
    assert [hello[hello.index(b"role") + 1] for hello in hellos] == [b"replica", b"master", b"master"]


def test_a_replica_serves_shard_channels(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    subscriber = cluster.view("a")
    assert subscriber.execute("SSUBSCRIBE news{z}")[0] == b"ssubscribe"
    for name in "ba":
        assert cluster.view(name).execute(f"SPUBLISH news{{z}} {name}") == 1
        assert subscriber.reply()[2] == name.encode()
    assert code(cluster.view("c").execute("SSUBSCRIBE news{z}")) == "MOVED"


def test_a_former_master_keeps_sending_keyspace_notifications(cluster: Cluster) -> None:
    subscriber = cluster.view("a", "CONFIG SET notify-keyspace-events E$", "SUBSCRIBE __keyevent@0__:set")
    cluster.lead("b", 0)
    cluster.view("b", "SET notified{z} 1")
    assert subscriber.reply()[2].startswith(b"notified")


def test_after_readonly_a_replica_serves_blocking_reads_and_transactions(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    assert code(cluster.view("a").execute("XREAD BLOCK 0 STREAMS events{z} $")) == "MOVED"
    replica = cluster.view("a", "READONLY")
    replica.send("XREAD BLOCK 0 STREAMS events{z} $")
    cluster.world.run(0.2)
    cluster.view("b", "XADD events{z} 1-1 f v")
    assert replica.reply()[0][1] == [[b"1-1", [b"f", b"v"]]]
    assert replica.execute("WATCH k0{z}", "MULTI", "GET k0{z}", "EXEC") == [b"1"]
    assert replica.execute("EVAL_RO return(redis.call('GET',KEYS[1])) 1 k0{z}") == b"1"
    for write in ("BLPOP list{z} 1", "EVAL return(redis.call('DEL',KEYS[1])) 1 k0{z}"):
        assert code(replica.execute(write)) == "MOVED"
    assert code(replica.execute("MULTI", "DEL k0{z}")) == "MOVED"


def test_a_node_without_replicas_refuses_a_client_that_takes_it_for_a_master() -> None:
    with simulated(nodes=4, replicas=1) as cluster:
        client = cluster.view("d")
        for command in ("FLUSHALL", "DBSIZE", "SCAN 0", "KEYS *", "RANDOMKEY"):
            assert code(client.execute(command)) == "CLUSTERDOWN"
        assert code(client.execute("CLUSTER COUNTKEYSINSLOT 0")) == "MOVED"
        assert client.execute("CLUSTER NODES", "DBSIZE") == 0  # as `redis-cli --cluster info` asks


# --- scripts


def test_a_script_without_declared_keys_uses_the_slots_of_its_node(cluster: Cluster) -> None:
    for name, tag in ("az", "bm", "ct"):
        assert cluster.view(name).execute(f"EVAL {INCREMENT} 0 k0{{{tag}}}") == 2
        assert cluster.view(name).execute("MULTI", f"EVAL {INCREMENT} 0 k0{{{tag}}}", "EXEC") == [3]
    assert "non local key" in str(cluster.view("b").execute(f"EVAL {INCREMENT} 0 k0{{t}}"))
    assert cluster.view("b").execute("EVAL return(redis.call('DBSIZE')) 0") == 10


def test_a_script_uses_all_shards_of_its_node(cluster: Cluster) -> None:
    cluster.lead("c", 1)
    client = cluster.view("c")
    for tag in "mt":
        assert client.execute(f"EVAL {INCREMENT} 0 k0{{{tag}}}") == 2
        assert client.execute(f"EVAL {INCREMENT} 1 k0{{s}} k0{{{tag}}}") == 3
        assert client.execute("MULTI", f"EVAL {INCREMENT} 0 k0{{{tag}}}", "EXEC") == [4]
    assert code(client.execute(f"EVAL {INCREMENT} 1 k0{{z}} k0{{z}}")) == "MOVED"
    for command, keys in (("FLUSHALL", "0"), ("FLUSHDB", "1 k0{t}")):
        assert "send it directly" in str(client.execute(f"EVAL return(redis.call('{command}')) {keys}"))
    assert len(cluster.keys) == len(KEYS)
    cluster.lead("c", 0)
    assert cluster.view("c").execute("EVAL return(redis.call('DBSIZE')) 1 k0{t}") == len(KEYS)


def test_a_pipelined_script_that_leaves_its_shard_is_rolled_back_and_can_be_retried(cluster: Cluster) -> None:
    cluster.lead("c", 1)
    client, command = cluster.view("c"), f"EVAL redis.call('INCR',KEYS[1]);{INCREMENT} 1 k0{{t}}"
    assert client.execute(f"{command} k1{{t}}", f"{command} k1{{t}}", "GET k0{t}") == b"3"
    assert code(client.execute(f"{command} k0{{m}}")) == "TRYAGAIN"
    assert client.execute(f"{command} k0{{m}}") == 2
    assert client.execute("GET k0{t}") == b"4"
