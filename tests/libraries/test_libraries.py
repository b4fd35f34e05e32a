"""Runs typical library workloads on a three-node cluster while nodes are killed and restarted.

Each library runs in its own process, which prints one line per job: `done`, or the error that the library raised. If
the leader goes down and the library is connected to another node, it must see no error. If its own node goes down it
may see errors, and must recover through its own retries once the node is back. The only outside help is that
a worker that exits is restarted.

On an overloaded machine a leader can also stall for longer than the election timeout, and be replaced. The scripts that
it was handling then fail with -CLUSTERDOWN, with any number of shards (docs/clients.md). That error is accepted only if
the nodes' logs show such an election.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import cycle, islice
from pathlib import Path

import pytest

from tests.libraries import jobs
from tests.libraries.clients.golang import go_program
from tests.libraries.library import DEFAULT_TIMEOUT, HERE, Libraries, Library, wait_for_progress
from tests.support.cluster import TestCluster, running_cluster, wait_until
from tests.support.haproxy import running_haproxy

AWAY_S = 1.0
PROGRAMS = {
    "../../.venv-libraries/bin/python jobs.py": " ".join(jobs.JOBS),
    "../../.venv-documents/bin/python -m documents": (
        "langchain langgraph_checkpoints langgraph_store om redisvl_extensions redisvl_queries"
    ),
    "node jobs.mjs": "bullmq connect-redis ioredis ioredis-cluster keyv node-redis rate-limiter-flexible socket.io",
    "ruby jobs.rb": "redis_rb sidekiq",
    "php jobs.php": "phpredis phpredis_sessions predis",
    "go": "asynq directory go-redis redigo",
}

OF_CLUSTERS = "cluster"
"""How the names of clients end that use the cluster view."""

AT_FAILOVER = {
    "cashews": "CacheBackendInteractionError",  # its one-second reply timeout can be shorter than an election
}

SUBSCRIBERS = {
    "../../.venv-libraries/bin/python jobs.py": ("celery", "channels", "channels_pubsub"),
    "node jobs.mjs": ("socket.io",),
}
KILLS = 20

# Celery counts a chord's results with scripts. If one fails, it reports only the class of the error.
SCRIPT_LOST = re.compile(r"the leader was lost while it was handling this script|^ChordError: .*ClusterDownError")
TRANSFER_EVENTS = (
    "leadership_returned",
    "leadership_follows_clients",
    "leadership_follows_transactions",
    "coordinator_cannot_reach_shard",
)
LEADERSHIP_EVENT = re.compile(rf"\b(leader_elected|leader_lost|{'|'.join(TRANSFER_EVENTS)}) .*\bshard=(\d+)")


@contextmanager
def working(
    cluster: TestCluster, program: str, port: int, logs: Path, *, cluster_view: bool = False
) -> Iterator[Libraries]:
    if program.endswith("documents"):
        load_search_libraries(cluster)
    command = [str(go_program("jobs"))] if program == "go" else program.split()
    with ExitStack() as stack:
        libraries = {}
        for name in [name for name in PROGRAMS[program].split() if name.endswith(OF_CLUSTERS) is cluster_view]:
            libraries[name] = Library([*command, name, str(port)], logs / name)
            stack.callback(libraries[name].end)
        yield libraries


def load_search_libraries(cluster: TestCluster) -> None:
    """Makes the nodes import what their first index needs.

    While six programs start on the same cores, that can outlast redis-py's timeout. `test_search` uses new nodes.
    """
    node, schema = cluster.nodes[0], "v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    node.call("FT.CREATE", "first", "SCHEMA", *schema.split())
    wait_until(lambda: all("index_build_finished" in each.log() for each in cluster.nodes), "the index is built")
    node.call("FT.DROPINDEX", "first")


def has_deposed_leader(log: str) -> bool:
    """Whether a node's log shows that it lost the leadership of a shard while running, other than by a transfer."""
    last_event: dict[str, str] = {}
    for event, named_shard in LEADERSHIP_EVENT.findall(log):
        shard = "0" if event == "coordinator_cannot_reach_shard" else named_shard  # it names the unreachable shard
        if event == "leader_lost" and last_event.get(shard) not in TRANSFER_EVENTS:
            return True
        last_event[shard] = event
    return False


