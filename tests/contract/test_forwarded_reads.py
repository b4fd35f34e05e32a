"""Tests that a forwarded read equals a local one in replies, ACLs, tracking, limits and statistics.

Each test runs on the leader, on a follower and on a node without a replica, with reads that arrive one by one and with
reads of many clients that arrive in one loop iteration. It states the result, or compares it with the leader's.

The leader executes the read, so it counts the hit or miss, and records a script's calls.
"""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import product

import pytest

from respkv.constants.tunables import Tunables
from tests.sim import costs
from tests.sim.cluster import Sim

NODES = {"leader": "a", "follower": "b", "no-replica": "d"}
LEADER, WRITER = "a", "c"
SETTLE_S = 0.1
USERS = {"default": "", "app": "~app:* +@all -@hash", "reader": "%R~* +@all -get -mget"}
SETTINGS = list(product((2, 3), (0, 1), USERS))  # protocol, database, user
# Each database has other values: # is its number.
DATA = """
SET app:s value#|SET other other#|SET app:ttl # PXAT 9000000000000|SET app:expired # PX 1|HSET app:h f # g 2
RPUSH app:l # b c|SADD app:set #|ZADD app:z 1.5 a 2# b|XADD app:x 1-# f v|SETRANGE app:medium 9000 #
SETRANGE app:large 100000 #|JSON.SET app:j $ {"n":#}|BF.ADD app:bf #
""".strip().replace("\n", "|").split("|")  # fmt: skip
READS = """
GET app:s|get app:s|GET app:none|GET other|GET app:ttl|GET app:expired|GET app:medium|GET app:large|GET app:h|GET
STRLEN app:s|GETRANGE app:s 0 x|PEXPIRETIME app:ttl|TYPE app:z|MGET app:s app:none app:h app:ttl|EXISTS app:s other
HGETALL app:h|hgetall app:none|HGET app:s f|LRANGE app:l 0 -1|SMEMBERS app:set|SUNION app:set app:none|ZSCORE app:z a
ZRANGE app:z 0 -1 WITHSCORES|ZUNION 1 app:z WITHSCORES|XRANGE app:x - +|XREAD STREAMS app:x 0|XREAD STREAMS app:x 2
JSON.GET app:j $.n|BF.EXISTS app:bf 1|SORT_RO app:l ALPHA|GET \0low|EVAL_RO return(KEYS) 1 app:s
""".strip().replace("\n", "|").split("|")  # fmt: skip
CLIENT_FIELDS = ("name", "db", "user", "resp", "flags", "cmd", "idle", "multi", "qbuf", "oll", "omem")
COUNTERS = ("total_commands_processed", "total_reads_processed", "total_error_replies")


@dataclass(frozen=True)
class Route:
    """The clients' node, and whether their reads arrive in one loop iteration."""

    node: str
    together: bool


@pytest.fixture(
    params=[
        "follower-together",
        pytest.param("no-replica-together", marks=pytest.mark.slow),
        pytest.param("follower-alone", marks=pytest.mark.slow),
        pytest.param("no-replica-alone", marks=pytest.mark.campaign),
        pytest.param("leader-together", marks=pytest.mark.campaign),
    ]
)
def route(request):
    role, _, arrival = request.param.rpartition("-")
    return Route(NODES[role], arrival == "together")


@dataclass(frozen=True)
class Clients:
    sim: Sim
    route: Route

    def connect(self, *setup, protocol=3, database=0, user="default"):
        wire = self.sim.connect(self.route.node)
        hello = f"HELLO {protocol} AUTH {user} secret SETNAME {user}-{protocol}-{database}"
        assert_no_errors(wire.pipeline(hello, f"SELECT {database}", *setup))
        return wire

    def connect_mixed(self):
        return [self.connect(protocol=protocol, database=database, user=user) for protocol, database, user in SETTINGS]

    def send(self, wires, commands):
        """Sends one command on each connection, and waits until each has output or is closed."""
        for wire, command in zip(wires, commands, strict=True):
            wire.send(command)
            assert self.route.together or wire.socket.wait(None)
        assert all(wire.socket.wait(None) for wire in wires)

    def call(self, wires, commands):
        self.send(wires, commands)
        return [wire.outcome() for wire in wires]

    def write(self, *commands):
        assert_no_errors(self.sim.connect(WRITER).pipeline(*commands))
        self.sim.run(SETTLE_S)


@contextmanager
def started(route, shards=1, **options):
    with Sim(nodes=4, shards=shards, follow_clients=False, **options) as sim:
        assert sim.leader() == LEADER
        assert 0 not in sim[NODES["no-replica"]].replicas
        clients = Clients(sim, route)
        users = [f"ACL SETUSER {user} on >secret {rules}" for user, rules in USERS.items() if rules]
        clients.write(*users, *(each.replace("#", database) for database in "01" for each in ("SELECT #", *DATA)))
        yield clients


