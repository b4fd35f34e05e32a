"""Nodes of the releases before the latest are refused, with the remedy."""

from __future__ import annotations

from pathlib import Path

from tests.released.checks import assert_holds, change
from tests.released.version import CURRENT, VERSIONS, cluster, restart
from tests.support.cluster import wait_until

REMEDY = "through 0.9.0"


def test_a_link_and_a_join_request_are_refused_and_the_cluster_keeps_serving(tmp_path: Path) -> None:
    version = VERSIONS[-2]
    earlier = version.program(tmp_path / "program")
    with cluster(version.unpack("cluster", tmp_path), start=False) as nodes:
        first, second, old = nodes.nodes
        earlier.run(old)
        for node in nodes.nodes:
            node.start()
        wait_until(lambda: REMEDY in first.log() and REMEDY in second.log(), "both refuse the link")
        wait_until(lambda: first.call("DBSIZE"), "the current nodes serve")
        expected = change(first, version.contents()["cluster"])
        assert not first.is_connected_to(old.name)

        joining = nodes.add_node("n4")
        earlier.run(joining)
        assert REMEDY in joining.startup_error()
        nodes.nodes.remove(joining)
        assert b"n4" not in first.call("CLUSTER", "CHANGE", "STATUS")

        restart(nodes, old, CURRENT)
        assert_holds(old, expected)
        nodes.assert_replicas_equal()
        assert not any("Traceback" in node.log() for node in nodes.nodes)
