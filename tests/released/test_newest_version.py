"""The newest cluster version, and the releases that support only version 3 or 4."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cluster.map import NEWEST_VERSION
from tests.released.checks import assert_holds
from tests.released.version import CURRENT, Program, Version, cluster, peers_since, restart, single
from tests.support.cluster import STABLE_LEADERS, wait_until

OLDER = [version for version in peers_since(3) if version.cluster_version < NEWEST_VERSION]
pytestmark = pytest.mark.parametrize("version", OLDER, ids=str)

NEWER_FORMAT = "written by a newer version of respkv (format {}; this version reads up to {})"


@pytest.mark.campaign
def test_a_cluster_can_roll_back_until_its_version_is_raised(
    version: Version, released: Program, tmp_path: Path
) -> None:
    expected = version.contents()["cluster"]
    with cluster(version.unpack("cluster", tmp_path), start=False, **STABLE_LEADERS) as nodes:
        first, second, old = nodes.nodes
        released.run(old)
        nodes.start()
        wait_until(lambda: first.is_connected_to("n2") and first.is_connected_to("n3"), "all nodes are connected")
        assert "an older release of respkv runs on n3" in nodes.operate("change", "upgrade", "--yes").stderr
        restart(nodes, second, released)  # the refused upgrade has marked nothing
        assert_holds(second, expected)

        restart(nodes, second, CURRENT)
        old.kill()
        wait_until(lambda: first.is_connected_to("n2") and not first.is_connected_to("n3"), "only n3 is down")
        nodes.change("change", "upgrade", "--dead", "n3")
        wait_until(lambda: second.info()["cluster_version"] == str(NEWEST_VERSION), "n2 has the new map")

        old.start()
        refusal = f"n3 supports only cluster version {version.cluster_version}"
        wait_until(lambda: refusal in first.log(), "the released node is refused")
        restart(nodes, old, CURRENT)
        assert "Traceback" not in old.log()
        assert_holds(old, expected)
        nodes.assert_replicas_equal()

        joining = nodes.add_node("n4")
        released.run(joining)
        assert f"the cluster has version {NEWEST_VERSION}; upgrade respkv on the new node" in joining.startup_error()
        assert old.stop() == 0
        released.run(old)
        assert NEWER_FORMAT.format(NEWEST_VERSION, version.cluster_version) in old.startup_error()


def test_a_single_node_keeps_its_version_until_it_is_raised(
    version: Version, released: Program, tmp_path: Path
) -> None:
    data = version.unpack("stopped", tmp_path)
    with single(data) as node:
        assert node.info()["cluster_version"] == str(version.cluster_version)
        assert node.operate("change", "upgrade", "--yes").returncode == 0
        assert node.call("BF.ADD", "filter", "item") == 1
    with pytest.raises(AssertionError, match="written by a newer version"):
        released.python("-m", "respkv", "check", str(data))


@pytest.mark.campaign
def test_a_new_cluster_with_a_released_node_starts_at_its_version(
    version: Version, released: Program, tmp_path: Path
) -> None:
    with cluster(tmp_path / "data", start=False, **STABLE_LEADERS) as nodes:
        released.run(nodes["n3"])
        nodes.start()
        raised = {str(version.cluster_version)}
        wait_until(lambda: {node.info()["cluster_version"] for node in nodes.nodes} == raised, "the version is raised")