def assert_no_errors(replies):
    assert not [reply for reply in replies if isinstance(reply, Exception)]


def unread(wire):
    """Returns the replies and push messages that have arrived."""
    found = []
    while wire.has_reply:
        found.append(wire.reply())
    return found


def address(wire):
    return "{}:{}".format(*wire.socket.address)


def invalidation(key):
    return [b"invalidate", [key.encode()]]


# ---- replies, ACLs and statistics ----


@cache
def observe(route, shards):
    """Sends every read with every setting. In each round, the clients send different reads."""
    with started(route, shards) as clients:
        sim, wires, replies = clients.sim, clients.connect_mixed(), {}
        admin = sim.client(route.node)
        sim.run(2)  # so that `idle` shows whether a read counts as activity
        for name in sim.running:
            sim.client(name).config_resetstat()
        for turn in range(len(READS)):
            commands = [READS[(turn + number) % len(READS)] for number in range(len(wires))]
            clients.send(wires, commands)
            for setting, wire, command in zip(SETTINGS, wires, commands, strict=True):
                replies[*setting, command] = wire.socket.recv(1 << 20)
        infos = {name: sim.client(name).info("everything") for name in sim.running}
        info = infos[route.node]
        return {
            "replies": replies,
            "ACL LOG": sorted(
                [each[field] for field in ("reason", "object", "username", "count")] for each in admin.acl_log(128)
            ),
            "commandstats": {
                name: [stats[field] for field in ("calls", "rejected_calls", "failed_calls")]
                for name, stats in info.items()
                if name.startswith("cmdstat_")
            },
            "errorstats": {name: value for name, value in info.items() if name.startswith("errorstat_")},
            "counters": {name: info[name] for name in COUNTERS},
            "lookups": [sum(each[field] for each in infos.values()) for field in ("keyspace_hits", "keyspace_misses")],
            "CLIENT LIST": [[each[field] for field in CLIENT_FIELDS] for each in admin.client_list() if each["name"]],
        }


@pytest.mark.parametrize("shards", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_replies_denials_and_statistics_equal_the_leaders(route, shards):
    found, expected = observe(route, shards), observe(Route(LEADER, together=False), 1)
    assert found["replies"][3, 1, "app", "GET app:s"] == b"$6\r\nvalue1\r\n"
    for aspect in expected:
        assert found[aspect] == expected[aspect], aspect


def test_a_changed_user_applies_to_the_next_read(route):
    with started(route) as clients:
        wires = [clients.connect(user=user) for user in USERS]
        assert clients.call(wires, ["GET other"] * 3) == [b"other0", "NOPERM", "NOPERM"]
        clients.write("ACL SETUSER app ~other", "ACL SETUSER default -get")
        assert clients.call(wires, ["GET other"] * 3) == ["NOPERM", b"other0", "NOPERM"]


def test_client_list_shows_the_last_read(route):
    with started(route) as clients:
        wires = [clients.connect() for _ in range(3)]
        clients.sim.run(2.1)
        clients.call(wires[:2], ["GET app:s", "LLEN app:l"])
        listed = [(each["cmd"], each["idle"]) for each in clients.sim.client(route.node).client_list() if each["name"]]
        assert listed == [("get", "0"), ("llen", "0"), ("select", "2")]


def test_monitor_shows_each_read_once_on_the_clients_node(route):
    with started(route) as clients:
        wires = [clients.connect(database=database) for database in (0, 1)]
        monitors = {name: clients.sim.connect(name) for name in NODES.values()}
        assert_no_errors([monitor("MONITOR") for monitor in monitors.values()])
        clients.call(wires, ["get app:s", "LLEN app:l"])
        clients.sim.run(SETTLE_S)
        assert [line.decode().split(" ", 1)[1] for line in unread(monitors.pop(route.node))] == [
            f'[0 {address(wires[0])}] "get" "app:s"',
            f'[1 {address(wires[1])}] "LLEN" "app:l"',
        ]
        assert not any(map(unread, monitors.values()))


def slow_reads(sim, name):
    """Returns the command, the client's address and the client's name of each read in a node's slow log."""
    entries = [(b" ".join(args), *client) for _, _, _, args, *client in sim.call(name, "SLOWLOG GET")]
    return sorted(tuple(map(bytes.decode, each)) for each in entries if each[0].startswith((b"GET", b"LRANGE")))


def test_a_slow_read_is_logged_with_its_client_on_the_clients_node(route):
    with started(route) as clients:
        sim, wires = clients.sim, [clients.connect(), clients.connect(user="app", database=1), clients.connect()]
        costs.charge(sim.world, lambda _, args: 0.02 * (args[0] == b"LRANGE"))
        replies = clients.call(wires, ["GET app:s", "LRANGE app:l 0 0", "GET other"])
        assert replies == [b"value0", [b"1"], b"other0"]
        logged = {name: entries for name in sim.running if (entries := slow_reads(sim, name))}
        assert logged == {route.node: [("LRANGE app:l 0 0", address(wires[1]), "app-3-1")]}


@pytest.mark.parametrize("role", ["follower", "leader", pytest.param("no-replica", marks=pytest.mark.slow)])
def test_a_slow_log_threshold_of_zero_logs_each_read_with_its_client(role):
    route = Route(NODES[role], together=True)
    with started(route, slowlog_slower_than_us=0) as clients:
        wires = [clients.connect(), clients.connect(user="app", database=1)]
        clients.call(wires, ["GET app:s", "LRANGE app:l 0 0"])
        assert slow_reads(clients.sim, route.node) == [
            ("GET app:s", address(wires[0]), "default-3-0"),
            ("LRANGE app:l 0 0", address(wires[1]), "app-3-1"),
        ]


# ---- the order on a connection ----


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        (["PING"], [b"PONG"]),
        (["LLEN app:l"], [3]),
        (["ZINCRBY app:z 1 a", "ZSCORE app:z a"], [2.5, 2.5]),
        (["RESET", "ZSCORE app:z a"], [b"RESET", b"1.5"]),
        (["SELECT 1", "GET app:s"], [b"OK", b"value1"]),
        (["CLIENT REPLY OFF", "GET app:s"], []),
        (["QUIT"], [b"OK"]),
    ],
    ids=lambda words: str(words[0]) if words else "",
)
@pytest.mark.parametrize("role", ["follower", pytest.param("leader", marks=pytest.mark.campaign)])
def test_a_command_that_arrives_during_a_read_does_not_affect_it(role, commands, replies):
    with started(Route(NODES[role], together=True)) as clients:
        wire, other = clients.connect(), clients.connect(protocol=2)
        wire.send("ZSCORE app:z a")
        other.send("ZSCORE app:z b")
        clients.sim.run(0.00001)
        wire.send(*commands)
        clients.sim.run(SETTLE_S)
        assert (unread(wire), unread(other)) == ([1.5, *replies], [b"20"])


