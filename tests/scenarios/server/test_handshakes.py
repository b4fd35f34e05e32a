"""Sends the handshakes of the Java, .NET and Go clients, and checks the parts of the replies that each client reads.

The commands are those of Jedis 5.2, Lettuce 6.5, Redisson 3.52, StackExchange.Redis 3.1 and rueidis 1.0. A client
starts from the last node, which leads nothing if there is one shard, and then uses only the addresses in the replies.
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
NODE_LINE = re.compile(r"([0-9a-f]{40}) (\S+):(\d+)@\d+ (\S+) (-|[0-9a-f]{40}) \d+ \d+ \d+ (?:dis)?connected(.*)")

Address = tuple[str, int]
SlotMap = dict[range, Address]


class ListedNode(NamedTuple):
    """A line of CLUSTER NODES."""

    id: str
    address: Address
    flags: list[str]
    master_id: str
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
        node_id, host, port, flags, master_id, ranges = match.groups()
        bounds = [text.split("-") for text in ranges.split()]
        slots = [range(int(each[0]), int(each[-1]) + 1) for each in bounds]
        nodes.append(ListedNode(node_id, (host, int(port)), flags.split(","), master_id, slots))
    return [node for node in nodes if "fail" not in node.flags]


def slot_map_of(nodes: list[ListedNode]) -> SlotMap:
    return {slots: node.address for node in nodes if "master" in node.flags for slots in node.slots}


class Client(ExitStack):
    """The steps that the libraries have in common. It closes its connections on exit."""

    def __init__(self, sim: Sim, *, logs_in: bool) -> None:
        super().__init__()
        self.sim = sim
        self.logs_in = logs_in
        self.seed = sim.world.cluster_map.topology.node("c")

    def open(self, to: Address, mode: str) -> Wire:
        """Opens a connection, and checks that `to` is a running node's port for `mode`."""
        [node] = [node for node in self.sim.world.cluster_map.topology.nodes if node.host == to[0]]
        assert node.id in self.sim.running
        assert to[1] == {"standalone": node.port, "cluster": node.cluster_port, "sentinel": SENTINEL_PORT}[mode]
        wire = self.sim.connect(node.id, cluster_view=mode == "cluster", sentinel=mode == "sentinel")
        return self.enter_context(wire)

    def connect(self, to: Address, mode: str) -> Wire:
        wire = self.open(to, mode)
        login = "AUTH default sentinel-secret" if mode == "sentinel" else "AUTH app secret"
        self.handshake(wire, mode, [login] if self.logs_in else [])
        return wire

    def handshake(self, wire: Wire, mode: str, login: list[str]) -> None:
        """Sends the commands with which every connection begins. `login` holds the AUTH command, if any."""
        raise NotImplementedError

    def connect_standalone(self) -> Wire:
        return self.connect((self.seed.host, self.seed.port), "standalone")

    def connect_master(self, sentinel: Wire) -> Wire:
        return self.connect(address(*succeed(sentinel, MASTER_ADDRESS)[0]), "standalone")

    def load_slot_map(self, wire: Wire) -> SlotMap:
        [rows] = succeed(wire, "CLUSTER SLOTS")
        return {range(first, last + 1): address(*master[:2]) for first, last, master, *_ in rows}

    def use(self, wire: Wire, key: str) -> None:
        """Sends the library's typical first commands."""
        assert wire.pipeline(f"SET {key} 1", f"GET {key}") == [b"OK", b"1"]


class Jedis(Client):
    def handshake(self, wire: Wire, mode: str, login: list[str]) -> None:
        login = [command.replace(" default", "") for command in login]
        succeed(wire, *login, "CLIENT SETINFO LIB-NAME jedis", "CLIENT SETINFO LIB-VER 5.2.0")

    def connect_master(self, sentinel: Wire) -> Wire:
        wire = super().connect_master(sentinel)
        assert sentinel("SUBSCRIBE +switch-master") == [b"subscribe", b"+switch-master", 1]
        return wire


