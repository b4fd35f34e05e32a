"""conf/haproxy.cfg in front of a cluster that is being upgraded."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import CURRENT, Program, Version, cluster
from tests.support.haproxy import running_haproxy


@pytest.mark.campaign
@pytest.mark.parametrize("version", [Version("eabad28")], ids=str)
def test_nodes_without_role_checks_get_clients_while_they_are_ready(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "1")
    with cluster(tmp_path / "data", released, shards=1) as nodes, running_haproxy(tmp_path, nodes.ports) as proxy:
        first, second, third = nodes.nodes
        proxy.wait_for_targets(first, second, third)
        assert third.stop() == 0
        CURRENT.run(third)
        nodes.start()
        proxy.wait_for_targets(first, second)
        assert b"cmdstat_get:" not in second.call("INFO", "commandstats")  # no check has counted as a failed command
