"""A key that is corrupt on every replica, as an operator meets it: in `status`, in the tools and in a backup."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

import pytest
import redis

from tests.sim.faults.corruption import value_of
from tests.support.alterations import flip_bit_in
from tests.support.cluster import environment, running_cluster, wait_until

OPTIONS = {"JOURNAL_KEEP_BYTES": "0", "JOURNAL_SEGMENT_BYTES": "64kb", "READ_CACHE_BYTES": "0"}
KEYS = [f"key:{number}" for number in range(20)]


@contextmanager
def archiver(path, node):
    words = [sys.executable, "-m", "respkv", "backup", "run", str(path), "--url", f"{node.host}:{node.port}"]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL, env=environment({})) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.campaign
@pytest.mark.parametrize(("nodes", "engine"), [(1, "bitcask"), (3, "rocksdb")])
def test_a_lost_key_is_named_and_restored_from_the_archive(tmp_path, nodes, engine):
    archive = tmp_path / "archive"
    with running_cluster(tmp_path, nodes, 1, replicas=nodes, ENGINE=engine, SEGMENT_BYTES="1mb", **OPTIONS) as cluster:
        node = cluster["n1"]
        client = node.client(db=3)
        client.mset({key: value_of(key) for key in KEYS})
        written = int(node.shards()[0]["last"])
        with archiver(archive, node):
            wait_until(lambda: node.operate("restore", str(archive), "--match", "none").returncode == 0, "a base copy")
        node.operate("backup", "forget")

        def is_trimmed(each):
            shard = each.shards()[0]
            return client.set("filler", bytes(5000)) and int(shard["last"]) - int(shard["log_entries"]) >= written

        wait_until(lambda: all(map(is_trimmed, cluster.running)), "no log has the value")
        for each in cluster.running:
            flip_bit_in(each.directory, value_of("key:5")[2000:2100])

        assert node.operate("verify").returncode == 3
        wait_until(lambda: '"key:5" in database 3' in node.operate("status").stdout, "status names the key")
        assert node.operate("status").returncode != 0
        with pytest.raises(redis.ResponseError, match="corrupt on disk"):
            client.get("key:5")
        assert client.mget(KEYS[6:]) == list(map(value_of, KEYS[6:]))
        export = node.operate("export", str(tmp_path / "export.rdb"))
        assert (export.returncode, "corrupt" in export.stderr) == (1, True)

        restore = node.operate("restore", str(archive), "--database", "3", "--match", "key:5", "--replace")
        assert restore.returncode == 0, restore.stderr
        assert client.get("key:5") == value_of("key:5")
        wait_until(lambda: node.operate("status").returncode == 0, "the cluster is healthy")
        assert node.operate("verify").returncode == 0
