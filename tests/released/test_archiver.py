"""The archiver waits for the upgrade of released nodes, and needs no higher cluster version."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.released.version import CURRENT, VERSION_1_PEERS, Program, Version, cluster
from tests.support.archiving import FaultyDirectory, archiving, backup_field, write
from tests.support.cluster import wait_until

UPGRADE = "upgrade all nodes"


@pytest.mark.parametrize("version", [VERSION_1_PEERS[-1], Version("c092177")], ids=str)
def test_the_backup_begins_during_the_upgrade(released: Program, version: Version, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with (
        cluster(tmp_path / "data", released) as nodes,
        capture_logs() as events,
        archiving(FaultyDirectory(tmp_path / "archive"), nodes["n1"]) as archiver,
    ):
        data = write(nodes["n1"])
        wait_until(lambda: any(UPGRADE in event.get("problem", "") for event in events), "the remedy is logged")
        for node in nodes.nodes:
            assert node.stop() == 0
            CURRENT.run(node)
            nodes.start()
        archiver.assert_holds(data | write(nodes["n1"]))
        assert nodes["n1"].info()["cluster_version"] == str(version.cluster_version)

        assert nodes["n3"].stop() == 0
        released.run(nodes["n3"])
        nodes.start()
        wait_until(lambda: UPGRADE in backup_field(nodes["n1"], "problem"), "INFO shows the remedy")
