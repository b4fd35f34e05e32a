"""Real nodes whose wall clocks were wrong and have been corrected."""

from __future__ import annotations

import shutil
import subprocess
import time
from contextlib import contextmanager

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.transfer import files
from respkv.constants.tunables import Tunables
from respkv.keyspace import rdb
from tests.crash.harness.inject import Injector
from tests.support.archiving import archiving
from tests.support.cluster import running_cluster, wait_until

HOUR_MS = 3_600_000


@contextmanager
def corrected(directory, nodes, error_ms):
    """Yields a node of a cluster that has started, and written, with clocks that were wrong by `error_ms`."""
    with running_cluster(directory, nodes, 1, start=False, tunables=Tunables(clock_jump_accepted_after_s=3)) as cluster:
        injectors = [Injector(node) for node in cluster.nodes]
        for injector in injectors:
            injector.shift_clock(error_ms)
        cluster.start()
        node = cluster.leader(0)
        node.call("SET", "first", "1")
        for injector in injectors:
            injector.shift_clock(0)
        wait_until(lambda: "clock_jumped" in node.log(), "the leader knows of the correction")
        yield node


def wait_until_accepted(node):
    wait_until(lambda: "time_jumped" in node.log(), "the correction is accepted")


@pytest.mark.sample(1)
@pytest.mark.parametrize("nodes", [3, 1])
@pytest.mark.parametrize("error_ms", [-2 * HOUR_MS, 8 * HOUR_MS])
def test_a_lock_that_is_taken_after_the_correction_lasts(tmp_path, nodes, error_ms):
    with corrected(tmp_path, nodes, error_ms) as node:
        assert node.call("SET", "lock", "first", "NX", "EX", "3600") == b"OK"
        assert int(node.call("XADD", "stream", "*", "f", "v").split(b"-")[0]) == pytest.approx(
            1000 * time.time(), abs=60_000
        )
        wait_until_accepted(node)
        assert 3500 < node.call("TTL", "lock") <= 3600


def ttls_in(path):
    keys = [item for item in files.read(path.read_bytes()) if isinstance(item, files.Key)]
    expiries = {key.name: key.expire_ms for key in keys if key.expire_ms}
    expiries |= {field: at_ms for key in keys for field, at_ms in rdb.load(key.payload, 1 << 20).expiries.items()}
    return {name: at_ms / 1000 - time.time() for name, at_ms in expiries.items()}


def test_the_tools_carry_unix_times_out_of_a_shard_that_is_ahead_and_into_it(tmp_path):
    def operate(*words):
        done = node.operate(*map(str, words))
        assert done.returncode == 0, done.stderr

    half_an_hour = pytest.approx({b"session": 1700, b"field": 1700}, abs=101)
    with corrected(tmp_path / "cluster", 1, 8 * HOUR_MS) as node:
        wait_until_accepted(node)
        node.call("SET", "session", "v", "EX", "1800")
        node.call("HSETEX", "hash", "EX", "1800", "FIELDS", "1", "field", "v")
        operate("export", export := tmp_path / "export.rdb")
        assert ttls_in(export) == half_an_hour
        if shutil.which("redis-cli"):
            command = ["redis-cli", "-h", node.host, "-p", str(node.port), "--rdb", str(tmp_path / "sync.rdb")]
            subprocess.run(command, capture_output=True, check=True, timeout=120)
            assert ttls_in(tmp_path / "sync.rdb") == half_an_hour
        (tmp_path / "archive").mkdir()
        with archiving(DirectoryDestination(tmp_path / "archive"), node) as archiver:
            archiver.wait()
        for words in ("import", export), ("restore", tmp_path / "archive"):
            node.call("FLUSHALL")
            operate(*words)
            found = {
                b"session": node.call("TTL", "session"),
                b"field": node.call("HTTL", "hash", "FIELDS", "1", "field")[0],
            }
            assert found == half_an_hour
