"""Tests real nodes with failing and full disks."""

from __future__ import annotations

import errno
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.crash.harness import full_disk, full_follower, inject
from tests.crash.harness.inject import Injector
from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.support.cluster import ROOT, SHORT_TRANSFER_BACKOFF, TestCluster, environment, running_cluster, wait_until
from tests.support.write_log import assert_no_errors, on_other_nodes

HOUR_MS = 3_600_000
FULL_DISK_S = 500


class Faulty:
    """A running cluster whose disks can be made to fail."""

    def __init__(self, directory: Path) -> None:
        # Without a read cache, every read goes to the file.
        options = {"READ_CACHE_BYTES": "0", "CLUSTER_FOLLOW_CLIENTS": "no"}
        self.cluster = TestCluster(directory, 3, 3, tunables=Tunables(**SHORT_TRANSFER_BACKOFF), **options)
        self.injectors = {node.name: Injector(node) for node in self.cluster.nodes}

    def heal(self) -> None:
        for injector in self.injectors.values():
            injector.heal_disk()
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


@pytest.mark.sample(1)
@pytest.mark.parametrize("fails", [sync_of_the_journal, write_of_the_journal, write_of_the_data])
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


@pytest.mark.sample(1)
@pytest.mark.parametrize("where", ["", "shard-"], ids=["all files", "data files"])
def test_a_full_disk_halts_the_replicas_until_there_is_space_and_loses_nothing(faulty: Faulty, where: str) -> None:
    cluster = faulty.cluster
    victim = cluster.leader(0)
    with writing(cluster.nodes) as writers:
        faulty.injectors[victim.name].fail_writes(where, errno.ENOSPC)
        wait_until(lambda: victim.info()["degraded"] == "disk", "the node is degraded")
        wait_for_progress(writers)
        faulty.injectors[victim.name].heal_disk()
        wait_until(lambda: not victim.info()["degraded"], "the node recovers")
        wait_for_progress(writers)
    check(cluster, writers)


@pytest.mark.campaign
def test_fsync_errors_on_all_disks_at_once_lose_nothing_acknowledged(faulty: Faulty) -> None:
    cluster = faulty.cluster
    with writing(cluster.nodes) as writers:
        for injector in faulty.injectors.values():
            injector.fail_syncs("")
        wait_until(lambda: not cluster.running, "all nodes stop")
        faulty.heal()
        wait_for_progress(writers)
    check(cluster, writers)


@pytest.mark.campaign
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


@pytest.mark.sample(1)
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


@pytest.mark.campaign
def test_nodes_with_really_full_disks_reject_writes_and_recover(tmp_path: Path) -> None:
    """Uses file systems of a few megabytes. Without permission to mount them, injected errors have to suffice."""
    reason = unavailable_reason()
    if reason is not None:
        warnings.warn(
            f"no disk was really filled: {reason}; ENOSPC was only injected, by {Injector.injection_method()}",
            stacklevel=1,
        )
        return
    command = isolated([sys.executable, "-m", full_disk.__name__, str(tmp_path / "disks")])
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment({}), timeout=FULL_DISK_S)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.campaign
@pytest.mark.parametrize(("engine", "shards"), [("bitcask", 1), ("bitcask", 3), ("rocksdb", 1), ("rocksdb", 3)])
def test_a_follower_survives_a_really_full_disk_and_catches_up(tmp_path: Path, engine: str, shards: int) -> None:
    if (reason := unavailable_reason()) is not None:
        warnings.warn(f"no disk was really filled: {reason}; tests/scenarios simulates one", stacklevel=1)
        return
    command = isolated([sys.executable, "-m", full_follower.__name__, str(tmp_path / "disks"), engine, str(shards)])
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment({}), timeout=FULL_DISK_S)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.campaign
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
