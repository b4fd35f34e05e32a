"""The option `redis-version` in a cluster with a release that lacks it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import CURRENT, Program, Version, cluster, restart
from tests.support.cluster import STABLE_LEADERS, wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.parametrize("version", [Version("0bceddb")], ids=str)]


def test_the_option_waits_for_cluster_version_5(version: Version, released: Program, tmp_path: Path) -> None:
    with cluster(version.unpack("cluster", tmp_path), start=False, **STABLE_LEADERS) as nodes:
        first, second, old = nodes.nodes

        def replies() -> set[bytes]:
            script = "return redis.REDIS_VERSION"
            return {each for node in nodes.nodes for each in (node.call("HELLO")[3], node.call("EVAL", script, "0"))}

        first.options["REDIS_VERSION"] = second.options["REDIS_VERSION"] = "8.8.0"
        released.run(old)
        nodes.start()
        assert replies() == {b"7.4.0"}

        old.options["REDIS_VERSION"] = "8.8.0"
        restart(nodes, old, CURRENT)
        wait_until(lambda: first.is_connected_to("n2") and first.is_connected_to("n3"), "all nodes are connected")
        status = nodes.operate("status")
        assert "redis-version of n1, n2, n3 is not in effect" in status.stdout + status.stderr
        assert replies() == {b"7.4.0"}

        nodes.change("change", "upgrade")
        wait_until(lambda: replies() == {b"8.8.0"}, "all nodes use the option")