class Lettuce(Client):
    def handshake(self, wire: Wire, mode: str, login: list[str]) -> None:
        [hello] = succeed(wire, " ".join(["HELLO 3", *login]))
        assert isinstance(hello[b"id"], int)
        assert hello[b"mode"] == mode.encode()
        assert re.fullmatch(rb"\d+\.\d+\.\d+", hello[b"version"])
        succeed(wire, "CLIENT SETINFO lib-name Lettuce", "CLIENT SETINFO lib-ver 6.5.5.RELEASE")

    def load_slot_map(self, wire: Wire) -> SlotMap:
        """Asks every node, because Lettuce may adopt the map of any of them."""
        nodes = live_nodes(wire)
        for node in nodes:
            other = self.connect(node.address, "cluster")
            _, info, own_id = succeed(other, "CLIENT SETNAME lettuce#ClusterTopologyRefresh", "INFO", "CLUSTER MYID")
            assert all(info_fields(info)[name].isdigit() for name in ("connected_clients", "master_repl_offset"))
            listed = live_nodes(other)
            assert [each.id for each in listed if "myself" in each.flags] == [own_id.decode()] == [node.id]
            assert slot_map_of(listed) == slot_map_of(nodes)
        return slot_map_of(nodes)


class Redisson(Client):
    def handshake(self, wire: Wire, mode: str, login: list[str]) -> None:
        assert succeed(wire, *login, "PING")[-1] == b"PONG"

    def connect_master(self, sentinel: Wire) -> Wire:
        # It sends the password only if an anonymous PING fails with this code.
        probe = self.open((self.seed.host, SENTINEL_PORT), "sentinel")("PING")
        assert str(probe).startswith("NOAUTH") == self.logs_in
        master = address(*succeed(sentinel, MASTER_ADDRESS)[0])
        for replica, record in live_instances(sentinel, "SLAVES").items():
            assert address(record[b"master-host"], record[b"master-port"]) == master
            assert record[b"master-link-status"] == b"ok"
            succeed(self.connect(replica, "standalone"), "GET a")
        others = live_instances(sentinel, "SENTINELS")
        assert others, "Redisson refuses to start with fewer than two sentinels"
        for other in others:
            self.connect(other, "sentinel")
        return self.connect(master, "standalone")

    def load_slot_map(self, wire: Wire) -> SlotMap:
        """Also reads from every replica, as Redisson does by default."""
        assert wire.pipeline("PUBSUB SHARDNUMSUB 0", "PUBSUB NUMPAT") == [[b"0", 0], 0]
        nodes = live_nodes(wire)
        for replica in (node for node in nodes if node.master_id != "-"):
            [master] = [node for node in nodes if node.id == replica.master_id]
            reads = [f"GET {key}" for key in KEYS if any(slot_of(key.encode()) in each for each in master.slots)]
            succeed(self.connect(replica.address, "cluster"), "READONLY", *reads)
        return slot_map_of(nodes)

    def use(self, wire: Wire, key: str) -> None:
        """Takes a lock, which fails if INFO counts replicas and none of them acknowledges it."""
        succeed(wire, "WAIT 0 0", "WAITAOF 0 0 0")
        info = info_fields(succeed(wire, "INFO ALL")[0])
        assert info["aof_enabled"] == "1"
        replicas = int(info["connected_slaves"])
        [digest] = succeed(wire, "SCRIPT LOAD redis.call('set',KEYS[1],1)")
        _, (_, synced) = succeed(wire, f"EVALSHA {digest.decode()} 1 {key}", f"WAITAOF 1 {replicas} 1000")
        assert synced >= replicas


class StackExchangeRedis(Client):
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
        wire = super().connect_master(sentinel)
        assert succeed(wire, "ROLE")[0][0] == b"master"
        return wire

    def load_slot_map(self, wire: Wire) -> SlotMap:
        return slot_map_of(live_nodes(wire))


