"""Tests real nodes with failing disks, full disks and clock jumps."""

from __future__ import annotations

import errno
import re
import shutil
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from respkv.admin.client import ClientError
from respkv.tunables import Tunables
from tests.crash import full_disk, inject
from tests.crash.inject import Injector
from tests.crash.isolated import isolated, unavailable_reason
from tests.crash.writers import assert_no_errors, check, on_other_nodes, wait_for_progress, writing
from tests.support.cluster import (
    ROOT,
    SHORT_TRANSFER_BACKOFF,
    NodeProcess,
    TestCluster,
    environment,
    running_cluster,
    wait_until,
)

HOUR_MS = 3_600_000
FULL_DISK_S = 500


class Faulty:
    """A running cluster whose disks and clocks can be made to fail."""

    def __init__(self, directory: Path) -> None:
        # Without a read cache, every read goes to the file.
        options = {"READ_CACHE_BYTES": "0", "CLUSTER_FOLLOW_CLIENTS": "no"}
        self.cluster = TestCluster(directory, 3, 3, tunables=Tunables(**SHORT_TRANSFER_BACKOFF), **options)
        self.injectors = {node.name: Injector(node) for node in self.cluster.nodes}

    def heal(self) -> None:
        for injector in self.injectors.values():
            injector.heal_disk()
            injector.shift_clock(0)
        self.cluster.start()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Faulty]:
    faulty = Faulty(tmp_path_factory.mktemp("faulty") / "cluster")
    try:
        faulty.cluster.start()
        yield faulty
    finally:
        faulty.cluster.kill_all()


@pytest.fixture
def faulty(shared: Faulty) -> Faulty:
    shared.heal()
    shared.cluster.wait_preferred_leaders()
    return shared


def sync_of_the_journal(injector: Injector) -> None:
    injector.fail_syncs("journal")


def write_of_the_journal(injector: Injector) -> None:
    injector.fail_writes("journal", errno.EIO)


def write_of_the_data(injector: Injector) -> None:
    injector.fail_writes("shard-", errno.EIO)


def disk_full(injector: Injector) -> None:
    injector.fail_writes("", errno.ENOSPC)


@pytest.mark.parametrize("fails", [sync_of_the_journal, write_of_the_journal, write_of_the_data, disk_full])
def test_a_disk_failure_stops_the_node_and_loses_nothing(faulty: Faulty, fails: Callable[[Injector], None]) -> None:
    """The failed operation is never retried or acknowledged. After a restart the node reads the real disk state."""
    cluster = faulty.cluster
    victim = cluster.leader(0)
    with writing(cluster.nodes) as writers:
        fails(faulty.injectors[victim.name])
        wait_until(lambda: not victim.running, "the node stops")
        assert victim.process is not None
        assert victim.process.returncode == 1
        assert "node_failed" in victim.log()
        wait_for_progress(on_other_nodes(writers, victim))
        faulty.heal()
        wait_for_progress(writers)
    assert_no_errors(on_other_nodes(writers, victim))
    check(cluster, writers)


def test_fsync_errors_on_all_disks_at_once_lose_nothing_acknowledged(faulty: Faulty) -> None:
    cluster = faulty.cluster
    with writing(cluster.nodes) as writers:
        for injector in faulty.injectors.values():
            injector.fail_syncs("")
        wait_until(lambda: not cluster.running, "all nodes stop")
        faulty.heal()
        wait_for_progress(writers)
    check(cluster, writers)


def test_a_disk_failure_at_startup_prevents_the_start_until_the_disk_recovers(faulty: Faulty) -> None:
    victim = faulty.cluster.nodes[1]
    with faulty.cluster.nodes[0].client() as client:
        assert client.set("before", "x")
    for arm in (Injector.fail_syncs, Injector.fail_writes, Injector.fail_renames):
        victim.kill()
        arm(faulty.injectors[victim.name])
        victim.start()
        wait_until(lambda: not victim.running, "the node exits")
        assert victim.process is not None
        assert victim.process.returncode == 1
        faulty.injectors[victim.name].heal_disk()
        victim.start()
        faulty.cluster.wait_ready()
    faulty.cluster.assert_replicas_equal()


