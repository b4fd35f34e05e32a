"""Nodes below the oldest protocol revision are refused, with the remedy."""

from __future__ import annotations

import json
from pathlib import Path

from tests.released.checks import assert_holds, change
from tests.released.version import CURRENT, RELEASES, cluster, restart
from tests.support.cluster import NodeProcess, wait_until

REFUSAL = "node {} runs a release before 0.10.0: upgrade all nodes to 0.10.0 first, or stop all nodes"


def members(node: NodeProcess) -> list[str]:
    return [each["id"] for each in json.loads(node.call("CLUSTER", "CHANGE", "STATUS"))["nodes"]]


def test_a_link_and_a_join_request_are_refused_and_the_cluster_keeps_serving(tmp_path: Path) -> None:
    version = RELEASES["0.9.0"]
    earlier = version.program(tmp_path / "program")
    with cluster(version.unpack("cluster", tmp_path), start=False) as nodes:
        first, second, old = nodes.nodes
        earlier.run(old)
        for node in nodes.nodes:
            node.start()
        wait_until(lambda: all(REFUSAL.format("n3") in node.log() for node in (first, second)), "both refuse n3")
        wait_until(lambda: first.call("DBSIZE"), "the current nodes serve")
        expected = change(first, version.contents()["cluster"])
        assert not first.is_connected_to(old.name)

        joining = nodes.add_node("n4")
        earlier.run(joining)
        joining.start()
        wait_until(lambda: REFUSAL.format("n4") in joining.log(), "the join is refused")
        assert members(first) == ["n1", "n2", "n3"]
        joining.kill()
        nodes.nodes.remove(joining)

        restart(nodes, old, CURRENT)
        assert_holds(old, expected)
        nodes.assert_replicas_equal()
        assert not any("Traceback" in node.log() for node in nodes.nodes)