@pytest.mark.parametrize("fault", ["client", "link", "leader"])
@pytest.mark.parametrize("role", ["follower", pytest.param("no-replica", marks=pytest.mark.slow)])
def test_reads_in_flight_survive_a_loss(role, fault):
    with started(Route(node := NODES[role], together=True)) as clients:
        sim, wires = clients.sim, [clients.connect(database=number % 2) for number in range(4)]
        hold = sim.hold(sources=LEADER, targets=node)
        for wire in wires:
            wire.send("GET app:s")
        sim.run(0.02)
        if fault == "client":
            wires[0].socket.close()
            sim.run(0.001)
            hold.release()
        else:
            hold.discard()
            sim.kill(LEADER) if fault == "leader" else sim.reconnect(node, LEADER)
        assert [wire.outcome() for wire in wires[1:]] == [b"value1", b"value0", b"value1"]
        assert sim.info(node)["cmdstat_get"].startswith("calls=4,")


# ---- tracking ----

# A client's commands before its read, and whether it is then told of a change to the key.
TRACKING = {
    ("CLIENT TRACKING OFF",): False,
    ("CLIENT TRACKING ON",): True,
    ("CLIENT TRACKING ON NOLOOP",): True,
    ("CLIENT TRACKING ON OPTIN",): False,
    ("CLIENT TRACKING ON OPTIN", "CLIENT CACHING YES"): True,
    ("CLIENT TRACKING ON OPTOUT",): True,
    ("CLIENT TRACKING ON OPTOUT", "CLIENT CACHING NO"): False,
    ("CLIENT TRACKING ON BCAST PREFIX other",): False,
    ("CLIENT TRACKING ON BCAST PREFIX %k",): True,
}


def test_each_client_is_told_of_the_key_that_it_tracks(route):
    with started(route) as clients:
        cases = list(product(TRACKING, (0, 1), ("GET", "STRLEN")))
        wires, reads, writes, expected = [], [], [], []
        for number, (setup, database, read) in enumerate(cases):
            key = f"app:{number:02}"
            wires.append(clients.connect(*(each.replace("%k", key) for each in setup), database=database, user="app"))
            reads.append(f"{read} {key}")
            writes += [f"SELECT {database}", f"SET {key} 1"]
            expected.append([invalidation(key)] * TRACKING[setup])
        clients.call(wires, reads)
        clients.write(*writes)
        clients.sim.run(SETTLE_S)
        assert list(map(unread, wires)) == expected


