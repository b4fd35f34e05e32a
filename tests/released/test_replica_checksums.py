"""Replica comparisons and flush notices in a cluster that includes a released version, which knows neither."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import CURRENT, VERSION_1_PEERS, Program, cluster
from tests.support.cluster import STABLE_LEADERS, wait_until

pytestmark = pytest.mark.parametrize("version", VERSION_1_PEERS, ids=str)


def test_an_older_replica_is_reported_as_not_compared_and_keeps_its_links(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released, **STABLE_LEADERS) as nodes:
        first, second, old = nodes.nodes
        first.call("SET", "key", "value")
        assert "older release" in nodes.operate("verify").stderr
        for node in (first, second):
            assert node.stop() == 0
            CURRENT.run(node)
            nodes.start()
        nodes.transfer_leadership(first)
        wait_until(lambda: all(node.info()["peers_connected"] == "2" for node in nodes.nodes), "all are linked")
        connections = old.log().count("peer_connected")

        done = nodes.operate("verify", through=second)
        assert done.returncode == 3
        assert "n1, n2 match" in done.stdout
        assert "n3 was not compared, because it runs an older release" in done.stdout
        assert first.info()["replicas_compared_time"] == "0"

        old.call("EVAL", "redis.call('flushall')", "0")
        wait_until(lambda: any("forwarded_by" in node.log() for node in (first, second)), "the flush is logged")
        assert old.log().count("peer_connected") == connections
