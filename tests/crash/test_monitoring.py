"""`respkv status`, `respkv top`, the metrics and the local supervisor while the members of a real cluster change."""

from __future__ import annotations

import json
import os
import pty
import select
import shutil
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from respkv import Server
from respkv.admin.client import Address, Client
from respkv.admin.overview import Watcher
from respkv.admin.sample import sample_cluster
from respkv.cli import main
from respkv.cluster.map import NEWEST_VERSION
from tests.support.cluster import (
    DEFAULT_OPTIONS,
    ROOT,
    STOP_S,
    TestCluster,
    environment,
    free_ports,
    running_cluster,
    wait_until,
)

pytestmark = pytest.mark.campaign

RESPKV = [sys.executable, "-m", "respkv"]


def test_monitoring_follows_a_replacement_and_reports_a_lost_majority(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with running_cluster(tmp_path, nodes=2, shards=1, replicas=2) as cluster:
        watcher, metrics_port = Watcher(Address("127.0.0.1", cluster["n1"].port)), free_ports(1)

        def states() -> dict[str, str]:
            return {node["node"]: node["state"] for node in sample_cluster(watcher)["nodes"]}

        def metrics() -> str:
            with urlopen(f"http://127.0.0.1:{metrics_port}/metrics", timeout=STOP_S) as response:
                return str(response.read().decode())

        def status(user: str = "") -> tuple[int, str]:
            code = main(["status", "--json", "--url", f"redis://{user}127.0.0.1:{joined.port}"])
            return code, capsys.readouterr().out

        joined = cluster.join("n3", METRICS_PORT=str(metrics_port), ZONE="west")
        wait_until(lambda: states() == {"n1": "up", "n2": "up", "n3": "up"}, "the watcher sees the new node")
        joined.call("ACL", "SETUSER", "watcher", "on", ">w", "+info")
        wait_until(lambda: status("watcher:w@")[0] == 0, "a node without replicas passes, with only the right to INFO")

        cluster.change("node", "replace", "n1", "n3")
        wait_until(lambda: not cluster["n1"].running, "the removed node exits")
        wait_until(lambda: states() == {"n2": "up", "n3": "up"}, "the watcher continues through another node")
        assert 'respkv_shard_term{shard="0"}' in metrics()
        wait_until(lambda: 'member="n1"' not in metrics(), "the removed node's metrics disappear")

        cluster.join("n4")
        cluster.change("shard", "move", "0", "n3", "n4")
        wait_until(lambda: 'respkv_shard_term{shard="0"}' not in metrics(), "the dropped replica's metrics disappear")

        cluster["n2"].kill()
        wait_until(lambda: 'respkv_shard_has_majority{shard="0"} 0.0' in metrics(), "the metrics report the loss")
        assert 'respkv_member_up{member="n2"} 0.0' in metrics()
        wait_until(lambda: "`respkv recover`" in status()[1], "status points to recover")
        code, text = status()
        document = json.loads(text)
        assert (code, list(document["down_since"]), document["cluster"]["removed"]) == (1, ["n2"], ["n1"])
        assert document["nodes"][0]["zone"] == "west"


@contextmanager
def supervising(directory: Path, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    with output.open("w") as out:
        command = [*RESPKV, "cluster", str(directory)]
        process = subprocess.Popen(command, stdout=out, stderr=out, cwd=ROOT, env=environment(DEFAULT_OPTIONS))
    try:
        yield process
    finally:
        process.terminate()
        process.wait(STOP_S)


def test_the_supervisor_runs_joined_nodes_and_leaves_removed_nodes_stopped(tmp_path: Path) -> None:
    cluster, output = TestCluster(tmp_path / "data", nodes=2, shards=1, replicas=2), tmp_path / "out"
    first, second = cluster.nodes
    third = cluster.add_node("n3", through=second)
    third.directory = third.directory.rename(cluster.directory / "node-3")
    outsider = cluster.add_node("n4", through=second)

    def wait_for(text: str) -> None:
        wait_until(lambda: text in output.read_text(), f"the supervisor prints {text!r}")

    def change(*words: str) -> None:
        cluster.change(*words, through=second)

    def is_connected(name: str) -> bool:
        with Client(Address(second.host, second.port)) as client:
            nodes = json.loads(client.call("CLUSTER", "CHANGE", "STATUS"))["nodes"]
        return any(node["id"] == name and node["is_alive"] for node in nodes)

    try:
        with supervising(cluster.directory, output):
            wait_for("n3 up at")
            wait_until(lambda: is_connected("n3"), "n3 has joined")
            change("node", "replace", "n1", "n3")
            wait_for("n1 was removed from the cluster")
            assert "n1 down" not in output.read_text()

        log = first.log()
        with supervising(cluster.directory, output):
            wait_for("ready: 2 nodes, 1 shard, 2 replicas")
            assert "n1 was removed from the cluster" in output.read_text()
            assert first.log() == log
            outsider.start()
            wait_until(lambda: is_connected("n4"), "n4 has joined")
            change("shard", "replicas", "1")
            change("node", "replace", "n3", "n4")

        shutil.rmtree(first.directory)
        with supervising(cluster.directory, output) as supervisor:
            wait_for("ready: 2 nodes, 1 shard, 1 replica")
            assert not first.directory.exists()
            change("node", "remove", "n2")
            assert supervisor.wait(STOP_S) == 0
            assert "all nodes in this directory were removed" in output.read_text()
    finally:
        outsider.kill()


def test_q_ends_top_and_restores_the_terminal() -> None:
    controller, terminal = pty.openpty()
    settings, screen = termios.tcgetattr(terminal), bytearray()
    # `setsid` and the first `open` make the pseudoterminal the controlling terminal of `top`.
    shell = ["sh", "-c", f'exec "$@" <>{os.ttyname(terminal)} >&0 2>&0', "sh"]

    def read() -> bytearray:
        while select.select([controller], [], [], 0)[0]:
            screen.extend(os.read(controller, 1 << 16))
        return screen

    with Server() as server:
        command = [*shell, *RESPKV, "top", "--every", "3600", "--url", server.url]
        top = subprocess.Popen(command, start_new_session=True, cwd=ROOT, env=environment({}) | {"TERM": "xterm"})
        try:
            wait_until(lambda: b"cluster version %d" % NEWEST_VERSION in read(), "top draws its first screen")
            os.write(controller, b"xq")
            wait_until(lambda: read() and top.poll() is not None, "top exits")
            assert (top.returncode, termios.tcgetattr(terminal)) == (0, settings)
        finally:
            top.kill()
            top.wait()
            os.close(controller)
            os.close(terminal)
