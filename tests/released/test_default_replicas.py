"""A cluster that was founded with the former default of one replica keeps it, although new clusters get three."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.crash.harness.directories import lose_everything
from tests.released.version import CURRENT, RELEASES, Program, restart, restart_all
from tests.support.cluster import running_cluster, wait_until


@pytest.mark.campaign
def test_a_cluster_with_one_replica_is_upgraded_refilled_and_rolled_back(released: Program, tmp_path: Path) -> None:
    founder = RELEASES["0.9.0"].program(tmp_path / "founder")
    with running_cluster(tmp_path / "data", shards=1, start=False) as nodes:
        for node in nodes.nodes:
            file = node.directory / "respkv.toml"
            file.write_text(re.sub(r"(?m)^replicas = .*\n", "", file.read_text()))
            founder.run(node)
        nodes.start()
        holder, emptied, _ = nodes.nodes
        holder.call("SET", "key", "value")
        restart_all(nodes, released)
        restart(nodes, holder, CURRENT)
        assert "keeps one replica of each shard" in holder.log().rpartition("node_stopped")[2]

        assert emptied.stop() == 0
        lose_everything(emptied)
        CURRENT.run(emptied)
        emptied.start()
        assert wait_until(lambda: emptied.call("GET", "key"), "the empty node has learned the count") == b"value"
        assert not emptied.shards()

        for node in (holder, emptied):
            restart(nodes, node, released)
            assert wait_until(lambda node=node: node.call("GET", "key")) == b"value"
