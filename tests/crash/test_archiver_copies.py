"""The archiver of a copy of a cluster, as in a staging system or a rehearsal, is given the cluster's destination."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import Archive, ArchiveError
from respkv.admin.backup.timelines import read_timelines
from tests.crash.directories import save
from tests.support.archiving import QUICK, FaultyDirectory, archiving, backup_field, now_us, periods, restored, write
from tests.support.cluster import START_S, NodeProcess, wait_until
from tests.support.recovery import recover
from tests.support.running import stable_cluster

FORGETFUL = replace(QUICK, retention_s=0.2, shortens_now=True)


@pytest.fixture
def directory(tmp_path: Path) -> FaultyDirectory:
    return FaultyDirectory(tmp_path / "archive")


@pytest.fixture(params=["copied", "recovered"])
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[NodeProcess, NodeProcess]]:
    """A single node, and a copy of it that runs beside it."""
    with (
        stable_cluster(tmp_path / "production", 1, 2) as production,
        stable_cluster(tmp_path / "staging", 1, 2, start=False) as staging,
    ):
        production.stop()
        staging["n1"].directory.mkdir(parents=True, exist_ok=True)
        save(production["n1"].directory, staging["n1"].directory)
        if request.param == "recovered":
            recover(staging["n1"].directory, "--yes", "--force")
        production.start()
        staging.start()
        yield production["n1"], staging["n1"]


def continued(directory: FaultyDirectory) -> dict[int, list[int]]:
    archive = Archive(directory)
    return {number: sorted(each.continues) for number, each in read_timelines(archive, Listing.of(archive)).items()}


def wait_expired(directory: FaultyDirectory, timeline: int) -> None:
    """Waits until the retention has deleted the present moment from a timeline."""
    time_us = now_us()
    wait_until(lambda: any(each.timeline == timeline and each.from_us > time_us for each in periods(directory)))


def test_it_is_refused_while_the_cluster_is_archived(nodes, directory: FaultyDirectory) -> None:
    production, copy = nodes
    with archiving(directory, production) as first:
        first.wait()  # without any write, the copy's logs may still equal the archive's
        with archiving(directory, copy) as second, pytest.raises(ArchiveError, match="another archiver is writing"):
            second.outcome.result(START_S)
        assert "another archiver" in backup_field(copy, "problem")
        first.assert_holds(write(production))
    assert continued(directory) == {1: []}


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