class Rueidis(Client):
    EVENTS = ("+sentinel", "+slave", "-sdown", "+sdown", "+switch-master", "+reboot")

    def handshake(self, wire: Wire, mode: str, login: list[str]) -> None:
        options = ("CLIENT TRACKING ON OPTIN", "CLIENT SETINFO LIB-NAME rueidis", "CLIENT SETINFO LIB-VER 1.0.76")
        hello, *_ = succeed(wire, " ".join(["HELLO 3", *login]), *options)
        assert hello[b"proto"] == 3
        assert hello[b"version"].startswith(b"7."), "from version 8 on, rueidis loads its map with CLUSTER SHARDS"

    def connect_standalone(self) -> Wire:
        """Tries cluster mode first, and falls back only if the error's text mentions the cluster."""
        wire = super().connect_standalone()
        reply = wire("CLUSTER SLOTS")
        assert isinstance(reply, ReplyError)
        assert "cluster" in str(reply).lower()
        return wire

    def connect_master(self, sentinel: Wire) -> Wire:
        for verb in ("unsubscribe", "subscribe"):
            sentinel.send(" ".join([verb, *self.EVENTS]), "PING")
            *confirmations, pong = sentinel.replies(len(self.EVENTS) + 1)
            assert [each[:2] for each in confirmations] == [[verb.encode(), name.encode()] for name in self.EVENTS]
            assert pong == b"PONG"
        assert live_instances(sentinel, "SENTINELS")
        wire = super().connect_master(sentinel)
        assert succeed(wire, "ROLE")[0][0] == b"master"
        return wire

    def use(self, wire: Wire, key: str) -> None:
        """Reads a key into the client-side cache, and expects an invalidation when it changes."""
        super().use(wire, key)
        assert succeed(wire, "CLIENT CACHING YES", "MULTI", f"PTTL {key}", f"GET {key}", "EXEC")[-1] == [-1, b"1"]
        wire.send(f"SET {key} 2")
        assert [b"invalidate", [key.encode()]] in wire.replies(2)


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
    options = {"appendfsync": deployment.appendfsync, "strict_standalone": True, "sentinel_port": SENTINEL_PORT}
    if deployment.logs_in:
        [rules] = re.findall(r'"app on >\S+ (.*)"', sections("tutorial.md")["4. Configure the nodes"][0])
        options |= {"user": ("default off", f"app on >secret {rules}"), "sentinel_password": "sentinel-secret"}
    with Sim(nodes=3, shards=deployment.shards, **options) as sim:
        sim.run(2)  # until the nodes have named a Sentinel master
        if deployment.dead:
            sim.kill(deployment.dead)
            sim.run(8)  # until they have replaced the node and flagged it as failed
        yield sim


@pytest.fixture(params=[Jedis, Lettuce, Redisson, StackExchangeRedis, Rueidis])
def client(request: pytest.FixtureRequest, sim: Sim, deployment: Deployment) -> Iterator[Client]:
    with request.param(sim, logs_in=deployment.logs_in) as client:
        yield client


def check_one_server(client: Client, wire: Wire) -> None:
    for key in KEYS:
        client.use(wire, key)
    assert wire(" ".join(["DEL", *KEYS])) == len(KEYS)


def test_standalone_mode(client: Client) -> None:
    check_one_server(client, client.connect_standalone())


def test_sentinel_mode(client: Client) -> None:
    sentinel = client.connect((client.seed.host, SENTINEL_PORT), "sentinel")
    check_one_server(client, client.connect_master(sentinel))


def test_cluster_mode(client: Client) -> None:
    slot_map = client.load_slot_map(client.connect((client.seed.host, client.seed.cluster_port), "cluster"))
    assert sorted(slot for slots in slot_map for slot in slots) == list(range(SLOTS))
    for key in KEYS:
        [master] = [master for slots, master in slot_map.items() if slot_of(key.encode()) in slots]
        client.use(client.connect(master, "cluster"), key)
