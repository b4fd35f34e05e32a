"""Server fixtures shared by the compatibility tests. Tests must not kill them, and must clean up their own data."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from redis import Redis

from respkv.constants.version import REDIS_VERSION
from tests.compat.import_sources import Sources
from tests.compat.targets import LOCAL_REDIS_VERSION, LocalTarget, SocketTarget, StringsTarget
from tests.support.cluster import NodeProcess, TestCluster, running_redis, wait_until
from tests.support.running import stable_cluster

SHARED_SERVERS = {"shared_cluster", "shared_single", "redis_port"}


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Runs the files that share servers last, because those use CPU time until the package ends, even while idle."""
    own = {at: item for at, item in enumerate(items) if item.path.parent == Path(__file__).parent}
    sharing = {item.path for item in own.values() if SHARED_SERVERS.intersection(item.fixturenames)}
    for at, item in zip(own, sorted(own.values(), key=lambda item: item.path in sharing), strict=True):
        items[at] = item


@pytest.fixture(autouse=True)
def _reported_version(request: pytest.FixtureRequest) -> None:
    """Makes the shared nodes print doubles as redis-server does, if the test compares them with it."""
    wanted = LOCAL_REDIS_VERSION if "redis_port" in request.fixturenames else REDIS_VERSION
    for name in {"shared_cluster", "shared_single"}.intersection(request.fixturenames):
        server = request.getfixturevalue(name)
        nodes = server.nodes if isinstance(server, TestCluster) else [server]
        for node in nodes:
            node.call("CONFIG", "SET", "redis-version", wanted)
        for node in nodes:
            wait_until(lambda each=node: each.info()["redis_version"] == wanted, "the version is reported")


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with stable_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster
        assert all(node.running for node in cluster.nodes), "a node exited during the tests"
        for node in cluster.nodes:
            assert "Traceback" not in node.log(), node.log()[-5000:]


@pytest.fixture
def cluster(shared_cluster: TestCluster) -> TestCluster:
    """Three empty nodes with three shards, each led by a different node."""
    with shared_cluster.nodes[0].client() as client:
        client.flushall()
    shared_cluster.wait_preferred_leaders()  # the previous test may have restarted a node
    return shared_cluster


@pytest.fixture(params=["n1", "n2", "n3"])
def node(request: pytest.FixtureRequest, cluster: TestCluster) -> NodeProcess:
    """Parametrizes a test over every node of the cluster."""
    return cluster[request.param]


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def client(request: pytest.FixtureRequest, node: NodeProcess) -> Iterator[Redis]:
    with node.client(protocol=request.param) as client:
        yield client


@pytest.fixture(scope="package")
def shared_single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with stable_cluster(tmp_path_factory.mktemp("single"), nodes=1, shards=3) as cluster:
        yield cluster.nodes[0]
        assert cluster.nodes[0].running, "the node exited during the tests"
        assert "Traceback" not in cluster.nodes[0].log(), cluster.nodes[0].log()[-5000:]


@pytest.fixture
def single(shared_single: NodeProcess) -> NodeProcess:
    """One node with three shards and no keys."""
    with shared_single.client() as client:
        client.flushall()
    return shared_single


@pytest.fixture(scope="package")
def redis_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """A real redis-server to compare with."""
    with running_redis(tmp_path_factory.mktemp("redis")) as port:
        yield port


@pytest.fixture
def sources(tmp_path: Path) -> Iterator[Sources]:
    """Starts source servers and `respkv import` processes on request, and kills them after the test."""
    with Sources(tmp_path) as sources:
        yield sources


# --- differential test targets


@pytest.fixture(scope="module", params=[False, True], ids=["a batch per write", "one batch"])
def ours(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[LocalTarget]:
    """A target that calls respkv's command functions directly."""
    target = LocalTarget(tmp_path_factory.mktemp("respkv"), request.param)
    yield target
    target.engine.close()


@pytest.fixture(scope="module", name="redis")
def redis_target(redis_port: int) -> Iterator[SocketTarget]:
    target = SocketTarget(redis_port)
    yield target
    target.close()


@pytest.fixture(scope="module", params=[2, 3], ids=["RESP2", "RESP3"])
def both(redis_port: int, shared_single: NodeProcess, request: pytest.FixtureRequest) -> Iterator[list[StringsTarget]]:
    """Targets for Redis and for a node, using the same protocol version."""
    targets = [StringsTarget(port, request.param) for port in (redis_port, shared_single.port)]
    yield targets
    for target in targets:
        target.close()
