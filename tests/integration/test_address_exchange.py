"""`respkv node address` for two running nodes that have exchanged their addresses."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.cluster import NodeProcess, wait_until
from tests.support.running import stable_cluster


@pytest.mark.slow
def test_two_running_nodes_are_recorded_at_each_others_address(tmp_path: Path) -> None:
    with stable_cluster(tmp_path, nodes=1, shards=1) as cluster:
        first, second, third = cluster["n1"], cluster.join("n2"), cluster.join("n3")

        def record(node: NodeProcess, port: int) -> tuple[int, str]:
            done = first.operate("node", "address", node.name, f"{node.host}:{port}", "--yes")
            return done.returncode, done.stdout + done.stderr

        wait_until(lambda: first.is_connected_to("n3"), "n3 is connected")
        assert "in use by node n3" in record(second, third.port)[1]
        for node, port in ((second, third.port), (third, second.port)):
            node.stop()
            node.port, node.options["PORT"] = port, str(port)
        for node in (second, third):
            node.start()
        for node in (second, third):
            wait_until(lambda node=node: node.call("SET", "key", "value") == b"OK", "it reaches n1")
        status, output = record(second, second.port)
        assert (status, "also lists node n3" in output) == (0, True), output
        assert record(third, third.port)[0] == 0
        nodes = json.loads(first.call("CLUSTER", "CHANGE", "STATUS"))["nodes"]
        assert [each["port"] for each in nodes] == [first.port, second.port, third.port]
