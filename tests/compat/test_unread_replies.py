"""A client that sends its whole pipeline before it reads, or that leaves without reading, is served as by Redis."""

from __future__ import annotations

import random
import socket
import ssl
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.sim.cluster import Sim
from tests.support.certificates import Authority
from tests.support.cluster import NodeProcess, wait_until
from tests.support.running import stable_cluster
from tests.support.wire import HOST, Wire

Command = list[Any]

PIPELINE_BYTES = 20_000_000  # in each direction; the kernel buffers about half of that
VALUE_BYTES = 100_000
LONG_KEY_BYTES = 2000
TLS_SHIFT = 500
SWAP = "return redis.call('GETSET', KEYS[1], ARGV[1])"
DATABASES = (0, 1, 5)
STRINGS, LISTS = ("s1", "s2", "s3", "s4"), ("l1", "l2", "l3")
DEPARTURES = 30


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def one_shard(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[NodeProcess]:
    """One node with one shard, which also has a TLS port."""
    directory, options = tmp_path_factory.mktemp("one_shard"), authority.node_options()
    with stable_cluster(directory, nodes=1, shards=1, start=False, **options) as cluster:
        (node,) = cluster.nodes
        node.options["TLS_PORT"] = str(node.port + TLS_SHIFT)
        cluster.start()
        yield node
        assert "Traceback" not in node.log(), node.log()[-5000:]


def comparable(replies: list[Any]) -> list[Any]:
    """Replaces long values with their labels and hashes, so that a difference can be printed."""
    return [(each[:20], hash(each)) if isinstance(each, bytes) else _comparable(each) for each in replies]


def _comparable(reply: Any) -> Any:
    return comparable(reply) if isinstance(reply, list) else str(reply)


# --- clients that send before they read

LARGE_UNITS: dict[str, Callable[[str, bytes], list[Command]]] = {
    "GETSET": lambda key, value: [["GETSET", key, value]],
    "pairs": lambda key, value: [["GET", key], ["SET", key, value]],
    "ECHO": lambda _key, value: [["ECHO", value]],
    "transactions": lambda key, value: [["MULTI"], ["GET", key], ["SET", key, value], ["EXEC"]],
    "scripts": lambda key, value: [["EVAL", SWAP, 1, key, value]],
}
KINDS = [*LARGE_UNITS, "long keys", "mixed"]


def large_pipeline(kind: str, tag: str) -> list[Command]:
    rng, keys = random.Random(kind), [f"{tag}key{number}" for number in range(12)]
    if kind == "long keys":
        keys = [key.ljust(LONG_KEY_BYTES, ".") for key in keys]
        reads = [["GET", key] for key in rng.choices(keys, k=PIPELINE_BYTES // LONG_KEY_BYTES)]
        return [["SET", key, rng.randbytes(LONG_KEY_BYTES)] for key in keys] + reads
    commands = []
    for number in range(PIPELINE_BYTES // VALUE_BYTES):
        unit = LARGE_UNITS.get(kind) or rng.choice(list(LARGE_UNITS.values()))
        commands += unit(rng.choice(keys), (b"%d " % number).ljust(VALUE_BYTES, b"."))
    return commands


def replies_after_sending(wire: Wire, commands: list[Command], *, half_closes: bool = False) -> list[Any]:
    with wire:
        assert wire("FLUSHALL") == b"OK"
        wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        wire.send(*commands)
        if half_closes:
            wire.socket.shutdown(socket.SHUT_WR)
        return comparable(wire.replies(len(commands)))


def connect(request: pytest.FixtureRequest, route: str) -> tuple[Wire, str]:
    """Returns a connection, and the hash tag that its keys need in order to take `route`."""
    if route in ("follower", "three shards"):
        cluster = request.getfixturevalue("cluster")
        tag = cluster.keys_of_shard(0, 1)[0].partition("}")[0] + "}" if route == "follower" else ""
        return Wire(cluster.followers(0)[0].port), tag
    node = request.getfixturevalue("one_shard")
    if route == "one node":
        return Wire(node.port), ""
    authority = request.getfixturevalue("authority")
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(*authority.issue("client"))
    return Wire(context.wrap_socket(Wire(node.port + TLS_SHIFT).socket, server_hostname=HOST)), ""


@pytest.mark.parametrize("route", ["one node", "follower", "three shards", "TLS"])
def test_a_pipeline_of_all_kinds_is_answered_although_it_exceeds_the_socket_buffers(request, redis_port, route):
    wire, tag = connect(request, route)
    commands = large_pipeline("mixed", tag)
    assert replies_after_sending(wire, commands) == replies_after_sending(Wire(redis_port), commands)


@pytest.mark.sample(3)
@pytest.mark.parametrize("route", ["one node", "follower", "three shards", "TLS"])
@pytest.mark.parametrize("kind", [*LARGE_UNITS, "long keys"])
def test_a_pipeline_of_one_kind_is_answered_although_it_exceeds_the_socket_buffers(request, redis_port, kind, route):
    wire, tag = connect(request, route)
    commands = large_pipeline(kind, tag)
    assert replies_after_sending(wire, commands) == replies_after_sending(Wire(redis_port), commands)


@pytest.mark.sample(2)
@pytest.mark.parametrize("route", ["one node", "follower", "three shards"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_client_that_closes_its_side_before_it_reads_gets_every_reply(request, redis_port, kind, route):
    wire, tag = connect(request, route)
    commands = large_pipeline(kind, tag)
    expected = replies_after_sending(Wire(redis_port), commands)  # Redis would drop its unsent replies at the close
    assert replies_after_sending(wire, commands, half_closes=True) == expected


# --- clients that leave


def short_unit(rng: random.Random, *, may_pop: bool) -> list[Command]:
    """Returns a command or a few that belong together. A client that has given up stops at those of `may_pop`."""
    (string, other), (source, target), value = rng.sample(STRINGS, 2), rng.sample(LISTS, 2), rng.randrange(1000)
    units = [
        [["SET", string, value]],
        [["INCR", string]],
        [["MSET", string, value, other, value]],
        [["RPUSH", source, value, value + 1]],
        [["RENAME", string, other]],
        [["RENAME", source, target]],
        [["MOVE", string, rng.choice(DATABASES)]],
        [["SELECT", rng.choice(DATABASES)]],
        [["EVAL", "return redis.call('RPUSH', KEYS[2], redis.call('INCR', KEYS[1]))", 2, string, source]],
    ]
    pops = [
        [[rng.choice(("LPOP", "RPOP")), source]],
        [["LMOVE", source, target, "LEFT", "RIGHT"]],
        [["LMPOP", 2, source, target, "LEFT"]],
        [["GETDEL", string]],
        [["GET", string], ["DEL", string]],
        [["LRANGE", source, 0, 0], ["LTRIM", source, 1, -1]],
        [["NOSUCHCOMMAND", string]],
        [["EVAL", "return redis.call('LPOP', KEYS[1])", 1, source]],
    ]
    return rng.choice(units + pops * may_pop)


def short_pipelines(seed: int, *, may_pop: bool) -> Iterator[list[Command]]:
    """Each pipeline ends by setting the key `last` of database 0 to its number."""
    rng = random.Random(seed)
    for number in range(DEPARTURES):
        commands = []
        for _ in range(rng.randint(2, 12)):
            if rng.random() < 0.15:
                queued = [command for _ in range(rng.randint(1, 3)) for command in short_unit(rng, may_pop=may_pop)]
                commands += [["MULTI"], *queued, ["EXEC"]]
            else:
                commands += short_unit(rng, may_pop=may_pop)
        yield [*commands, ["SELECT", 0], ["SET", "last", number]]


def data_of(wire: Wire) -> list[Any]:
    reads = [["MGET", *STRINGS, "last"], *(["LRANGE", key, 0, -1] for key in LISTS)]
    return wire.pipeline(*(command for database in DATABASES for command in (["SELECT", database], *reads)))


def leave_after(wire: Wire, commands: list[Command]) -> None:
    with wire:
        wire.send(*commands)


def data_on_redis(port: int, pipelines: list[list[Command]]) -> Iterator[list[Any]]:
    """Yields the data after each of `pipelines`."""
    with Wire(port) as observer:
        observer("FLUSHALL")
        for number, commands in enumerate(pipelines):
            leave_after(Wire(port), commands)
            wait_until(lambda number=number: observer.pipeline("SELECT 0", "GET last")[1] == b"%d" % number)
            yield data_of(observer)
        observer("FLUSHALL")


@pytest.mark.sample(4)
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize(("nodes", "shards"), [(1, 1), (3, 1), (1, 3), (3, 3)])
def test_a_client_that_sends_and_leaves_changes_the_data_as_on_redis(redis_port, nodes, shards, seed):
    """On simulated time, because a real node that stalls takes the client for one that has given up."""
    pipelines = list(short_pipelines(10 * seed + nodes + 2 * shards, may_pop=True))
    with Sim(nodes=nodes, shards=shards) as sim, sim.connect("a") as observer:
        for number, expected in enumerate(list(data_on_redis(redis_port, pipelines))):
            client = sim.send(sim.running[number % nodes], *pipelines[number])
            (client.socket.leave if number % 2 else client.socket.close)()
            sim.run(0.5)
            assert data_of(observer) == expected, pipelines[number]


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("server", ["one_shard", "single"])
def test_a_client_that_closes_a_real_socket_changes_the_data_as_on_redis(request, redis_port, server, seed):
    port, pipelines = request.getfixturevalue(server).port, list(short_pipelines(seed, may_pop=False))
    with Wire(port) as observer:
        observer("FLUSHALL")
        for number, expected in enumerate(list(data_on_redis(redis_port, pipelines))):
            leave_after(Wire(port), pipelines[number])
            wait_until(lambda expected=expected: data_of(observer) == expected, f"{pipelines[number]} has run")
