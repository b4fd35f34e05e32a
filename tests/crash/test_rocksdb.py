"""Real nodes on the RocksDB engine under kills, lost writes, corruption and a full disk, and next to Bitcask nodes."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from respkv.cli import main
from respkv.constants.tunables import Tunables
from respkv.storage import opening
from tests.crash.harness import full_disk
from tests.crash.harness.directories import flip, is_repaired
from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.support.clock import LONG_S
from tests.support.cluster import (
    ROOT,
    SHORT_TRANSFER_BACKOFF,
    STABLE_LEADERS,
    STABLE_LINKS,
    NodeProcess,
    TestCluster,
    environment,
    running_cluster,
    wait_until,
)
from tests.support.recovery import recover

STRINGS = {b"key:%d" % number: random.Random(number).randbytes(1000) for number in range(1000)}  # incompressible
FIELDS = {b"field:%d" % number: b"%d" % number for number in range(2000)}


def fill(node: NodeProcess) -> None:
    with node.client() as client:
        client.mset(STRINGS)
        client.hset("hash", mapping=FIELDS)
        client.set("expiring", bytes(5000), ex=100_000)
        client.append("expiring", "delta")


def assert_filled(node: NodeProcess) -> None:
    with node.client() as client:
        assert sorted(client.keys("key:*")) == sorted(STRINGS)
        assert client.mget(STRINGS) == list(STRINGS.values())
        assert client.hgetall("hash") == FIELDS
        assert client.get("expiring") == bytes(5000) + b"delta"
        assert client.ttl("expiring") > 0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[TestCluster]:
    """Three filled replicas of one shard, whose logs are trimmed so that an empty replica needs a snapshot."""
    options = STABLE_LEADERS | {"ENGINE": "rocksdb", "JOURNAL_KEEP_BYTES": "100kb"}
    tunables = Tunables(**SHORT_TRANSFER_BACKOFF, **STABLE_LINKS)
    with running_cluster(tmp_path, shards=1, tunables=tunables, **options) as cluster:
        fill(cluster.nodes[0])
        wait_until(lambda: all(map(_is_trimmed, cluster.nodes)), "the logs are trimmed")
        yield cluster
        assert not [node.name for node in cluster.nodes if "Traceback" in node.log()]


def _is_trimmed(node: NodeProcess) -> bool:
    shard = node.shards()[0]
    return int(shard["last"]) - int(shard["log_entries"]) > 2


def test_killed_nodes_lose_no_acknowledged_write_and_one_survivor_can_be_recovered(cluster: TestCluster) -> None:
    with writing(cluster.nodes, per_node=1) as writers:
        wait_for_progress(writers, 300)
        cluster.kill_all()
        cluster.start()
        wait_for_progress(writers)
    check(cluster, writers)
    cluster.kill_all()
    survivor = cluster["n3"]
    assert main(["check", str(survivor.directory)]) == 0
    recover(survivor.directory, "--yes")
    survivor.start()
    cluster.wait_ready()
    assert_filled(survivor)
    check(cluster, writers)


def test_the_journal_replays_the_writes_that_a_power_failure_has_lost(tmp_path: Path) -> None:
    """The memtable is lost, and an interrupted flush has left a partial table file and a torn MANIFEST record."""
    never_sync = Tunables(data_sync_every_s=LONG_S, journal_idle_after_s=LONG_S)
    with running_cluster(tmp_path, 1, 1, tunables=never_sync, ENGINE="rocksdb") as cluster:
        (node,) = cluster.nodes
        shard = node.directory / "shard-0"
        node.call("MSET", "key:0", "overwritten", "key:deleted", "x")
        assert node.stop() == 0
        cluster.start()
        node.call("DEL", "key:deleted")
        fill(node)
        applied = int(node.shards()[0]["applied"])
        node.kill()
        (store,) = shard.glob("rocksdb-*")
        (store / "000999.sst").write_bytes(bytes(5000))
        with (store / (store / "CURRENT").read_text().strip()).open("ab") as manifest:
            manifest.write(b"\x12\x34\x56\x78\x40\x00\x01torn")
        assert 1 < opening.last_index(shard) < applied
        assert main(["check", str(node.directory)]) == 0
        cluster.start()
        assert_filled(node)


def test_a_flipped_bit_is_never_served_and_is_repaired(cluster: TestCluster) -> None:
    victim = cluster["n1"]
    assert victim.stop() == 0
    file = max(victim.directory.glob("shard-0/*/*.sst"), key=lambda file: file.stat().st_size)
    flip(file, file.stat().st_size // 2)
    assert main(["check", str(victim.directory)]) == 1
    victim.start()

    def is_found_by_reads() -> bool:
        assert_filled(victim)  # it reads its own files once leadership has returned to it
        return "replica_damaged" in victim.log()

    wait_until(is_found_by_reads, "the corruption is found")
    wait_until(lambda: "replica_repaired" in victim.log() and is_repaired(victim, 1), "the replica is repaired")
    assert file.name in victim.log()
    assert opening.engine_of(victim.directory / "shard-0") == "rocksdb"
    cluster.assert_replicas_equal()


@pytest.mark.campaign
def test_nodes_are_converted_one_by_one_and_refill_each_other_across_engines(cluster: TestCluster) -> None:
    n1, n2, n3 = cluster.nodes

    def convert(node: NodeProcess, engine: str) -> None:
        assert node.stop() == 0
        assert main(["convert", str(node.directory), "--to", engine]) == 0
        node.options["ENGINE"] = engine
        cluster.start()
        assert node.info()["engine"] == engine

    def refill(node: NodeProcess) -> None:
        assert node.stop() == 0
        shutil.rmtree(node.directory / "shard-0")
        logged = len(node.log())
        cluster.start()
        wait_until(lambda: "snapshot_installed" in node.log()[logged:] and is_repaired(node, 1), "it is refilled")
        assert opening.engine_of(node.directory / "shard-0") == node.options["ENGINE"]

    convert(n2, "bitcask")
    refill(n2)  # from RocksDB
    with writing([n3], per_node=1) as writers:
        convert(n1, "bitcask")
        wait_for_progress(writers)
    assert (writers[0].errors, writers[0].reconnects) == ([], 0)
    refill(n3)  # from Bitcask
    convert(n2, "rocksdb")
    check(cluster, writers)
    assert_filled(n3)
    cluster.wait_preferred_leaders()  # a leader skips the replicas to which it is not connected yet
    verified = cluster.operate("verify")
    assert verified.returncode == 0, verified.stdout + verified.stderr


@pytest.mark.campaign
def test_a_full_disk_refuses_writes_or_halts_the_replica_and_loses_nothing(tmp_path: Path) -> None:
    if (reason := unavailable_reason()) is not None:
        warnings.warn(f"no disk was really filled: {reason}; tests/contract covers failed flushes", stacklevel=1)
        return
    command = isolated([sys.executable, "-m", __name__, str(tmp_path)])
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment({}), timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr


def _fill_the_disk(directory: Path) -> None:
    """Runs a node on a small file system. It must be called inside `isolated`."""
    disk, value = full_disk.Disk(directory / "disk", 160), random.Random(0).randbytes(16_384)
    options = {"DIR": str(disk.path / "data"), "DISK_HEADROOM_BYTES": "128mb", "JOURNAL_KEEP_BYTES": "2mb"}
    tunables = Tunables(data_sync_every_s=0.5)
    with running_cluster(directory, 1, 1, tunables=tunables, ENGINE="rocksdb", **options) as cluster:
        (node,) = cluster.nodes
        keys = [f"k{number}" for number in range(full_disk.fill_up(node, value))]
        assert node.call("MGET", *keys[-100:], f"k{len(keys)}") == [value] * 100 + [None]
        assert node.call("DEL", *keys[100:]) == len(keys) - 100
        wait_until(lambda: full_disk.has_capacity(node) and full_disk.accepts_writes(node), "the space is reclaimed")

        node.call("CONFIG", "SET", "disk-headroom-bytes", "0")
        disk.fill()
        acknowledged = 0
        with node.client() as client:

            def has_halted() -> bool:
                nonlocal acknowledged
                try:
                    disk.fill()  # trimming the journal frees space
                    acknowledged = client.incr("counter")
                except redis.RedisError:
                    return "replica_halted" in node.log()
                return False

            wait_until(has_halted, "a failed flush halts the replica")
        disk.empty()
        wait_until(lambda: full_disk.accepts_writes(node), "writes resume")
        assert node.stop() == 0
        assert main(["check", str(disk.path / "data")]) == 0
        cluster.start()
        assert node.call("MGET", *keys[:101]) == [value] * 100 + [None]
        assert acknowledged <= int(node.call("GET", "counter") or 0) <= acknowledged + 1


if __name__ == "__main__":
    _fill_the_disk(Path(sys.argv[1]))
