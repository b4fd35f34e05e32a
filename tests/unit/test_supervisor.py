"""How `respkv cluster` describes the exit of a node, and a cluster whose shards have changed."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from respkv.cli import cluster, main
from respkv.cli.supervisor import _describe_exit
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Shard, Topology
from respkv.config import load


@pytest.mark.parametrize(
    ("status", "text"), [(1, "exit status 1"), (-9, "killed by SIGKILL"), (-35, "killed by signal 35")]
)
def test_an_exit_is_described_by_its_status_or_signal(status: int, text: str) -> None:
    assert _describe_exit(status) == text


def test_the_founding_command_still_works_after_shards_were_added_and_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    argv = ["cluster", str(tmp_path), "--init-only", "--shards", "1"]
    assert main(argv) == 0
    founding = Topology.from_config(load(tmp_path / "node-1" / "respkv.toml", {}))
    first, removed, added = Topology.build(founding.nodes, 3, 3).shards
    topology = replace(founding, epoch=2, shards=(first, Shard(removed.id, (), ()), added))
    monkeypatch.setattr(cluster, "newest_changed_map", lambda _configs: ClusterMap(founding="", topology=topology))
    capsys.readouterr()
    assert main(argv) == 0
    assert capsys.readouterr() == (f"{tmp_path}: 3 nodes, 2 shards, 3 replicas of each\n", "")