def test_client_caching_applies_to_one_read(route):
    with started(route) as clients:
        wires = [clients.connect(*setup) for setup in TRACKING if len(setup) == 2]
        clients.call(wires, ["GET first"] * 2)
        clients.call(wires, ["GET second"] * 2)
        clients.write("SET first 1", "SET second 1")
        assert list(map(unread, wires)) == [[invalidation("first")], [invalidation("second")]]


def test_noloop_redirect_and_a_denied_read(route):
    with started(route) as clients:
        target = clients.connect(protocol=2)
        redirected = clients.connect(f"CLIENT TRACKING ON REDIRECT {target('CLIENT ID')}", protocol=2)
        target("SUBSCRIBE __redis__:invalidate")
        writer, bystander = (clients.connect("CLIENT TRACKING ON NOLOOP") for _ in range(2))
        wires = [redirected, writer, bystander, clients.connect("CLIENT TRACKING ON", user="app")]
        assert clients.call(wires, ["GET other"] * 4) == [b"other0"] * 3 + ["NOPERM"]
        assert writer("SET other 1") == b"OK"
        clients.sim.run(SETTLE_S)
        assert list(map(unread, wires)) == [[], [], [invalidation("other")], []]
        assert unread(target) == [[b"message", b"__redis__:invalidate", [b"other"]]]


@pytest.mark.parametrize("mode", ["ON", "ON BCAST"])
def test_an_old_value_is_followed_by_its_invalidation(route, mode):
    with started(route) as clients:
        sim, writer = clients.sim, clients.sim.connect(LEADER)
        wires = [clients.connect(f"CLIENT TRACKING {mode}") for _ in range(3 if route.together else 1)]
        values = set()
        for number, lead_ms in enumerate((-20, -4, -2, -1, 0, 1, 2, 4, 20)):  # of the reads over the write
            key = f"k{number}"
            # The node gets the reply and the change at once.
            hold = sim.hold(sources=LEADER, targets=route.node)
            steps = [(wires, f"GET {key}"), ([writer], f"SET {key} 1")]
            for senders, command in steps[:: -1 if lead_ms < 0 else 1]:
                for wire in senders:
                    wire.send(command)
                sim.run(abs(lead_ms) / 1000)
            assert writer.reply() == b"OK"
            hold.release()
            sim.run(SETTLE_S)
            for output in map(unread, wires):
                assert b"1" in output or output[output.index(None) + 1 :] == [invalidation(key)], (lead_ms, output)
                values.add(b"1" in output)
        assert values == {False, True}


# ---- limits ----


def test_a_reply_above_the_limit_fails_only_its_read(route):
    with started(route, tunables=Tunables(reply_bytes_max=150_000)) as clients:
        wires = [clients.connect() for _ in range(5)]
        clients.send(wires, ["GET app:s", "MGET app:large app:large", "GET app:large", "MGET app:large", "LLEN app:l"])
        small, refused, *others = (wire.reply() for wire in wires)
        assert str(refused).startswith("ERR reply exceeds maximum allowed size")
        large = bytes(100_000) + b"0"
        assert [small, *others] == [b"value0", large, [large], 3]


def test_the_limit_on_undelivered_replies_is_per_client(route, monkeypatch):
    """The replies also exceed what one response of the leader holds."""
    monkeypatch.setattr("respkv.replies.reply_limit.CLIENT_BYTES_MAX", 2 << 20)
    monkeypatch.setattr("respkv.replies.reply_limit.BACKLOG_BYTES", 1 << 20)
    with started(route) as clients:
        wires = [clients.connect(database=number % 2) for number in range(16)]
        replies = clients.call(wires, ["MGET" + " app:large" * 8, "GET app:s"] * 8)
        assert list(map(len, replies)) == [8, 6] * 8
        assert replies[1::2] == [b"value1"] * 8


def test_the_output_buffer_limit_closes_only_the_client_that_exceeds_it(route):
    with started(route) as clients:
        sim, wires = clients.sim, [clients.connect() for _ in range(3)]
        sim.client(route.node).config_set("client-output-buffer-limit", "normal 50000 0 0")
        wires[1].socket.stop_reading()
        clients.send(wires, ["GET app:s", "GET app:large", "LLEN app:l"])
        assert list(map(unread, wires)) == [[b"value0"], [], [3]]
        assert [wire.socket.is_closed for wire in wires] == [False, True, False]


def test_the_nodes_limit_on_undelivered_replies_refuses_only_large_reads(route):
    with started(route, tunables=Tunables(reply_memory_bytes=3 << 20)) as clients:
        stalled, *wires = (clients.connect() for _ in range(4))
        large = "MGET" + " app:large" * 20
        stalled.socket.stop_reading()
        stalled.send(large)
        clients.sim.run(SETTLE_S)
        assert clients.call(wires, ["GET app:s", large, "LLEN app:l"]) == [b"value0", "ERR", 3]
        stalled.socket.resume_reading()
        assert len(stalled.reply()) == 20