def is_expected_at_failover(cluster: TestCluster, name: str, error: str) -> bool:
    """Whether the library `name` may raise `error` although its own node has stayed up."""
    if SCRIPT_LOST.search(error):
        return any(has_deposed_leader(node.log()) for node in cluster.nodes)
    return name in AT_FAILOVER and error.startswith(AT_FAILOVER[name])


@pytest.fixture(params=PROGRAMS)
def program(request: pytest.FixtureRequest) -> str:
    if request.param == "go":
        go_program("jobs")  # a build beside the nodes would starve them of CPU
        return "go"
    command = request.param.split(maxsplit=1)[0]
    for needed in [command, *["node_modules"] * (command == "node")]:
        if not ((HERE / needed).exists() or shutil.which(needed)):
            pytest.skip(f"{needed} is missing: `make libraries` installs what can be had")
    return str(request.param)


@pytest.mark.parametrize("shards", [1, 3], ids=["one shard", "three shards"])
@pytest.mark.sample(release=len(PROGRAMS))
def test_libraries_keep_working_while_nodes_are_killed(tmp_path: Path, program: str, shards: int) -> None:
    """No library uses hash tags. The leader of shard 0 also coordinates the cross-shard commands."""
    with running_cluster(tmp_path / "cluster", shards=shards, **DEFAULT_TIMEOUT) as cluster:
        leader, node = cluster.leader(0), cluster.followers(0)[0]
        with working(cluster, program, node.port, tmp_path) as libraries:
            wait_for_progress(libraries)
            leader.kill()
            told = list(wait_for_progress(libraries).items())
            cluster.start()
            for name, errors in told + list(wait_for_progress(libraries).items()):
                assert all(is_expected_at_failover(cluster, name, error) for error in errors), (name, errors)
            node.kill()
            time.sleep(AWAY_S)
            cluster.start()
            for name, errors in wait_for_progress(libraries).items():
                print(f"{name}, while its node was away: {errors}")


@pytest.mark.parametrize("shards", [1, 3], ids=["one shard", "three shards"])
@pytest.mark.parametrize("program", SUBSCRIBERS, indirect=True)
@pytest.mark.sample(release=2)
def test_subscribing_libraries_do_not_notice_when_leaders_are_killed(tmp_path: Path, program: str, shards: int) -> None:
    with running_cluster(tmp_path / "cluster", shards=shards, **DEFAULT_TIMEOUT) as cluster, ExitStack() as stack:
        node, *others = cluster.nodes
        libraries = {}
        for name in SUBSCRIBERS[program]:
            libraries[name] = Library([*program.split(), name, str(node.port)], tmp_path / name)
            stack.callback(libraries[name].end)
        assert not wait_for_progress(libraries)
        logs = {name: (tmp_path / name).read_text() for name in libraries}
        for leader in islice(cycle(others), KILLS):
            cluster.transfer_leadership(leader)
            leader.kill()
            assert not wait_for_progress(libraries)
            cluster.start()
        assert {name: (tmp_path / name).read_text() for name in libraries} == logs
        assert "subscribers_disconnected" not in node.log()


@pytest.mark.parametrize("shards", [1, 3], ids=["one shard", "three shards"])
@pytest.mark.sample(release=2)
def test_libraries_fail_over_to_another_node_behind_a_load_balancer(tmp_path: Path, program: str, shards: int) -> None:
    with (
        running_cluster(tmp_path / "cluster", shards=shards, **DEFAULT_TIMEOUT) as cluster,
        running_haproxy(tmp_path, cluster.ports) as proxy,
        working(cluster, program, proxy.port, tmp_path) as libraries,
    ):
        wait_for_progress(libraries)
        for node in cluster.nodes:
            node.kill()
            for name, errors in wait_for_progress(libraries).items():
                print(f"{name}, behind a load balancer while {node.name} was away: {errors}")
            cluster.start()
            wait_for_progress(libraries)


@pytest.mark.parametrize("program", [each for each in PROGRAMS if OF_CLUSTERS in PROGRAMS[each]], indirect=True)
def test_cluster_view_clients_fail_over_to_other_nodes(tmp_path: Path, program: str) -> None:
    with (
        running_cluster(tmp_path / "cluster", **DEFAULT_TIMEOUT) as cluster,
        working(cluster, program, cluster.nodes[0].cluster_port, tmp_path, cluster_view=True) as libraries,
    ):
        cluster.wait_preferred_leaders()
        wait_for_progress(libraries)
        for node in cluster.nodes:
            node.kill()
            assert not wait_for_progress(libraries), f"while {node.name} was down"
            cluster.start()