@pytest.mark.parametrize("at_the_start", [False, True], ids=["met by a read", "met at the start"])
def test_read_errors_are_treated_as_corruption_and_repaired(faulty: Faulty, at_the_start: bool) -> None:
    cluster = faulty.cluster
    victim = cluster.leader(0)
    injector, hits, log_bytes = faulty.injectors[victim.name], 0, victim.log_file.stat().st_size
    prefix = f"unreadable:{at_the_start}:"
    values = {key: key.encode() for key in cluster.keys_of_shard(0, 50, prefix)}
    with cluster.nodes[1].client() as client:
        client.mset(values)
    if at_the_start:
        victim.kill()
    hits = injector.hits
    injector.fail_reads("shard-0/")
    if at_the_start:
        victim.start()
    with cluster.nodes[(cluster.nodes.index(victim) + at_the_start) % 3].client() as client:
        for key, value in values.items():
            assert client.get(key) == value
        # After an election, reads reach the failing disk only when leadership has returned to its node.
        wait_until(lambda: injector.hits > hits or not client.mget(list(values)), "the injected fault is hit")
    injector.heal_disk()
    wait_until(lambda: "replica_repaired" in victim.log()[log_bytes:], "the node is repaired")
    assert "cannot be read" in victim.log()[log_bytes:]
    cluster.wait_ready()
    with victim.client() as client:
        assert client.mget(list(values)) == list(values.values())
    cluster.assert_replicas_equal()


def test_a_slow_disk_on_one_node_does_not_affect_clients_of_others(faulty: Faulty) -> None:
    """The majority does not wait for the slow node."""
    cluster = faulty.cluster
    victim = cluster.nodes[2]
    with writing(cluster.nodes) as writers:
        faulty.injectors[victim.name].slow_syncs(200)
        wait_for_progress(on_other_nodes(writers, victim), 50)
        faulty.heal()
        wait_for_progress(writers)
    for writer in on_other_nodes(writers, victim):
        assert writer.errors == []
    check(cluster, writers)


def test_low_disk_space_rejects_writes_as_not_applied_and_serves_reads(faulty: Faulty) -> None:
    """Works on any file system by requiring more headroom than exists, on every node because any may become leader."""
    cluster = faulty.cluster
    (key,) = cluster.keys_of_shard(0, 1, "room")
    with cluster.leader(0).client() as client, cluster.followers(0)[0].client() as other:
        assert client.set(key, "before")
        with _headroom(cluster, 1 << 49):
            for writer in (client, other):  # on the leader and through another node
                refusal = _refusal(writer, key, "never")
                assert re.fullmatch(r"MISCONF .* the command was not applied", refusal)
                assert writer.get(key) == b"before"
        wait_until(lambda: not _refusal(client, key, "after"), "writes resume")
        assert other.get(key) == b"after"
    cluster.assert_replicas_equal()


@contextmanager
def _headroom(cluster: TestCluster, size: int) -> Iterator[None]:
    """Makes every node reject writes during the block. A node notices a change at its next disk space check."""

    def require(headroom: int, refused: str) -> None:
        for node in cluster.nodes:
            node.call("CONFIG", "SET", "disk-headroom-bytes", str(headroom))
        wait_until(lambda: all(node.info()["writes_refused"] == refused for node in cluster.nodes), "a space check")

    try:
        require(size, "1")
        yield
    finally:
        require(1 << 20, "0")


def _refusal(client: redis.Redis, key: str, value: str) -> str:
    """Attempts a write and returns its error, if any."""
    try:
        client.set(key, value)
    except redis.ResponseError as error:
        return str(error)
    return ""


def test_nodes_with_really_full_disks_reject_writes_and_recover(tmp_path: Path) -> None:
    """Uses file systems of a few megabytes. Without permission to mount them, the two tests above have to suffice."""
    reason = unavailable_reason()
    if reason is not None:
        warnings.warn(
            f"no disk was really filled: {reason}; ENOSPC was only injected, by {Injector.injection_method()}",
            stacklevel=1,
        )
        assert shutil.disk_usage(tmp_path).free < 1 << 49  # the test above depends on this
        return
    command = isolated([sys.executable, "-m", full_disk.__name__, str(tmp_path / "disks")])
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment({}), timeout=FULL_DISK_S)
    assert done.returncode == 0, done.stdout + done.stderr


