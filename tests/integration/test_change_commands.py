"""CLUSTER CHANGE and the commands `respkv node`, `shard` and `change` with real processes.

`tests/crash/test_change_commands.py` covers nodes that fail during a change.
"""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from respkv.admin.client import ClientError
from respkv.cluster.map import NEWEST_VERSION
from tests.support.cluster import ROOT, START_S, NodeProcess, TestCluster, environment, running_cluster, wait_until

pytestmark = pytest.mark.slow


def status(node: NodeProcess) -> Any:
    return json.loads(node.call("CLUSTER", "CHANGE", "STATUS"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Three nodes in the zones a, a and b, with one shard on n1. The tests leave it in that state."""
    directory = tmp_path_factory.mktemp("change")
    with running_cluster(directory, shards=1, replicas=1, start=False, REQUIREPASS="pw", APPENDFSYNC="no") as cluster:
        for node, zone in zip(cluster.nodes, "aab", strict=True):
            node.options["ZONE"] = zone
        cluster.start()
        wait_until(
            lambda: all(status(node)["version"] == NEWEST_VERSION for node in cluster.nodes), "the version is raised"
        )
        cluster["n1"].call("SET", "key", "value")
        yield cluster


def test_status_shows_nodes_zones_and_shards(cluster: TestCluster) -> None:
    found = json.loads(cluster.operate("change", "status", "--json", through=cluster["n3"]).stdout)
    assert [(node["id"], node["zone"], node["is_alive"]) for node in found["nodes"]] == [
        ("n1", "a", True),
        ("n2", "a", True),
        ("n3", "b", True),
    ]
    assert (found["shards"][0]["leader"], found["shards"][0]["voters"], found["change"]) == ("n1", ["n1"], None)
    assert "no change is running" in cluster.operate("change", "status").stdout


def test_without_a_terminal_the_plan_is_only_printed(cluster: TestCluster) -> None:
    done = cluster.operate("shard", "replicas", "2")
    assert done.returncode == 2
    assert "--yes: required" in done.stderr
    assert "shard 0: copy to n3" in done.stdout  # the only node in another zone
    assert status(cluster["n1"])["change"] is None


def on_terminal(node: NodeProcess, typed: str, *words: str) -> tuple[int, str]:
    """Runs the command line with a terminal as its standard input and error, and returns its status and output."""
    master, slave = pty.openpty()
    try:
        os.write(master, typed.encode())
        done = subprocess.run(
            [sys.executable, "-m", "respkv", *words, "--url", f"{node.host}:{node.port}"],
            stdin=slave,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=START_S,
            cwd=ROOT,
            env=environment({}) | {"RESPKVCLI_AUTH": "pw", "FORCE_COLOR": "1", "TERM": "xterm"},
            check=False,
        )
    finally:
        os.close(master)
        os.close(slave)
    return done.returncode, done.stdout


def test_a_change_runs_after_confirmation_and_can_be_repeated(cluster: TestCluster) -> None:
    node = cluster["n2"]  # it has no replica of shard 0
    code, output = on_terminal(node, "\n", "shard", "replicas", "3")
    assert code == 1
    assert "nothing was changed" in output
    code, output = on_terminal(node, "y\n", "shard", "replicas", "3")
    assert code == 0, output
    assert "share a zone" in output, output
    assert "shard replicas 3: done" in output, output
    assert sorted(status(node)["shards"][0]["voters"]) == ["n1", "n2", "n3"]
    assert "user=default" in next(line for line in node.log().splitlines() if "change_requested" in line)
    assert cluster.change("shard", "replicas", "3") == "every shard already has 3 replicas\n"
    cluster.change("shard", "replicas", "1")
    assert wait_until(lambda: node.call("GET", "key")) == b"value"


def test_a_refused_request_changes_nothing(cluster: TestCluster) -> None:
    node = cluster["n1"]
    before = status(node)["revision"]
    done = cluster.operate("node", "remove", "n9", "--yes")
    assert (done.returncode, done.stderr) == (1, "respkv: there is no node n9; the nodes are n1, n2, n3\n")
    for words, reason in [
        ("CONFIRM 0-00000000 REPLICAS 3", "TRYAGAIN the cluster has changed"),
        ("CONFIRM", "wrong number of arguments"),
        ("PLAN STATUS", "wrong number of arguments"),
        ("CANCEL NOW", "wrong number of arguments"),
        ("REPLICAS many", "not an integer"),
        ("REMOVE a/b", "the node id must be"),
        ("ADDRESS n2 127.0.0.1 70000 2 3", "a port must be"),
        ("ADDRESS n2 127.0.0.1 1 1 3", "must differ"),
    ]:
        with pytest.raises(ClientError, match=reason):
            node.call("CLUSTER", "CHANGE", *words.split())
    assert status(node)["revision"] == before
