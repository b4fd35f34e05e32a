"""Replays the handshakes of StackExchange.Redis 3.1, which no test runs, and checks the replies that it reads.

The client starts from the last node, which leads nothing if there is one shard, and then uses only the addresses in the
replies. The last tests keep in CI what the clients of `tests.libraries.clients` depend on.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest
from hiredis import ReplyError

from respkv.keyspace.hash_slot import SLOTS, slot_of
from tests.sim.cluster import Sim
from tests.support.runbooks import sections
from tests.support.wire import Wire

SENTINEL_PORT = 26379
KEYS = ("a", "b", "c", "d")
MASTER_ADDRESS = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster"
NODE_LINE = re.compile(r"([0-9a-f]{40}) (\S+):(\d+)@\d+ (\S+) (?:-|[0-9a-f]{40}) \d+ \d+ \d+ (?:dis)?connected(.*)")

Address = tuple[str, int]
SlotMap = dict[range, Address]


class ListedNode(NamedTuple):
    """A line of CLUSTER NODES."""

    id: str
    address: Address
    flags: list[str]
    slots: list[range]


def succeed(wire: Wire, *commands: str) -> list[Any]:
    """Sends a pipeline, checks that no command fails, and returns the replies."""
    replies = wire.pipeline(*commands)
    assert not any(isinstance(reply, ReplyError) for reply in replies), (commands, replies)
    return replies


def info_fields(text: bytes) -> dict[str, str]:
    return dict(re.findall(r"^(\w+):(.*)\r$", text.decode(), re.M))


def address(host: bytes, port: bytes | int) -> Address:
    return host.decode(), int(port)


def live_instances(wire: Wire, kind: str) -> dict[Address, dict[bytes, bytes]]:
    """Returns the records of `SENTINEL kind` that are not flagged as down."""
    [rows] = succeed(wire, f"SENTINEL {kind} mymaster")
    records = [row if isinstance(row, dict) else dict(zip(row[::2], row[1::2], strict=True)) for row in rows]
    assert len(records) == 2
    return {address(each[b"ip"], each[b"port"]): each for each in records if b"s_down" not in each[b"flags"]}


def live_nodes(wire: Wire) -> list[ListedNode]:
    """Returns the nodes of CLUSTER NODES that are not flagged as failed."""
    nodes = []
    for line in succeed(wire, "CLUSTER NODES")[0].decode().splitlines():
        match = NODE_LINE.fullmatch(line)
        assert match, line
        node_id, host, port, flags, ranges = match.groups()
        bounds = [text.split("-") for text in ranges.split()]
        slots = [range(int(each[0]), int(each[-1]) + 1) for each in bounds]
        nodes.append(ListedNode(node_id, (host, int(port)), flags.split(","), slots))
    return [node for node in nodes if "fail" not in node.flags]


def slot_map_of(nodes: list[ListedNode]) -> SlotMap:
    return {slots: node.address for node in nodes if "master" in node.flags for slots in node.slots}


def port_of(node: Any, mode: str) -> int:
    return {"standalone": node.port, "cluster": node.cluster_port, "sentinel": SENTINEL_PORT}[mode]


class Client(ExitStack):
    """Connects as StackExchange.Redis does. It closes its connections on exit."""

    def __init__(self, sim: Sim, *, logs_in: bool) -> None:
        super().__init__()
        self.sim = sim
        self.logs_in = logs_in
        self.seed = sim.world.cluster_map.topology.node("c")

    def open(self, to: Address, mode: str) -> Wire:
        """Opens a connection, and checks that `to` is a running node's port for `mode`."""
        [node] = [node for node in self.sim.world.cluster_map.topology.nodes if node.host == to[0]]
        assert node.id in self.sim.running
        assert to[1] == port_of(node, mode)
        wire = self.sim.connect(node.id, cluster_view=mode == "cluster", sentinel=mode == "sentinel")
        return self.enter_context(wire)

    def connect(self, to: Address, mode: str) -> Wire:
        wire = self.open(to, mode)
        login = "AUTH default sentinel-secret" if mode == "sentinel" else "AUTH app secret"
        self.handshake(wire, mode, [login] if self.logs_in else [])
        return wire

    def handshake(self, wire: Wire, mode: str, login: list[str]) -> None:
        """Probes for all three modes. A probe that succeeds overrides the mode in HELLO."""
        hello = succeed(wire, *login, "HELLO 3")[-1]
        masters, replication, server = wire.pipeline("SENTINEL MASTERS", "INFO replication", "INFO server")
        assert hello[b"mode"].decode() == info_fields(server)["redis_mode"] == mode
        assert isinstance(masters, list if mode == "sentinel" else ReplyError)
        if mode == "sentinel":
            assert wire("PING") == b"PONG"
            return
        succeed(wire, "CLIENT SETNAME host(SE.Redis-v3.1.31)", "CLIENT SETINFO lib-name SE.Redis", "CLIENT ID")
        for name in ("replica-read-only", "databases"):
            [reply] = wire.pipeline(f"CONFIG GET {name}")
            assert str(reply).startswith("NOPERM") if self.logs_in else name.encode() in reply
        role = info_fields(replication)["role"]
        assert (hello[b"role"] == b"master") == (role == "master")
        if mode == "cluster":
            assert any({"myself", role} <= set(node.flags) for node in live_nodes(wire))
        else:
            assert role == "master"
            assert isinstance(wire("CLUSTER NODES"), ReplyError)
        token = bytes(range(240, 256))
        assert wire.pipeline("GET __Booksleeve_TieBreak", [b"ECHO", token])[1] == token

    def connect_master(self, sentinel: Wire) -> Wire:
        succeed(sentinel, "SUBSCRIBE +switch-master", "SUBSCRIBE +sentinel")
        for kind, mode in (("REPLICAS", "standalone"), ("SENTINELS", "sentinel")):
            for other in live_instances(sentinel, kind):
                self.connect(other, mode)
        wire = self.connect(address(*succeed(sentinel, MASTER_ADDRESS)[0]), "standalone")
        assert succeed(wire, "ROLE")[0][0] == b"master"
        return wire

    def connect_seed(self, mode: str) -> Wire:
        return self.connect((self.seed.host, port_of(self.seed, mode)), mode)


