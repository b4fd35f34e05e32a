"""Tests that Sentinel clients move to another node when the master is killed, partitioned, frozen or stopped."""

from __future__ import annotations

import itertools
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import redis

from tests.crash.harness.network import Mesh
from tests.crash.harness.sentinel import FAULTS, failed_master, sentinel_cluster
from tests.support.cluster import ROOT, NodeProcess, TestCluster, running_cluster, wait_until
from tests.support.sentinel import agreed_master, enable_sentinel, sentinel_port
from tests.support.wire import HOST, Wire

JAVASCRIPT = ROOT / "tests/compat/node"

Writes = Callable[[], list[tuple[int, int]]]
"""Returns the numbers that a client has appended to its list so far, each with the port of the node that replied."""


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[TestCluster, Mesh]]:
    # A node stays ready for four election timeouts without a leader, which must cover an election on a busy machine.
    with sentinel_cluster(tmp_path_factory.mktemp("sentinel"), ELECTION_TIMEOUT_MS="1000") as (cluster, mesh):
        yield cluster, mesh
        for node in cluster.nodes:
            assert "Traceback" not in node.log(), node.log()[-5000:]


@contextmanager
def redis_py(ports: list[int], _directory: Path) -> Iterator[Writes]:
    writes: list[tuple[int, int]] = []
    done = threading.Event()
    sentinel = redis.Sentinel([(HOST, port) for port in ports], min_other_sentinels=2, sentinel_kwargs={"retry": None})

    def write() -> None:
        with sentinel.master_for("mymaster") as client:
            for number in itertools.takewhile(lambda _: not done.wait(0.05), itertools.count(1)):
                with suppress(redis.RedisError):
                    _, info = client.pipeline(transaction=False).rpush("redis_py", number).info("server").execute()
                    writes.append((number, info["tcp_port"]))

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield writes.copy
        finally:
            done.set()
        writer.result()
    for connection in sentinel.sentinels:
        connection.close()


@contextmanager
def javascript(program: str, ports: list[int], directory: Path) -> Iterator[Writes]:
    if not (shutil.which("node") and (JAVASCRIPT / "node_modules").exists()):
        pytest.skip(f"node or the JavaScript clients are not installed (.ci/node does that): {program} was not run")
    output = directory / "client.out"
    with output.open("wb") as file:
        process = subprocess.Popen(["node", str(JAVASCRIPT / program), *map(str, ports)], stdout=file)

    def writes() -> list[tuple[int, int]]:
        assert process.poll() is None, f"{program} has exited"
        return [(int(number), int(port)) for number, port in re.findall(r"(?m)^(\d+) (\d+)\n", output.read_text())]

    try:
        yield writes
    finally:
        process.kill()
        process.wait()


def ioredis(ports: list[int], directory: Path) -> AbstractContextManager[Writes]:
    return javascript("ioredis-sentinel.mjs", ports, directory)


def node_redis(ports: list[int], directory: Path) -> AbstractContextManager[Writes]:
    return javascript("node-redis-sentinel.mjs", ports, directory)


def wait_for_write(writes: Writes, node: NodeProcess) -> None:
    before = len(writes())
    wait_until(lambda: node.port in dict(writes()[before:]).values(), f"the client writes to {node.name}")


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("client", "fault"),
    [*itertools.product([redis_py, ioredis], FAULTS), (node_redis, "partitioned"), (node_redis, "frozen")],
)
def test_a_client_moves_to_the_new_master_and_loses_no_acknowledged_write(
    network: tuple[TestCluster, Mesh], tmp_path: Path, client: Callable, fault: str
) -> None:
    cluster, mesh = network
    first = agreed_master(cluster.nodes)
    first.call("DEL", client.__name__)
    asked = sorted(cluster.nodes, key=lambda node: node is not first)  # the client asks the failing node first
    if fault == "frozen":  # it could not tell the client anything
        asked.reverse()
    with client([sentinel_port(node) for node in asked], tmp_path) as writes:
        wait_for_write(writes, first)
        with failed_master(cluster, mesh, fault) as (_, new):
            wait_for_write(writes, new)
        assert agreed_master(cluster.nodes) is new
        wait_for_write(writes, new)
        acknowledged = dict(writes()).keys()
    assert acknowledged <= set(map(int, new.call("LRANGE", client.__name__, "0", "-1")))


def test_every_node_publishes_the_switch_when_the_master_stops(network: tuple[TestCluster, Mesh]) -> None:
    cluster, mesh = network
    agreed_master(cluster.nodes)
    with ExitStack() as stack:
        channels, patterns = ([stack.enter_context(Wire(sentinel_port(n))) for n in cluster.nodes] for _ in range(2))
        for by_channel, by_pattern in zip(channels, patterns, strict=True):
            by_channel("SUBSCRIBE +switch-master")
            by_pattern("HELLO 3")
            by_pattern("PSUBSCRIBE +s*")
        with failed_master(cluster, mesh, "stopped") as (old, new):
            text = f"mymaster {HOST} {old.port} {HOST} {new.port}".encode()
            for by_channel, by_pattern in zip(channels, patterns, strict=True):
                assert by_channel.reply() == [b"message", b"+switch-master", text]
                assert by_pattern.reply() == [b"pmessage", b"+s*", b"+switch-master", text]
        assert agreed_master(cluster.nodes) is new
        assert channels[cluster.nodes.index(new)]("PING") == [b"pong", b""], "no second switch is published"


@pytest.mark.campaign
def test_a_master_that_is_removed_from_the_cluster_names_its_successor(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, replicas=2, start=False, ELECTION_TIMEOUT_MS="1000") as cluster:
        enable_sentinel(cluster.nodes)
        cluster.start()
        old = agreed_master(cluster.nodes)
        others = [node for node in cluster.nodes if node is not old]
        with Wire(sentinel_port(old)) as subscriber:
            subscriber("SUBSCRIBE +switch-master")
            cluster.change("node", "remove", old.name, through=others[0])
            new = agreed_master(others)
            assert subscriber.reply()[2] == f"mymaster {HOST} {old.port} {HOST} {new.port}".encode()
        with Wire(sentinel_port(new)) as wire:
            wait_until(lambda: len(wire("SENTINEL SENTINELS mymaster")) == 1, "the removed node is not listed")
