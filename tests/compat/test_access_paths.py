"""Access control, backups and the flush log hold on every path: on the leader and through a follower."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from typing import Any

import pytest

from respkv.admin.client import Address
from respkv.admin.transfer.export.exporting import write_export
from tests.support.cluster import NodeProcess, TestCluster, wait_until
from tests.support.running import stable_cluster
from tests.support.wire import Wire

BLOCKING = {
    "BLPOP jobs{a} 0": "RPUSH jobs{a} job",
    "BLMOVE jobs{a} taken{a} LEFT LEFT 0": "RPUSH jobs{a} job",
    "XREADGROUP GROUP g c BLOCK 0 STREAMS events >": "XADD events * f v",
}
"""Blocking commands, and the write that would serve each."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    options = {"LOG_FORMAT": "json", "RENAME_COMMAND": "FLUSHDB WIPE"}
    with stable_cluster(tmp_path_factory.mktemp("guards"), nodes=3, shards=1, **options) as cluster:
        yield cluster


@pytest.fixture
def admin(nodes: TestCluster) -> Iterator[Wire]:
    with Wire(nodes.leader(0).port) as wire:
        wire("DEL jobs{a} taken{a} events")
        assert wire("XGROUP CREATE events g $ MKSTREAM") == b"OK"
        assert wire("ACL SETUSER worker reset on >pw ~* &* +@all") == b"OK"
        yield wire


@pytest.fixture(params=["leader", "follower"])
def node(nodes: TestCluster, request: pytest.FixtureRequest) -> NodeProcess:
    return nodes.leader(0) if request.param == "leader" else nodes.followers(0)[0]


@pytest.fixture
def worker(node: NodeProcess, admin: Wire) -> Iterator[Wire]:
    with Wire(node.port) as wire:
        assert wire("AUTH worker pw") == b"OK"
        yield wire


def block(node: NodeProcess, worker: Wire, command: str) -> None:
    wait_until(lambda: node.info()["blocked_clients"] == "0", "no client is blocked")
    worker.send(command)
    wait_until(lambda: node.info()["blocked_clients"] == "1", "the client is blocked")


def assert_not_served(node: NodeProcess, command: str) -> None:
    """Writes the data that `command` blocks on, and checks that no client consumes it."""
    with Wire(node.port) as wire:
        wire(BLOCKING[command])
        assert wire("LLEN jobs{a}") + wire("XLEN events") == 1  # type: ignore[operator]
        assert wire("XPENDING events g - + 10") == []


@pytest.mark.parametrize("command", BLOCKING)
def test_a_deleted_user_is_disconnected_while_blocked(
    node: NodeProcess, admin: Wire, worker: Wire, command: str
) -> None:
    block(node, worker, command)
    assert admin("ACL DELUSER worker") == 1
    assert_not_served(node, command)
    assert worker.rest() == b""


@pytest.mark.parametrize("command", BLOCKING)
def test_a_killed_client_is_not_served_by_the_next_command_of_the_pipeline(
    node: NodeProcess, worker: Wire, command: str
) -> None:
    block(node, worker, command)
    with Wire(node.port) as wire:
        wire.send("CLIENT KILL USER worker", BLOCKING[command], "EXISTS taken{a}", "XPENDING events g - + 10")
        killed, _, taken, pending = (wire.reply() for _ in range(4))
    assert (killed, taken, pending) == (1, 0, [])


@pytest.mark.parametrize("command", ["WAIT 9 0", "SUBSCRIBE news", "MONITOR", "CLIENT TRACKING ON BCAST"])
def test_a_deleted_user_is_disconnected_while_subscribed(admin: Wire, worker: Wire, command: str) -> None:
    worker.send("HELLO 3", command)
    worker.reply()
    assert admin("ACL DELUSER worker") == 1
    admin.send("PUBLISH news secret", "SET secret 1")
    assert b"secret" not in worker.rest()


@pytest.mark.parametrize("command", BLOCKING)
@pytest.mark.parametrize("rules", ["resetkeys ~other", "-@blocking"])
def test_a_blocked_command_fails_when_its_permissions_are_revoked(
    node: NodeProcess, admin: Wire, worker: Wire, command: str, rules: str
) -> None:
    block(node, worker, command)
    assert admin(f"ACL SETUSER worker {rules}") == b"OK"
    assert_not_served(node, command)
    assert str(worker.reply()).startswith("NOPERM")
    assert worker("PING") == b"PONG"


def test_a_disabled_user_keeps_its_connections_as_in_redis(node: NodeProcess, admin: Wire, worker: Wire) -> None:
    block(node, worker, "BLPOP jobs{a} 0")
    assert admin("ACL SETUSER worker off") == b"OK"
    admin("RPUSH jobs{a} job")
    assert worker.reply() == [b"jobs{a}", b"job"]


# --- BACKUP