# -- clocks


@pytest.mark.parametrize("injection_method", ["library", "python"])
def test_both_injectors_can_shift_the_clock_and_fail_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, injection_method: str
) -> None:
    """Covers the preloaded library and its Python fallback, since the tests above may run with either."""
    if injection_method == "python":
        monkeypatch.setattr(inject, "library", lambda: None)
    elif inject.library() is None:
        warnings.warn("no C compiler: disk and clock faults come from a Python hook alone", stacklevel=1)
    with running_cluster(tmp_path / "cluster", nodes=1, shards=1, start=False) as cluster:
        [node] = cluster.nodes
        injector = Injector(node)
        cluster.start()
        injector.shift_clock(HOUR_MS)
        assert abs((int(node.call("TIME")[0]) - time.time()) * 1000 - HOUR_MS) < HOUR_MS / 10
        injector.fail_syncs("journal", skip=3)
        with node.client() as client:
            wait_until(lambda: not node.running or not client.set("x", "x"), "the node stops because its disk failed")
        assert injector.hits >= 1
        assert "Input/output error" in node.log()


def is_stored(node: NodeProcess, key: str) -> bool:
    """Whether `key` has a record, which an expired key has until its removal is applied."""
    try:
        node.call("DEBUG", "OBJECT", key)
    except ClientError as error:
        if str(error) != "ERR no such key":
            raise
        return False
    return True


def test_an_expired_key_stays_expired_when_clocks_jump_back_and_leaders_change(faulty: Faulty) -> None:
    cluster = faulty.cluster
    keys = [cluster.keys_of_shard(shard, 1, "gone")[0] for shard in range(3)]
    with cluster.nodes[0].client() as client:
        for key in keys:
            assert client.set(key, "x", px=200)
        wait_until(lambda: not any(client.exists(key) for key in keys), "they expire")
    for node in cluster.nodes:  # an expiry that is not in the log yet would be judged by the next leader's clock
        wait_until(lambda node=node: not any(is_stored(node, key) for key in keys), "their removal is applied")
    for injector in faulty.injectors.values():
        injector.shift_clock(-HOUR_MS)
    for _ in range(2):
        for node in cluster.nodes:
            with node.client() as client:
                assert [client.get(key) for key in keys] == [None] * 3
        cluster.leader(0).stop()
        cluster.start()
    cluster.assert_replicas_equal()


def test_a_follower_whose_clock_is_ahead_expires_nothing(faulty: Faulty) -> None:
    """Only leaders read the clock, and the time they read is replicated."""
    cluster = faulty.cluster
    keys = [cluster.keys_of_shard(shard, 1, "ahead")[0] for shard in range(3)]
    follower = cluster.nodes[2]
    terms = {shard: fields["term"] for shard, fields in follower.shards().items() if fields["role"] == "follower"}
    with follower.client() as client:
        for key in keys:
            assert client.set(key, "x", ex=600)
        faulty.injectors[follower.name].shift_clock(HOUR_MS)
        time.sleep(0.3)
        for shard, term in terms.items():
            is_intact = client.get(keys[shard]) == b"x" and client.ttl(keys[shard]) > 500
            assert is_intact or follower.shards()[shard]["term"] != term  # an election may have made it the leader
    faulty.injectors[follower.name].shift_clock(0)


def test_backward_clock_jumps_do_not_shorten_or_undo_acknowledged_writes(faulty: Faulty) -> None:
    cluster = faulty.cluster
    keys = [cluster.keys_of_shard(shard, 1, "kept")[0] for shard in range(3)]
    with cluster.nodes[0].client() as client:
        for key in keys:
            assert client.set(key, "x", ex=600)
        for injector in faulty.injectors.values():
            injector.shift_clock(-HOUR_MS)
        for key in keys:
            assert client.set(key + "later", "y", ex=600)
            assert 0 < client.ttl(key + "later") <= 600
    cluster.leader(1).kill()
    cluster.start()
    for node in cluster.nodes:
        with node.client() as client:
            assert all(500 < client.ttl(key) <= 600 for key in keys)
            assert client.mget([key + "later" for key in keys]) == [b"y"] * 3
    cluster.assert_replicas_equal()
