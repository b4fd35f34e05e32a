"""Tests the cluster view with outdated slot maps, and on replicas, in simulated time.

The nodes `a`, `b` and `c` hold every shard, and initially lead the shards 0, 1 and 2. The hash tags are those of
`tests.sim.slot_moves`: `{a}` is in shard 0, `{g}` and `{s}` in shard 1, and `{two}` in shard 2.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.admin.client import error_code, parse_info
from respkv.constants.tunables import Tunables
from respkv.keyspace.hash_slot import slot_of
from tests.sim.cluster import Sim
from tests.sim.slot_moves import begin_move, finish_move
from tests.sim.sockets import LATENCY_S, SimWire
from tests.support.clock import LONG_S

KEYS = [f"k{number}{{{tag}}}" for tag in ("a", "g", "s", "two") for number in range(5)]
INCREMENT = "return(redis.call('INCR',ARGV[1]))"
LIBRARY = b"#!lua name=library\nredis.register_function('f', function() return 1 end)"
SETTLE_S = 8.0


class Cluster(Sim):
    """A simulated cluster with `KEYS` in it."""

    def __init__(self, nodes: int = 3, replicas: int = 3) -> None:
        tunables = Tunables(placement_tenure_min_s=LONG_S, masters_settle_s=SETTLE_S)
        super().__init__(nodes, 3, replicas, tunables=tunables)

    def wait_ready(self) -> None:
        super().wait_ready()
        self.connect("a").pipeline(*(f"SET {key} 1" for key in KEYS))

    def view(self, name: str, *commands: str) -> SimWire:
        """Connects to the cluster view of a node, and executes `commands`."""
        client = self.connect(name, cluster_view=True)
        self.run(LATENCY_S)  # the node accepts the connection
        for command in commands:
            client(command)
        return client

    def lead(self, name: str, shard: int) -> None:
        self.transfer(shard, name)
        self.run(0.3)  # until all nodes know the leader

    @property
    def keys(self) -> set[bytes]:
        return set(self.call("a", "KEYS *"))


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def scan(client: SimWire, cursor: bytes = b"0") -> list[bytes]:
    found = []
    while True:
        cursor, keys = client(f"SCAN {cursor.decode()} COUNT 2")
        found += keys
        if cursor == b"0":
            return found


def outdated_masters(cluster: Cluster) -> list[SimWire]:
    """Returns connections to `b` and `c`, which were the only masters until `a` got shard 0 back from `b`."""
    cluster.lead("b", 0)
    clients = [cluster.view(name) for name in "bc"]
    cluster.lead("a", 0)
    return clients


# --- a master that has lost one of its shards


@pytest.mark.slow
def test_with_a_current_map_every_key_is_seen_once_and_a_flush_stays_on_its_node(cluster: Cluster) -> None:
    outdated_masters(cluster)
    masters = [cluster.view(name) for name in "abc"]
    assert sorted(key for master in masters for key in scan(master)) == sorted(cluster.keys)
    assert [master("DBSIZE") for master in masters] == [5, 10, 5]
    assert masters[1].pipeline("CLUSTER SLOTS", "FLUSHALL")[-1] == b"OK"
    assert len(cluster.keys) == 10


@pytest.mark.slow
def test_a_flush_stays_on_a_node_that_has_never_led_another_shard(cluster: Cluster) -> None:
    outdated_masters(cluster)
    assert cluster.view("c")("FLUSHALL") == b"OK"
    assert len(cluster.keys) == 15


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("commands", [["FLUSHALL"], ["FLUSHDB"], ["MULTI", "FLUSHALL", "EXEC"]], ids=" ".join)
def test_a_flush_misses_no_shard_on_connections_that_are_newer_than_the_map(
    cluster: Cluster, commands: list[str], restarts: bool
) -> None:
    outdated_masters(cluster)
    if restarts:  # b forgets that it has led shard 0
        cluster.kill("b")
        cluster.rejoin("b")
        cluster.lead("b", 1)
    for name in "bc":
        assert cluster.view(name).pipeline(*commands)[-1] in (b"OK", [b"OK"])
    assert cluster.keys == set()


@pytest.mark.slow
def test_a_flush_covers_slots_that_left_the_node_before_it_restarted(cluster: Cluster) -> None:
    begin_move(cluster, "g", target=2)
    finish_move(cluster)
    cluster.kill("b")
    cluster.rejoin("b")
    cluster.lead("b", 1)
    assert cluster.view("b")("FLUSHALL") == b"OK"
    assert not any(b"{g}" in key for key in cluster.keys)


@pytest.mark.slow
def test_functions_are_replaced_on_all_shards_on_connections_that_are_newer_than_the_map(cluster: Cluster) -> None:
    def library(result: int) -> bytes:
        return b"#!lua name=library\nredis.register_function('f', function() return %d end)" % result

    def send_to_old_masters(*command: bytes) -> list[object]:
        assert not any(isinstance(cluster.view(name)([b"FUNCTION", *command]), Exception) for name in "bc")
        return [cluster.call("a", f"FCALL f 1 k{{{tag}}}") for tag in ("a", "g", "two")]

    cluster.call("a", [b"FUNCTION", b"LOAD", library(1)])
    dump = cluster.call("a", "FUNCTION DUMP")
    outdated_masters(cluster)
    assert send_to_old_masters(b"LOAD", b"REPLACE", library(2)) == [2, 2, 2]
    assert send_to_old_masters(b"RESTORE", dump, b"REPLACE") == [1, 1, 1]
    assert all("Function not found" in str(reply) for reply in send_to_old_masters(b"FLUSH"))


@pytest.mark.slow
@pytest.mark.parametrize("commands", [["FLUSHALL"], ["FLUSHDB"], ["MULTI", "FLUSHALL", "EXEC"]], ids=" ".join)
def test_scan_and_flush_cover_a_shard_that_an_unknown_master_has_taken(cluster: Cluster, commands: list[str]) -> None:
    masters = outdated_masters(cluster)
    assert {key for master in masters for key in scan(master)} == cluster.keys
    for master in masters:
        assert master.pipeline(*commands)[-1] in (b"OK", [b"OK"])
    assert cluster.keys == set()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["DBSIZE", "FUNCTION DELETE library"])
def test_a_command_that_must_not_cover_a_shard_twice_is_refused_once(cluster: Cluster, command: str) -> None:
    lost, unchanged = outdated_masters(cluster)
    assert error_code(lost(command)) == "CLUSTERDOWN"
    assert [lost("DBSIZE"), unchanged("DBSIZE")] == [10, 5]


def test_a_former_master_does_not_count_keys_for_a_client_that_may_take_it_for_a_master(cluster: Cluster) -> None:
    client = cluster.view("a")
    cluster.lead("b", 0)
    assert [error_code(client("DBSIZE")) for _ in range(2)] == ["CLUSTERDOWN"] * 2
    assert client.pipeline("READONLY", "DBSIZE")[-1] == len(KEYS)
    assert error_code(cluster.view("a")("DBSIZE")) == "CLUSTERDOWN"  # a pool opens its connections on first use
    assert cluster.view("a", "CLUSTER NODES")("DBSIZE") == len(KEYS)
    cluster.run(SETTLE_S)
    assert cluster.view("a")("DBSIZE") == len(KEYS)


@pytest.mark.parametrize("command", ["FLUSHALL", [b"FUNCTION", b"LOAD", LIBRARY]], ids=["flush", "load"])
@pytest.mark.parametrize("idle_s", [0, pytest.param(SETTLE_S, marks=pytest.mark.slow)])
def test_a_write_is_refused_on_a_connection_that_was_given_an_outdated_map(
    cluster: Cluster, command: str | list[bytes], idle_s: float
) -> None:
    cluster.lead("b", 0)
    client = cluster.view("c", "CLUSTER SLOTS")
    cluster.lead("a", 0)
    cluster.run(idle_s)
    assert error_code(client(command)) == "CLUSTERDOWN"
    assert len(cluster.keys) == len(KEYS)
    assert client.pipeline("CLUSTER SLOTS", "FLUSHALL")[-1] == b"OK"


def test_a_connection_that_reloads_the_map_forgets_its_former_shards(cluster: Cluster) -> None:
    lost, _ = outdated_masters(cluster)
    assert lost.pipeline("CLUSTER SLOTS", "DBSIZE")[-1] == len(scan(lost)) == len(lost("KEYS *")) == 10


@pytest.mark.slow
def test_a_scan_that_spans_a_leader_move_returns_the_shard_on_any_connection(cluster: Cluster) -> None:
    expected = set(cluster.view("a")("KEYS *") + cluster.view("b")("KEYS *"))
    cluster.lead("b", 0)
    cursor, found = cluster.view("b")("SCAN 0 COUNT 1")
    assert 0 < int(cursor) < 2**53
    cluster.lead("a", 0)
    assert {*found, *scan(cluster.view("b"), cursor)} >= expected


@pytest.mark.slow
def own_epoch(client: SimWire) -> int:
    return int(parse_info(client("CLUSTER INFO").decode())["cluster_my_epoch"])


def test_the_epoch_of_a_node_grows_only_when_its_slots_change(cluster: Cluster) -> None:
    """Valkey GLIDE would otherwise skip the slots that a node has gained since it was scanned."""
    gaining, other = cluster.view("b"), cluster.view("c")
    before, unchanged = own_epoch(gaining), own_epoch(other)
    cluster.lead("b", 0)
    with_shard = own_epoch(gaining)
    cluster.lead("a", 0)
    without_shard = own_epoch(gaining)
    assert before < with_shard < without_shard
    assert own_epoch(other) == unchanged
    cluster.kill("a")
    cluster.run(0.01)
    assert "-" in cluster.leaders  # during the election, both nodes list themselves for shard 0
    assert own_epoch(gaining) > without_shard


def test_slots_that_move_to_another_node_stay_covered(cluster: Cluster) -> None:
    source = cluster.view("b")
    expected = set(source("KEYS *"))
    cursor, found = source("SCAN 0 COUNT 1")
    begin_move(cluster, "g", target=2)
    finish_move(cluster)
    assert {*found, *scan(cluster.view("b"), cursor)} >= expected
    assert set(scan(source)) >= expected
    assert set(source("KEYS *")) >= expected
    assert error_code(source("DBSIZE")) == "CLUSTERDOWN"


def test_no_shard_is_counted_twice_during_an_election(cluster: Cluster) -> None:
    cluster.kill("a")
    routers = [cluster[name].server.router for name in "bc"]
    cluster.run_until(lambda: all(0 in router.listed_shards() for router in routers), "both stand in for the leader")
    masters = [cluster.view(name) for name in "bc"]
    for master in masters:
        master.send("DBSIZE")
    replies = [master.reply() for master in masters]
    assert sum(isinstance(reply, Exception) for reply in replies) == 1


def test_keys_is_complete_during_an_election(cluster: Cluster) -> None:
    cluster.kill("a")
    routers = [cluster[name].server.router for name in "bc"]
    cluster.run_until(lambda: all(0 in router.listed_shards() for router in routers), "both stand in for the leader")
    masters = [cluster.view(name) for name in "bc"]
    for master in masters:
        master.send("KEYS *")
    assert {key.decode() for master in masters for key in master.reply()} == set(KEYS)


@pytest.mark.parametrize("commands", [["KEYS *"], ["MULTI", "KEYS *", "EXEC"]], ids=" ".join)
def test_keys_covers_a_shard_that_an_unknown_master_has_taken(cluster: Cluster, commands: list[str]) -> None:
    replies = [master.pipeline(*commands)[-1] for master in outdated_masters(cluster)]
    found = [key for reply in replies for key in (reply[0] if "EXEC" in commands else reply)]
    assert sorted(found) == sorted(cluster.keys)


def test_reads_cover_a_master_that_is_missing_from_the_map_of_their_connection(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    client = cluster.view("c", "CLUSTER SLOTS")
    cluster.lead("a", 0)
    pooled = cluster.view("b")  # it is newer than the map, so it has no former shards
    assert client("RANDOMKEY") in cluster.keys
    assert sorted(client("KEYS *") + pooled("KEYS *")) == sorted(scan(client) + scan(pooled)) == sorted(cluster.keys)


@pytest.mark.slow
def test_kept_connections_get_exact_replies_when_the_masters_have_settled(cluster: Cluster) -> None:
    """The client reloads its slot map on a separate connection, as Lettuce does."""
    masters = [cluster.view(name) for name in "ab"]
    cluster.kill("c")
    cluster.elect("b", 2)
    cluster.run(0.3)
    cluster.rejoin("c")
    cluster.lead("c", 2)
    masters.append(cluster.view("c"))
    assert {key for master in masters for key in master("KEYS *")} == cluster.keys
    cluster.run(SETTLE_S)
    assert sorted(key for master in masters for key in master("KEYS *")) == sorted(cluster.keys)
    assert [master([b"FUNCTION", b"LOAD", LIBRARY]) for master in masters] == [b"library"] * 3
    assert [master("DBSIZE") for master in masters] == [5, 10, 5]


@pytest.mark.slow
def test_scan_and_flush_still_cover_former_shards_when_the_masters_have_settled(cluster: Cluster) -> None:
    masters = outdated_masters(cluster)
    cluster.run(SETTLE_S)
    assert {key for master in masters for key in scan(master)} == cluster.keys
    assert [master("FLUSHALL") for master in masters] == [b"OK", b"OK"]
    assert cluster.keys == set()


@pytest.mark.slow
def test_a_later_change_does_not_bring_back_a_settled_one(cluster: Cluster) -> None:
    lost, _ = outdated_masters(cluster)
    cluster.run(SETTLE_S)
    cluster.lead("a", 2)
    assert len(lost("KEYS *")) == lost("DBSIZE") == 10


def test_scripts_are_loaded_and_flushed_on_all_shards(cluster: Cluster) -> None:
    sha = cluster.view("b")("SCRIPT LOAD return(1)").decode()
    assert cluster.view("c")(f"EVALSHA {sha} 1 k{{two}}") == 1
    cluster.view("a", "SCRIPT FLUSH")
    assert error_code(cluster.view("c")(f"EVALSHA {sha} 1 k{{two}}")) == "NOSCRIPT"


# --- replicas


@pytest.mark.slow
def test_a_replica_reads_its_shards_and_refuses_to_flush_them(cluster: Cluster) -> None:
    queued = cluster.view("a", "MULTI", "FLUSHALL")
    cluster.lead("b", 0)
    replica = cluster.view("a", "READONLY")
    assert set(scan(replica)) == set(replica("KEYS *")) == cluster.keys
    assert replica("DBSIZE") == len(KEYS)
    assert replica("RANDOMKEY") in cluster.keys
    for command in ("FLUSHALL", "FLUSHDB"):
        assert error_code(replica(command)) == "READONLY"
    assert error_code(replica.pipeline("MULTI", "FLUSHALL")[-1]) == "READONLY"
    assert error_code(replica("EXEC")) == error_code(queued("EXEC")) == "EXECABORT"
    assert len(cluster.keys) == len(KEYS)


def test_a_former_master_answers_keys_for_a_client_that_takes_it_for_a_master(cluster: Cluster) -> None:
    kept = cluster.view("a")
    expected = set(kept("KEYS *"))
    cluster.lead("b", 0)
    assert set(kept("KEYS *")) == set(cluster.view("a")("KEYS *")) >= expected


def test_roles_match_cluster_nodes_in_the_cluster_view_only(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    replica, master, standalone = cluster.view("a"), cluster.view("b"), cluster.connect("a")
    ports = {node.id: node.cluster_port for node in cluster.world.topology.nodes}
    role, _, port, state, _ = replica("ROLE")
    assert (role, port, state) == (b"slave", ports["b"], b"connected")
    role, _, [[_, port, _]] = master("ROLE")
    assert (role, int(port)) == (b"master", ports["a"])
    assert standalone("ROLE")[::2] == [b"master", []]
    assert {b"role:slave", b"master_port:%d" % ports["b"]} < set(replica("INFO replication").split())
    assert {b"role:master", b"connected_slaves:1"} < set(master("INFO replication").split())
    assert {b"role:master", b"connected_slaves:0"} < set(standalone("INFO replication").split())
    hellos = [client("HELLO") for client in (replica, master, standalone)]
    assert [hello[hello.index(b"role") + 1] for hello in hellos] == [b"replica", b"master", b"master"]


def test_a_replica_serves_shard_channels(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    subscriber = cluster.view("a")
    assert subscriber("SSUBSCRIBE news{a}")[0] == b"ssubscribe"
    for name in "ba":
        assert cluster.view(name)(f"SPUBLISH news{{a}} {name}") == 1
        assert subscriber.reply()[2] == name.encode()
    assert error_code(cluster.view("c")("SSUBSCRIBE news{a}")) == "MOVED"


def test_a_former_master_keeps_sending_keyspace_notifications(cluster: Cluster) -> None:
    subscriber = cluster.view("a", "CONFIG SET notify-keyspace-events E$", "SUBSCRIBE __keyevent@0__:set")
    cluster.lead("b", 0)
    cluster.view("b", "SET notified{a} 1")
    assert subscriber.reply()[2].startswith(b"notified")


@pytest.mark.slow
def test_after_readonly_a_replica_serves_blocking_reads_and_transactions(cluster: Cluster) -> None:
    cluster.lead("b", 0)
    assert error_code(cluster.view("a")("XREAD BLOCK 0 STREAMS events{a} $")) == "MOVED"
    replica = cluster.view("a", "READONLY")
    replica.send("XREAD BLOCK 0 STREAMS events{a} $")
    cluster.run(0.2)
    cluster.view("b", "XADD events{a} 1-1 f v")
    assert replica.reply()[0][1] == [[b"1-1", [b"f", b"v"]]]
    assert replica.pipeline("WATCH k0{a}", "MULTI", "GET k0{a}", "EXEC")[-1] == [b"1"]
    assert replica("EVAL_RO return(redis.call('GET',KEYS[1])) 1 k0{a}") == b"1"
    for write in ("BLPOP list{a} 1", "EVAL return(redis.call('DEL',KEYS[1])) 1 k0{a}"):
        assert error_code(replica(write)) == "MOVED"
    assert error_code(replica.pipeline("MULTI", "DEL k0{a}")[-1]) == "MOVED"


def test_a_node_without_replicas_answers_reads_and_refuses_to_flush() -> None:
    """Spring sends KEYS to every master, including those without slots."""
    with Cluster(nodes=4, replicas=1) as cluster:
        client = cluster.view("d")
        assert client.pipeline("KEYS *", "SCAN 0", "RANDOMKEY") == [[], [b"0", []], None]
        assert error_code(client("DBSIZE")) == "CLUSTERDOWN"
        assert cluster.view("d", "CLUSTER NODES")("DBSIZE") == 0  # as `redis-cli --cluster info` asks
        cluster.run(SETTLE_S)
        assert client("DBSIZE") == 0
        assert error_code(client("FLUSHALL")) == "CLUSTERDOWN"


@pytest.mark.slow
def test_a_restarted_node_without_replicas_lists_the_keys_that_it_may_have_had() -> None:
    with Cluster(nodes=4, replicas=1) as cluster:
        begin_move(cluster, "g", target=2)
        finish_move(cluster)
        cluster.kill("d")
        cluster.rejoin("d")
        assert set(cluster.view("d")("KEYS *")) == cluster.keys
        assert cluster.view("d", "CLUSTER SLOTS")("KEYS *") == []
        cluster.run(SETTLE_S)
        assert cluster.view("d")("KEYS *") == []


# --- commands that name a slot


def keys_in_slot(client: SimWire, tag: bytes) -> int:
    slot = slot_of(tag)
    count, keys = client.pipeline(f"CLUSTER COUNTKEYSINSLOT {slot}", f"CLUSTER GETKEYSINSLOT {slot} 9")
    assert count == len(keys)
    return len(keys)


def test_only_the_master_of_a_slot_and_the_listed_replicas_report_its_keys(cluster: Cluster) -> None:
    cluster.run(0.3)  # until the followers have the keys
    masters = [cluster.view(name) for name in "abc"]
    assert [keys_in_slot(each, b"a") for each in masters] == [5, 0, 0]
    for name in "abc":
        cluster.call(name, "CONFIG SET strict-standalone no")
        assert keys_in_slot(cluster.connect(name), b"a") == 5
    cluster.lead("b", 0)  # a becomes a replica
    assert [keys_in_slot(each, b"a") for each in masters] == [5, 5, 0]
    cluster.lead("a", 0)
    assert [keys_in_slot(each, b"a") for each in masters] == [5, 0, 0]


def test_a_master_without_a_replica_of_a_slot_reports_no_keys() -> None:
    with Cluster(nodes=4, replicas=1) as cluster:
        assert [keys_in_slot(cluster.view(name), b"a") for name in "abcd"] == [5, 0, 0, 0]


# --- scripts


def test_a_script_without_declared_keys_uses_the_slots_of_its_node(cluster: Cluster) -> None:
    for name, tag in (("a", "a"), ("b", "g"), ("c", "two")):
        assert cluster.view(name)(f"EVAL {INCREMENT} 0 k0{{{tag}}}") == 2
        assert cluster.view(name).pipeline("MULTI", f"EVAL {INCREMENT} 0 k0{{{tag}}}", "EXEC")[-1] == [3]
    assert "non local key" in str(cluster.view("b")(f"EVAL {INCREMENT} 0 k0{{two}}"))
    assert cluster.view("b")("EVAL return(redis.call('DBSIZE')) 0") == 10


@pytest.mark.slow
def test_a_script_uses_all_shards_of_its_node(cluster: Cluster) -> None:
    cluster.lead("c", 1)
    client = cluster.view("c")
    for tag in ("g", "two"):
        assert client(f"EVAL {INCREMENT} 0 k0{{{tag}}}") == 2
        assert client(f"EVAL {INCREMENT} 1 k0{{s}} k0{{{tag}}}") == 3
        assert client.pipeline("MULTI", f"EVAL {INCREMENT} 0 k0{{{tag}}}", "EXEC")[-1] == [4]
    assert error_code(client(f"EVAL {INCREMENT} 1 k0{{a}} k0{{a}}")) == "MOVED"
    for command, keys in (("FLUSHALL", "0"), ("FLUSHDB", "1 k0{two}")):
        assert "send it directly" in str(client(f"EVAL return(redis.call('{command}')) {keys}"))
    assert len(cluster.keys) == len(KEYS)
    cluster.lead("c", 0)
    assert cluster.view("c")("EVAL return(redis.call('DBSIZE')) 1 k0{two}") == len(KEYS)


@pytest.mark.slow
def test_a_pipelined_script_that_leaves_its_shard_is_rolled_back_and_can_be_retried(cluster: Cluster) -> None:
    cluster.lead("c", 1)
    client, command = cluster.view("c"), f"EVAL redis.call('INCR',KEYS[1]);{INCREMENT} 1 k0{{two}}"
    assert client.pipeline(f"{command} k1{{two}}", f"{command} k1{{two}}", "GET k0{two}")[-1] == b"3"
    assert error_code(client(f"{command} k0{{g}}")) == "TRYAGAIN"
    assert client(f"{command} k0{{g}}") == 2
    assert client("GET k0{two}") == b"4"


@pytest.mark.parametrize("shards", [1, 3])
def test_a_returning_node_has_no_listed_master_if_it_will_take_over_only_some_slots(shards: int) -> None:
    """Redisson would otherwise disable the new master for reads when it removes the former replica."""
    with Sim(3, shards, tunables=Tunables(placement_tenure_min_s=LONG_S)) as sim:
        sim.kill("a")
        sim.elect("b")
        sim.rejoin("a")
        for name in "abc":
            a, b, _ = map(bytes.split, sim.connect(name, cluster_view=True)("CLUSTER NODES").splitlines())
            assert a[2].endswith(b"slave")
            assert a[3] == (b[0] if shards == 1 else b"-")
