"""Tests a live `respkv import` while target nodes are killed or the source server restarts.

Each write must be imported exactly once, or the import must end with an explanation.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import redis

import respkv
from tests.support.cluster import ROOT, free_ports, running_cluster, running_redis, wait_until

pytestmark = pytest.mark.campaign


def write(port: int, is_over: threading.Event) -> None:
    """Sends non-idempotent writes to a few keys in two databases. Some of them involve two keys."""
    first, second = redis.Redis(port=port), redis.Redis(port=port, db=3)
    number = 0
    while not is_over.wait(0.02):
        number += 1
        pipeline = first.pipeline()
        pipeline.incr(f"counter {number % 100}").lpush("list", number).xadd("stream", {"number": number})
        pipeline.append("text", "x").rpush("{tag}waiting", number).lmove("{tag}waiting", "{tag}done")
        pipeline.execute()
        second.incr("counter 1")
        if number % 20 == 0:
            first.delete(f"counter {number % 100}")
            first.rename("{tag}done", "{tag}old")


@pytest.mark.parametrize("nodes", [1, 3])
def test_an_import_continues_when_its_target_node_is_killed(tmp_path: Path, nodes: int) -> None:
    is_over = threading.Event()
    command = [sys.executable, "-m", "respkv"]
    with running_redis(tmp_path) as port, running_cluster(tmp_path / "cluster", nodes=nodes, shards=nodes) as cluster:
        theirs = redis.Redis(port=port)
        for start in range(0, 20_000, 1000):
            theirs.mset({f"key {number}": "x" * 500 for number in range(start, start + 1000)})
        theirs.rpush("long", *range(50_000))
        source, target = f"redis://127.0.0.1:{port}", f"127.0.0.1:{cluster.nodes[0].port}"
        writer = threading.Thread(target=write, args=(port, is_over))
        writer.start()
        process = subprocess.Popen([*command, "import", source, "--url", target], cwd=ROOT, stdout=subprocess.PIPE)
        try:
            first = cluster.nodes[0]
            wait_until(lambda: first.client().dbsize() > 2000, "some keys are imported")
            first.kill()  # during the copy
            if nodes == 1:
                first.start()
            assert process.stdout is not None
            while b"following" not in process.stdout.readline():
                assert process.poll() is None
            for node in cluster.nodes:
                if node.running:
                    node.kill()
                node.start()
                cluster.wait_ready()
        finally:
            is_over.set()
            writer.join()
        process.send_signal(signal.SIGINT)
        assert process.wait(100) == 0
        subprocess.run([*command, "compare", source, "--url", target], cwd=ROOT, check=True)


def follow(port: int, url: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "respkv", "import", f"redis://127.0.0.1:{port}", "--url", url]
    return subprocess.Popen(command, cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def wait_for(client: redis.Redis, count: bytes | None) -> None:
    wait_until(lambda: client.get("counter") == count, "later writes are replicated")


def test_an_import_continues_when_the_source_restarts(tmp_path: Path) -> None:
    """This includes a second restart, after which the source has a different replication history."""
    port, process = free_ports(1), None
    with respkv.Server() as server:
        ours = server.client()
        for restarts_left in (2, 1, 0):
            with running_redis(tmp_path, "--save", "3600 1000000", port=port):
                theirs = redis.Redis(port=port)
                for _ in range(1000):
                    theirs.incr("counter")
                process = process or follow(port, server.url)
                wait_for(ours, theirs.get("counter"))
                if restarts_left:
                    theirs.shutdown()
                else:
                    process.send_signal(signal.SIGINT)
                    assert process.wait(100) == 0
        assert ours.get("counter") == b"3000"


@pytest.mark.parametrize("keeps_data", [False, True])
def test_an_import_ends_when_the_source_was_killed(tmp_path: Path, keeps_data: bool) -> None:
    """The import cannot resume, whether or not the source kept its data. Data imported so far is kept."""
    option = ("--appendonly", "yes" if keeps_data else "no")
    with respkv.Server() as server:
        ours = server.client()
        with running_redis(tmp_path, *option) as port:
            theirs = redis.Redis(port=port)
            theirs.incr("counter")
            process = follow(port, server.url)
            for _ in range(1000):
                theirs.incr("counter")
            wait_for(ours, b"1001")
        with running_redis(tmp_path, *option, port=port):
            assert redis.Redis(port=port).incr("counter") == (1002 if keeps_data else 1)
            _, errors = process.communicate(timeout=100)
        assert process.returncode == 1
        assert "the source was restarted" in errors
        assert ours.get("counter") == b"1001"


def test_an_import_ends_when_the_source_is_killed_during_the_snapshot(tmp_path: Path) -> None:
    slowly = ("--rdb-key-save-delay", "100000")
    with respkv.Server() as server:
        with running_redis(tmp_path, *slowly) as port:
            theirs = redis.Redis(port=port)
            theirs.mset({f"key {number}": "x" for number in range(1000)})
            process = follow(port, server.url)
            wait_until(lambda: theirs.info("replication")["connected_slaves"] == 1, "a replica")
        _, errors = process.communicate(timeout=100)
        assert process.returncode == 1
        assert "has not sent all of its data" in errors
        assert server.client().dbsize() == 0
