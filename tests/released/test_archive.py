"""The backup archive of a released version can be restored and continued."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from tests.released import datatypes
from tests.released.checks import assert_holds, change
from tests.released.version import CURRENT, VERSIONS, Version, cluster, single
from tests.support.archiving import archiving
from tests.support.cluster import NodeProcess

pytestmark = pytest.mark.parametrize("version", [version for version in VERSIONS if version.has_documents], ids=str)


def restore(archive: Path, node: NodeProcess, *flags: str) -> None:
    done = node.operate("restore", str(archive), *flags)
    assert done.returncode == 0, done.stderr
    node.call("SCRIPT", "LOAD", datatypes.SCRIPT)  # a backup does not include the script cache


def test_the_newest_and_an_earlier_point_are_restored(version: Version, tmp_path: Path) -> None:
    archive, contents = version.unpack("archive", tmp_path), version.json("contents")
    CURRENT.python("-m", "respkv", "backup", "verify", str(archive))
    with single(tmp_path / "newest") as node:
        restore(archive, node, "--users")
        assert_holds(node, contents["resharded"])
    with single(tmp_path / "earlier", ENGINE="rocksdb") as node:
        restore(archive, node, "--users", "--at", f"{contents['archive']['unchanged_at_us'] / 1e6:.6f}")
        assert_holds(node, contents["cluster"])


def test_the_current_archiver_continues_the_archive_after_the_upgrade(version: Version, tmp_path: Path) -> None:
    archive = version.unpack("archive", tmp_path)
    with cluster(version.unpack("resharded", tmp_path), start=False) as nodes:
        nodes.shard_ids = [0, 2, 3]
        nodes.start()
        for node in nodes.nodes:  # the archiver uses the ports in the stored cluster map
            nodes.change("node", "address", node.name, f"{node.host}:{node.port}")
        with archiving(DirectoryDestination(archive), nodes["n1"]) as archiver:
            nodes.change("change", "upgrade")
            expected = change(nodes["n1"], version.json("contents")["resharded"])
            archiver.wait()
    with single(tmp_path / "restored") as node:
        restore(archive, node)
        assert_holds(node, expected)