@pytest.mark.parametrize(("keys", "allowed"), [("~app:*", False), ("%W~*", False), ("%R~*", True), ("~*", True)])
def test_backup_requires_read_access_to_all_keys(nodes: TestCluster, admin: Wire, keys: str, allowed: bool) -> None:
    with Wire(nodes.leader(0).port) as wire:
        wire("AUTH worker pw")
        assert isinstance(wire("BACKUP BEGIN 0"), list)
        assert admin(f"ACL SETUSER worker resetkeys {keys}") == b"OK"
        for command in ("BACKUP READ 0 0", "BACKUP BEGIN 0", "BACKUP CUT", "BACKUP CLAIM 0 1"):
            assert str(wire(command)).startswith("NOPERM") is not allowed


def test_a_follower_refuses_a_backup(nodes: TestCluster) -> None:
    with Wire(nodes.followers(0)[0].port) as wire:
        assert str(wire("BACKUP BEGIN 0")).startswith("TRYAGAIN this node does not lead shard 0")


def test_a_backup_includes_the_writes_before_it_in_the_pipeline(admin: Wire) -> None:
    admin.send("SET marker pipelined-value", "BACKUP BEGIN 0")
    assert admin.reply() == b"OK"
    files: Any = admin.reply()
    last_bytes = admin(f"BACKUP READ {len(files) - 1} {max(0, files[-1][1] - 4096)}")
    assert isinstance(last_bytes, bytes)
    assert b"pipelined-value" in last_bytes


def test_export_warns_of_a_stream_that_newer_servers_cannot_read(single: NodeProcess) -> None:
    for size in (16377, 16378, 16379):
        single.call("XADD", f"stream{size}", "*", "f", "x" * size)
    warnings: list[str] = []
    assert write_export(Address("127.0.0.1", single.port), io.BytesIO(), lambda *_: None, warnings.append) == 3
    assert ["crash when a client reads stream b'stream16378'" in warning for warning in warnings] == [True]


# --- the flush log


def flushes(nodes: TestCluster) -> list[dict[str, Any]]:
    """The flush events of all nodes, oldest first."""
    events = [json.loads(line) for node in nodes.nodes for line in node.log().splitlines() if '"flush"' in line]
    return sorted(events, key=lambda event: event["timestamp"])


@pytest.mark.parametrize(
    ("pipeline", "logged"),
    [
        ("flushall async; RESET", [("flushall", 0)]),
        ("SELECT 2; WIPE; SELECT 3", [("flushdb", 2)]),
        ("MULTI; SELECT 4; WIPE; FLUSHALL; EXEC", [("flushdb", 4), ("flushall", 4)]),
        ("FLUSHALL nonsense; MULTI; FLUSHALL; DISCARD; WATCH k; SET k 1; MULTI; FLUSHALL; EXEC", []),
    ],
)
def test_a_flush_is_logged_once_with_user_and_address(
    nodes: TestCluster, worker: Wire, pipeline: str, logged: list[tuple[str, int]]
) -> None:
    before, commands = len(flushes(nodes)), pipeline.split(";")
    worker.send(*commands)
    for _ in commands:
        worker.reply()
    events = flushes(nodes)[before:]
    assert [(event["command"], event["database"]) for event in events] == logged
    address = "{}:{}".format(*worker.socket.getsockname())
    assert all((event["user"], event["address"]) == ("worker", address) for event in events)


def test_a_flush_by_a_script_is_logged(nodes: TestCluster, node: NodeProcess, admin: Wire, worker: Wire) -> None:
    assert admin("ACL SETUSER worker -debug") == b"OK"
    before = len(flushes(nodes))
    worker.send("SET k 1", "EVAL redis.call('select',5);redis.call('flushall') 0")
    assert [worker.reply(), worker.reply()] == [b"OK", None]
    (event,) = flushes(nodes)[before:]
    assert (event["command"], event["database"], event["script"], event["user"]) == ("flushall", 5, True, "worker")
    assert event["address"] == "{}:{}".format(*worker.socket.getsockname())


@pytest.mark.parametrize("pipeline", ["{}", "SET a 1; GET a; INCR a; {}; SET b 1", "MULTI; SET a 1; {}; EXEC"])
def test_a_flush_by_a_script_of_an_unrestricted_user_is_logged_by_the_clients_node(
    nodes: TestCluster, node: NodeProcess, pipeline: str
) -> None:
    before, commands = len(flushes(nodes)), pipeline.format("EVAL redis.call('FLUSHALL') 0").split(";")
    logged_here = node.log().count('"flush"')
    with Wire(node.port) as client:
        client.send(*commands)
        for _ in commands:
            client.reply()
        address = "{}:{}".format(*client.socket.getsockname())
    (event,) = flushes(nodes)[before:]
    assert (event["user"], event["address"]) == ("default", address)
    assert node.log().count('"flush"') == logged_here + 1


def test_a_leader_without_a_majority_refuses_a_backup(nodes: TestCluster) -> None:
    leader, followers = nodes.leader(0), nodes.followers(0)
    leader.call("CONFIG", "SET", "cluster-timeout-ms", "2001")  # the least that the election timeout allows
    try:
        for follower in followers:
            follower.freeze()
        with Wire(leader.port) as wire:
            wait_until(lambda: str(wire("GET k")).startswith("CLUSTERDOWN"), "the lease has expired")
            assert str(wire("BACKUP BEGIN 0")).startswith(("CLUSTERDOWN", "TRYAGAIN"))
    finally:
        for follower in followers:
            follower.thaw()
