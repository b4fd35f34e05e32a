"""The archiver of a copy of a cluster, as in a staging system or a rehearsal, is given the cluster's destination."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import Archive, ArchiveError
from respkv.admin.backup.timelines import read_timelines
from respkv.cli import backup_list
from tests.crash.harness.directories import replace_directory, save
from tests.support.archiving import QUICK, FaultyDirectory, archiving, backup_field, now_us, periods, restored, write
from tests.support.cluster import START_S, NodeProcess, TestCluster, wait_until
from tests.support.recovery import recover
from tests.support.running import stable_cluster

FORGETFUL = replace(QUICK, retention_s=0.2, shortens_now=True)


@pytest.fixture
def directory(tmp_path: Path) -> FaultyDirectory:
    return FaultyDirectory(tmp_path / "archive")


@pytest.fixture
def production(tmp_path: Path) -> Iterator[TestCluster]:
    with stable_cluster(tmp_path / "production", 1, 2) as cluster:
        yield cluster


@pytest.fixture
def staging(tmp_path: Path, production: TestCluster) -> Iterator[TestCluster]:
    with stable_cluster(tmp_path / "staging", 1, 2, start=False) as cluster:
        yield cluster


def copy_directory(production: TestCluster, staging: TestCluster) -> None:
    production.stop()
    staging["n1"].directory.mkdir(parents=True, exist_ok=True)
    save(production["n1"].directory, staging["n1"].directory)


@pytest.fixture(params=["copied", "recovered"])
def nodes(request: pytest.FixtureRequest, production, staging) -> tuple[NodeProcess, NodeProcess]:
    """A single node, and a copy of it that runs beside it."""
    copy_directory(production, staging)
    if request.param == "recovered":
        recover(staging["n1"].directory, "--yes", "--force")
    production.start()
    staging.start()
    return production["n1"], staging["n1"]


def continued(directory: FaultyDirectory) -> dict[int, list[int]]:
    archive = Archive(directory)
    return {number: sorted(each.continues) for number, each in read_timelines(archive, Listing.of(archive)).items()}


def wait_expired(directory: FaultyDirectory, timeline: int) -> None:
    """Waits until the retention has deleted the present moment from a timeline."""
    time_us = now_us()
    wait_until(lambda: any(each.timeline == timeline and each.from_us > time_us for each in periods(directory)))


@pytest.mark.sample(1)
def test_a_timeline_that_continues_no_other_gets_the_retention_of_the_archive(nodes, directory) -> None:
    for node, schedule in zip(nodes, (replace(QUICK, retention_s=1e7), QUICK), strict=True):
        with archiving(directory, node, schedule) as archiver:
            archiver.wait()
    assert continued(directory) == {1: [], 2: []}
    assert [each.logs[-1][1].retention.period_us for each in periods(directory)] == [10**13] * 2


@pytest.mark.sample(1)
def test_it_is_refused_while_the_cluster_is_archived(nodes, directory: FaultyDirectory) -> None:
    production, copy = nodes
    with archiving(directory, production) as first:
        first.wait()  # without any write, the copy's logs may still equal the archive's
        with archiving(directory, copy) as second, pytest.raises(ArchiveError, match="another archiver is writing"):
            second.outcome.result(START_S)
        assert "another archiver" in backup_field(copy, "problem")
        first.assert_holds(write(production))
    assert continued(directory) == {1: []}


@pytest.mark.sample(1)
def test_it_deletes_nothing_and_does_not_lock_the_cluster_out(nodes, directory: FaultyDirectory) -> None:
    production, copy = nodes
    with archiving(directory, production) as archiver:
        archiver.assert_holds(data := write(production))
    sizes = directory.sizes()
    write(copy)
    with archiving(directory, copy, FORGETFUL) as intruder:
        wait_expired(directory, 2)
        assert directory.sizes().items() >= sizes.items()
        with archiving(directory, production, replace(QUICK, base_every_s=1)) as archiver:
            data |= write(production)
            for node in nodes:
                wait_until(lambda node=node: "another archiver is writing timeline" in backup_field(node, "problem"))
            archiver.check_running()
            intruder.check_running()
    assert continued(directory) == {1: [], 2: []}
    assert restored(directory, periods(directory)[0]) == data


def test_a_timeline_expires_once_a_recovered_cluster_has_continued_it(
    tmp_path: Path, directory: FaultyDirectory
) -> None:
    with stable_cluster(tmp_path / "data", 1, 2) as cluster:
        with archiving(directory, node := cluster["n1"]) as archiver:
            archiver.assert_holds(data := write(node))
        cluster.stop()
        recover(node.directory, "--yes", "--force")
        cluster.start()
        with archiving(directory, node) as archiver:
            archiver.assert_holds(data, gaps=1)
        assert continued(directory) == {1: [], 2: [1]}
        with archiving(directory, node, FORGETFUL):
            wait_until(lambda: not any(name.startswith("000001/") for name in directory.sizes()))


def test_one_that_has_every_archived_write_neither_resumes_nor_continues(
    production, staging, directory: FaultyDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    with archiving(directory, production["n1"]) as archiver:
        archiver.assert_holds(write(production["n1"]))
    copy_directory(production, staging)
    staging.start()
    with archiving(directory, copy := staging["n1"]) as intruder:
        intruder.wait()
    assert continued(directory) == {1: [], 2: []}
    backup_list.run(str(directory.root), as_json=False)
    assert f"from the cluster at {copy.host}:{copy.port}\n    does not continue" in capsys.readouterr().out


@pytest.mark.campaign
def test_an_undone_recovery_expires_nothing(production, directory: FaultyDirectory, tmp_path: Path) -> None:
    with archiving(directory, node := production["n1"]) as archiver:
        archiver.assert_holds(data := write(node))
    production.stop()
    before = save(node.directory, tmp_path / "before-recovery")
    recover(node.directory, "--yes", "--force")
    production.start()
    with archiving(directory, node) as archiver:
        archiver.assert_holds(data, gaps=1)
    production.stop()
    replace_directory(node, before)
    production.start()
    with archiving(directory, node, FORGETFUL):
        wait_expired(directory, 3)
    assert continued(directory) == {1: [], 2: [1], 3: [1]}
    assert [each.timeline for each in periods(directory)] == [1, 2, 3]


@pytest.mark.campaign
def test_a_restored_directory_whose_last_entry_is_equal_resumes_nothing(
    directory: FaultyDirectory, tmp_path: Path
) -> None:
    with stable_cluster(tmp_path / "data", 1, 1) as cluster:
        with archiving(directory, node := cluster["n1"]) as archiver:
            archiver.assert_holds(write(node))
        cluster.stop()
        copy = save(node.directory, tmp_path / "copy")
        for _ in range(2):
            replace_directory(node, copy)
            cluster.start()
            write(node, 1)
            cluster.stop()
            cluster.start()  # the last entry is now the first of a term, which has no timestamp
            with archiving(directory, node) as archiver:
                archiver.wait()
            cluster.stop()
    assert continued(directory) == {1: [], 2: []}
