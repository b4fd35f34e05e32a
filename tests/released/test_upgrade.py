"""A rolling upgrade under load from a release whose nodes cannot talk to current ones. See also `test_mixed`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.released import workload
from tests.released.version import CURRENT, VERSIONS, Program, cluster
from tests.support.cluster import NodeProcess


@pytest.mark.parametrize("version", [version for version in VERSIONS if not version.interoperates], ids=str)
def test_nodes_replaced_one_by_one_lose_nothing_and_converge(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only")
    with cluster(tmp_path / "data", released, CLUSTER_FOLLOW_CLIENTS="no") as nodes:
        with writing(nodes.nodes, 1) as writers:
            first, second, third = writers
            replace(first.node)
            wait_for_progress(
                [second, third]
            )  # the first writer waits: its node cannot replicate with the earlier version
            replace(second.node)
            wait_for_progress([first, second])  # now the third writer waits
            replace(third.node)
            nodes.wait_ready()
            wait_for_progress(writers)
        check(nodes, writers)
        with nodes.nodes[0].client() as client:
            workload.resume(client)
        nodes.assert_replicas_equal()


def replace(node: NodeProcess) -> None:
    """Restarts a node of the released version with the current version."""
    assert node.stop() == 0
    CURRENT.run(node)
    node.start()
