"""`respkv recover` can be killed before any of its writes, and copes with survivors whose files are corrupt."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.cli import recover as command
from respkv.cluster import map_store
from respkv.node.identity import manifest
from respkv.raft import identity, journal_reader
from respkv.raft.configuration import CONFIGURATION
from respkv.raft.segment import list_segments
from tests.crash.harness.directories import replace_directory, save
from tests.crash.harness.survivors import fill, has_alice, start, voters
from tests.released.version import single
from tests.support.cluster import TestCluster, running_cluster, wait_until
from tests.support.fault_disk import FaultDisk
from tests.support.recovery import KEYS, read_keys, recover

FLAGS = command.Flags(save_summary=None, summaries=(), recreate_lost_shards=False, yes=True)


class Killed(BaseException):
    """Stands for SIGKILL."""


def dying_disk(count: int) -> FaultDisk:
    """Returns a disk that performs `count` changes, and then none at all, not even those of exception handlers."""
    disk = FaultDisk()
    # A write at offset 0 fills a temporary file, which has no effect until it is renamed.
    disk.fail("write rename unlink", Killed(), when=lambda call: call.method != "write" or call.offset, skip=count)
    return disk


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> TestCluster:
    """A killed cluster with two shards. A copy of each directory is in the directory `saved` next to it."""
    small = {"JOURNAL_SEGMENT_BYTES": "64kb", "SEGMENT_BYTES": "64kb"}
    with running_cluster(tmp_path_factory.mktemp("cluster"), shards=2, **small) as cluster:
        fill(cluster)
        cluster.kill_all()
    (cluster.directory / "saved").mkdir()
    for node in cluster.nodes:
        save(node.directory, cluster.directory / "saved" / node.name)
    return cluster


@pytest.fixture
def cluster(stopped: TestCluster) -> Iterator[TestCluster]:
    reset(stopped)
    yield stopped
    stopped.kill_all()


def reset(cluster: TestCluster) -> None:
    for node in cluster.nodes:
        replace_directory(node, cluster.directory / "saved" / node.name)


def outcome(directories: list[Path]) -> list[Any]:
    """Returns the state of recovered directories, without random ids and repeated configuration entries."""
    maps = [stored.map for stored in map(map_store.read, directories) if stored]
    assert len({each.cluster for each in (*maps, *filter(None, map(manifest.read, directories)))}) == 1
    state: list[Any] = [(each.topology, each.removed, each.former_clusters) for each in maps]
    for directory in directories:
        known = identity.read(directory / "journal")
        assert known is not None
        state.append(sorted(path.name for path in directory.glob("shard-?")))
        state.append((journal_reader.read_tombstones(directory / "journal").keys(), known.met))
        for shard, log in journal_reader.read_logs(directory / "journal")[0].items():
            assert known.configurations[shard].at == log.last_index
            state.append([entry for entry in log if entry[0][0] != CONFIGURATION])
    return state


@pytest.mark.campaign
def test_a_second_run_completes_an_interrupted_one(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    n1, n2, _ = cluster.nodes
    directories = [n1.directory, n2.directory]
    monkeypatch.setattr(command.log, "setup", lambda _level: None)

    def is_killed_after(count: int) -> bool:
        reset(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(command, "Disk", lambda: dying_disk(count))
            try:
                assert command.run(directories, FLAGS) == 0
            except Killed:
                return True
        return False

    assert not is_killed_after(1000)
    expected = outcome(directories)
    for count in itertools.takewhile(is_killed_after, itertools.count()):
        assert command.run(directories, FLAGS) == 0
        assert outcome(directories) == expected, count

    assert is_killed_after(count // 2)
    assert "`respkv recover` was interrupted" in n2.startup_error()
    assert "Resuming" in recover(*directories)
    start(n1, n2)
    wait_until(lambda: voters(n1) == [{"n1", "n2"}] * 2, "the other survivor is refilled")
    assert read_keys(n2) == KEYS


def test_a_corrupt_replica_is_passed_over_and_data_without_a_journal_is_used(cluster: TestCluster) -> None:
    n1, n2, _ = cluster.nodes
    for file in (n1.directory / "shard-0").glob("*.data"):
        file.write_bytes(b"x" * file.stat().st_size)
    for _, file in list_segments(n2.directory / "journal"):
        file.write_bytes(b"x" * file.stat().st_size)
    output = recover(n1.directory, n2.directory, "--yes")
    assert "its replica of shard 0 is unusable" in output
    assert "the journal is corrupt" in output
    assert "shard 0: keep the replica on n2" in output
    start(n1, n2)
    wait_until(lambda: voters(n1) == [{"n1", "n2"}] * 2, "both replicas are refilled")
    assert read_keys(n1) == KEYS
    assert has_alice(n1)


@pytest.mark.campaign
def test_a_copy_of_an_unchanged_cluster_runs_alone_or_is_recovered(cluster: TestCluster, tmp_path: Path) -> None:
    n2 = cluster["n2"]
    backup = save(n2.directory, tmp_path / "backup")
    with single(shutil.copytree(backup, tmp_path / "inspect")) as alone:
        assert read_keys(alone) == KEYS
    assert "two directories belong to node n2" in recover(backup, n2.directory, "--yes", status=1)
    (tmp_path / "empty.json").write_text("[]")
    assert "not a file that" in recover(backup, "--summaries", tmp_path / "empty.json", "--yes", status=2)
    sizes = {file: file.stat().st_size for file in backup.glob("shard-*/*.data")}
    recover(backup, "--yes")
    assert {file: file.stat().st_size for file in sizes} == sizes
    replace_directory(n2, backup)
    start(n2)
    assert read_keys(n2) == KEYS