class Deployment(NamedTuple):
    shards: int
    appendfsync: str
    logs_in: bool = False
    dead: str = ""


DEPLOYMENTS = {
    "default user": Deployment(1, "everysec"),
    "tutorial's user": Deployment(3, "always", logs_in=True),
    "default user after a failover": Deployment(3, "everysec", dead="a"),
    "tutorial's user after a failover": Deployment(1, "always", logs_in=True, dead="a"),
}


@pytest.fixture(scope="module", params=DEPLOYMENTS)
def deployment(request: pytest.FixtureRequest) -> Deployment:
    return DEPLOYMENTS[request.param]


@pytest.fixture(scope="module")
def sim(deployment: Deployment) -> Iterator[Sim]:
    options = {"appendfsync": deployment.appendfsync, "sentinel_port": SENTINEL_PORT}
    if deployment.logs_in:
        [rules] = re.findall(r'"app on >\S+ (.*)"', sections("tutorial.md")["4. Configure the nodes"][0])
        options |= {"user": ("default off", f"app on >secret {rules}"), "sentinel_password": "sentinel-secret"}
    with Sim(nodes=3, shards=deployment.shards, **options) as sim:
        sim.run(2)  # until the nodes have named a Sentinel master
        if deployment.dead:
            sim.kill(deployment.dead)
            sim.run(8)  # until they have replaced the node and flagged it as failed
        yield sim


@pytest.fixture
def client(sim: Sim, deployment: Deployment) -> Iterator[Client]:
    with Client(sim, logs_in=deployment.logs_in) as client:
        yield client


def check_keys(wire: Wire, *keys: str) -> None:
    for key in keys:
        assert wire.pipeline(f"SET {key} 1", f"GET {key}") == [b"OK", b"1"]
    assert wire(" ".join(["DEL", *keys])) == len(keys)


def master_of(key: str, nodes: list[ListedNode]) -> Address:
    [master] = [master for slots, master in slot_map_of(nodes).items() if slot_of(key.encode()) in slots]
    return master


def test_standalone_mode(client: Client) -> None:
    check_keys(client.connect_seed("standalone"), *KEYS)


def test_sentinel_mode(client: Client) -> None:
    check_keys(client.connect_master(client.connect_seed("sentinel")), *KEYS)


def test_cluster_mode(client: Client) -> None:
    nodes = live_nodes(client.connect_seed("cluster"))
    assert sorted(slot for slots in slot_map_of(nodes) for slot in slots) == list(range(SLOTS))
    for key in KEYS:
        check_keys(client.connect(master_of(key, nodes), "cluster"), key)


def test_all_nodes_report_the_same_slot_map(client: Client) -> None:
    """Lettuce asks every node, and may adopt the map of any of them."""
    nodes = live_nodes(client.connect_seed("cluster"))
    for node in nodes:
        wire = client.connect(node.address, "cluster")
        info, own_id = succeed(wire, "INFO", "CLUSTER MYID")
        assert all(info_fields(info)[name].isdigit() for name in ("connected_clients", "master_repl_offset"))
        listed = live_nodes(wire)
        assert [each.id for each in listed if "myself" in each.flags] == [own_id.decode()] == [node.id]
        assert slot_map_of(listed) == slot_map_of(nodes)


def test_the_replicas_that_info_counts_acknowledge_a_write(client: Client) -> None:
    """Redisson's locks fail otherwise."""
    master = master_of("a", live_nodes(client.connect_seed("cluster")))
    for wire in (client.connect_seed("standalone"), client.connect(master, "cluster")):
        info = info_fields(succeed(wire, "WAIT 0 0", "WAITAOF 0 0 0", "INFO ALL")[-1])
        assert info["aof_enabled"] == "1"
        replicas = int(info["connected_slaves"])
        _, (_, synced) = succeed(wire, "EVAL redis.call('set',KEYS[1],1) 1 a", f"WAITAOF 1 {replicas} 1000")
        assert synced >= replicas


def test_a_sentinel_lists_live_peers_and_replicas_of_its_master(client: Client) -> None:
    """Redisson ignores other replicas, and refuses to start with fewer than two sentinels."""
    sentinel = client.connect_seed("sentinel")
    assert live_instances(sentinel, "SENTINELS")
    for record in live_instances(sentinel, "SLAVES").values():
        assert [record[b"master-host"], record[b"master-port"]] == sentinel(MASTER_ADDRESS)
        assert record[b"master-link-status"] == b"ok"


def test_a_sentinel_with_a_password_refuses_an_anonymous_ping(client: Client) -> None:
    """Redisson sends the password only after this error."""
    reply = client.open((client.seed.host, SENTINEL_PORT), "sentinel")("PING")
    assert str(reply).startswith("NOAUTH") == client.logs_in
