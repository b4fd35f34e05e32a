"""Tests restarts on an existing directory: clean shutdown, catch-up of lagging nodes, and the directory lock."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from respkv.constants.tunables import Tunables
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.support.cluster import (
    DEFAULT_OPTIONS,
    ROOT,
    START_S,
    TestCluster,
    environment,
    free_ports,
    running_cluster,
    wait_until,
)
from tests.support.wire import Wire


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """A cluster with so small a journal that a node that missed a few MB needs a snapshot."""
    options = {"JOURNAL_KEEP_BYTES": "1mb", "JOURNAL_SEGMENT_BYTES": "1mb", "SEGMENT_BYTES": "4mb"}
    tunables = Tunables(spool_data_multiple=0)
    with running_cluster(tmp_path_factory.mktemp("restart"), tunables=tunables, **options) as cluster:
        yield cluster


def test_a_node_that_missed_more_than_the_journal_keeps_catches_up_by_snapshot(cluster: TestCluster) -> None:
    missing = cluster.nodes[1]
    missing.kill()
    value = bytes(range(256)) * 256
    with cluster.nodes[0].client() as client:
        for number in range(240):
            assert client.set(f"much:{number}", value + b"%d" % number)

    def are_entries_gone() -> bool:
        """A log spool that exceeds its limit is dropped only at the next trim, and could serve `missing` until then."""
        shards = [shard for node in cluster.running for shard in node.shards().values()]
        return all(int(shard["log_bytes"]) < 2 << 20 and shard["log_spool_bytes"] == "0" for shard in shards)

    wait_until(are_entries_gone, "the journals are trimmed, and the log spools dropped")
    missing.start()
    with writing(cluster.nodes, 1) as writers:  # the snapshot hides the outcome of the writes that `missing` forwards
        cluster.wait_ready()
        wait_until(lambda: "snapshot_installed" in missing.log(), "the node installs a snapshot")
        wait_for_progress(writers)
    check(cluster, writers)
    with missing.client() as client:
        assert client.mget("much:0", "much:239") == [value + b"0", value + b"239"]
    missing.kill()  # an installed snapshot must be as durable as a write
    missing.start()
    cluster.wait_ready()
    cluster.assert_replicas_equal()


def test_a_node_with_a_corrupt_journal_is_repaired_while_the_others_serve(cluster: TestCluster) -> None:
    victim, *others = cluster.nodes
    with writing(others) as writers, Wire(others[0].port) as subscriber:
        subscriber("SUBSCRIBE news")
        assert victim.stop() == 0
        assert others[1].call("PUBLISH", "news", "a peer has left") == 1
        assert subscriber.reply()[2] == b"a peer has left"
        oldest = min((victim.directory / "journal").glob("*.journal"))
        content = bytearray(oldest.read_bytes())
        content[90] ^= 4
        oldest.write_bytes(content)
        logged = len(victim.log())
        victim.start()
        wait_until(lambda: "journal_salvaged" in victim.log()[logged:], "the journal is salvaged")
        cluster.wait_ready()
        wait_for_progress(writers)
    assert "replica_damaged" in victim.log()[logged:]
    check(cluster, writers)


def test_a_second_process_on_the_same_directory_is_refused(cluster: TestCluster) -> None:
    node = cluster.nodes[0]
    others = {name: str(free_ports(1)) for name in ("PORT", "CLUSTER_PORT", "PEER_PORT")}
    command = [sys.executable, "-m", "respkv", "server", "--config", str(node.directory / "respkv.toml")]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=environment(others), check=False
    )
    assert done.returncode == 1
    assert "node_cannot_start" in done.stderr
    assert "Stop that process" in done.stderr
    assert "Traceback" not in done.stderr
    assert node.answers()


@contextmanager
def supervisor(directory: Path) -> Iterator[subprocess.Popen[str]]:
    """Runs `respkv cluster`. SIGTERM at the end must stop it and its nodes with status 0."""
    command = [sys.executable, "-m", "respkv", "cluster", str(directory)]
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT, env=environment(DEFAULT_OPTIONS)
    )
    try:
        assert process.stdout is not None
        assert any("ready:" in line for line in process.stdout)
        yield process
        process.terminate()
        output, _ = process.communicate(timeout=START_S)
        assert process.returncode == 0, output
        assert "killed" not in output
    finally:
        process.kill()
        process.wait(10)


def test_respkv_cluster_keeps_its_data_across_a_restart(tmp_path: Path) -> None:
    cluster = TestCluster(tmp_path / "cluster")
    for round_ in range(2):
        with supervisor(cluster.directory), redis.Redis(port=cluster.port + round_) as client:
            wait_until(client.ping, "the cluster answers")
            if round_ == 0:
                assert client.mset({f"kept:{number}": number for number in range(500)})
                assert client.set("kept:ttl", "x", ex=1000)
            assert client.dbsize() == 501
            assert client.mget("kept:0", "kept:499") == [b"0", b"499"]
            assert 900 < client.ttl("kept:ttl") <= 1000
