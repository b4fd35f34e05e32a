"""The backup archive of a released version can be restored and continued."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from respkv.admin.backup.archiver import Schedule
from respkv.admin.backup.directory import DirectoryDestination
from tests.released import datatypes
from tests.released.checks import assert_holds, change, wait_raised
from tests.released.version import (
    CURRENT,
    RELEASES,
    VERSIONS,
    Program,
    Version,
    cluster,
    restart,
    since,
    single,
    variant,
)
from tests.sim.faults.corruption import value_of
from tests.support.archiving import ArchiverProcess, archiving, backup_field, periods, wait_restorable, write
from tests.support.cluster import NodeProcess, wait_until

WITH_ARCHIVE = [version for version in VERSIONS if version.is_at_least("0.3.0")]


def restore(archive: Path, node: NodeProcess, *flags: str) -> None:
    done = node.operate("restore", str(archive), *flags)
    assert done.returncode == 0, done.stderr
    node.call("SCRIPT", "LOAD", datatypes.SCRIPT)  # a backup does not include the script cache


@pytest.mark.parametrize("version", [WITH_ARCHIVE[0], *map(variant, WITH_ARCHIVE[1:-1]), WITH_ARCHIVE[-1]], ids=str)
def test_the_newest_and_an_earlier_point_are_restored(version: Version, tmp_path: Path) -> None:
    archive, contents = version.unpack("archive", tmp_path), version.contents()
    CURRENT.python("-m", "respkv", "backup", "verify", str(archive))
    with single(tmp_path / "newest") as node:
        restore(archive, node, "--users")
        assert_holds(node, contents["resharded"])
    with single(tmp_path / "earlier", ENGINE="rocksdb") as node:
        restore(archive, node, "--users", "--at", f"{contents['archive']['unchanged_at_us'] / 1e6:.6f}")
        assert_holds(node, contents["cluster"])


@since("0.3.0")
def test_the_current_archiver_resumes_the_timeline_after_the_upgrade(version: Version, tmp_path: Path) -> None:
    released = version.program(tmp_path / "program")
    destination = DirectoryDestination(tmp_path / "archive", creates=True)
    with single(tmp_path / "data", released) as node:
        with ArchiverProcess(str(destination), tmp_path / "archiver.log", root=released.root) as old:
            old.start(node)
            data = write(node)
            wait_restorable(destination, old.check_running)
            old.signal(signal.SIGTERM)
            assert old.exit_status() == 0
        data |= write(node)
        assert node.stop() == 0
        CURRENT.run(node)
        node.start()
        data |= write(node)
        with archiving(destination, node) as archiver:
            archiver.assert_holds(data, gaps=0)


@pytest.mark.campaign
@pytest.mark.parametrize("version", [RELEASES["0.3.0"]], ids=str)
def test_an_archive_without_addresses_is_continued_on_other_ports(version: Version, tmp_path: Path) -> None:
    """Later releases record the nodes' addresses, so a cluster on other ports counts as a copy."""
    archive = version.unpack("archive", tmp_path)
    with cluster(version.unpack("resharded", tmp_path), start=False) as nodes:
        nodes.shard_ids = [0, 2, 3]
        nodes.start()
        wait_raised(nodes.nodes)
        for node in nodes.nodes:  # the archiver uses the ports in the stored cluster map
            nodes.change("node", "address", node.name, f"{node.host}:{node.port}")
        with archiving(DirectoryDestination(archive), nodes["n1"]) as archiver:
            expected = change(nodes["n1"], version.contents()["resharded"])
            archiver.wait()
    with single(tmp_path / "restored") as node:
        restore(archive, node)
        assert_holds(node, expected)


@pytest.mark.campaign
@pytest.mark.parametrize("archiver_is", ["released", "current"])
def test_an_archiver_runs_through_a_rolling_upgrade(released: Program, archiver_is: str, tmp_path: Path) -> None:
    destination = DirectoryDestination(tmp_path / "archive", creates=True)
    root = (released if archiver_is == "released" else CURRENT).root
    with (
        cluster(tmp_path / "cluster", released) as nodes,
        ArchiverProcess(str(destination), tmp_path / "archiver.log", root=root) as archiver,
    ):
        archiver.start(nodes["n1"])
        datatypes.write(nodes["n1"], documents=True, filters=True)
        wait_restorable(destination, archiver.check_running)
        for number, node in enumerate(nodes.nodes, 1):
            restart(nodes, node, CURRENT)
            datatypes.modify(node, number)
        wait_restorable(destination, archiver.check_running)
        expected = datatypes.contents(nodes["n1"])
    assert len(periods(destination)) == 1
    with single(tmp_path / "restored") as node:
        restore(tmp_path / "archive", node)
        assert datatypes.contents(node) == expected


@pytest.mark.campaign
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
def test_the_corrupt_files_of_a_released_node_are_not_archived(released: Program, engine: str, tmp_path: Path) -> None:
    """The released version also restores what the current archiver has written."""
    data, value = tmp_path / "data", value_of("key")
    destination = DirectoryDestination(tmp_path / "archive", creates=True)
    with single(data, released, ENGINE=engine) as node:
        node.call("SET", "key", value)
        with archiving(destination, node, Schedule(interval_s=0.1, base_every_s=1)) as archiver:
            archiver.wait()

            def corrupt() -> bool:
                for file in (*data.glob("shard-0/*.data"), *data.glob("shard-0/*/*.sst")):
                    if file.is_file() and (at := file.read_bytes().find(value[2000:2100])) >= 0:
                        with file.open("r+b") as opened:
                            opened.seek(at)
                            return bool(opened.write(bytes([value[2000] ^ 1])))
                return False

            wait_until(corrupt, "a data file has the value")
            wait_until(lambda: "corrupt data" in (backup_field(node, "problem") or ""), "the archiver reports it")
    CURRENT.python("-m", "respkv", "backup", "verify", str(destination))
    released.python("-m", "respkv", "restore", str(destination), "--to", str(tmp_path / "restored.rdb"))
    assert value in (tmp_path / "restored.rdb").read_bytes()
