"""How `respkv cluster` describes the exit of a node and a cluster whose shards have changed, and its metrics ports."""

from __future__ import annotations

import socket
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from respkv.cli import cluster, main
from respkv.cli.supervisor import Supervisor, _describe_exit
from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Shard, Topology
from respkv.config import load
from tests.support.cluster import free_ports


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


def metrics_ports(directory: Path, monkeypatch: pytest.MonkeyPatch, *flags: str) -> list[int]:
    """Returns the metrics ports with which `respkv cluster` starts its nodes."""
    found: list[int] = []

    def spawn(_command: list[str], env: dict[str, str], **_: object) -> None:
        found.append(int(env["RESPKV_METRICS_PORT"]))

    monkeypatch.setattr(subprocess, "Popen", spawn)
    monkeypatch.setattr(Supervisor, "_watch", lambda _self: True)
    assert main(["cluster", str(directory), *flags]) == 0
    return found


@pytest.mark.parametrize("layout", ["--nodes", "--processes"])
@pytest.mark.parametrize("is_new", [True, False])
def test_the_metrics_port_is_stored_in_new_files_and_applies_once_to_old_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str, is_new: bool
) -> None:
    port = free_ports(5)
    flags = [layout, "2", "--port", str(port), *(["--shared-port", str(port + 2)] if layout == "--processes" else [])]
    if not is_new:
        assert metrics_ports(tmp_path, monkeypatch, *flags) == [0, 0]
    assert metrics_ports(tmp_path, monkeypatch, *flags, "--metrics-port", str(port + 3)) == [port + 3, port + 4]
    assert metrics_ports(tmp_path, monkeypatch) == ([port + 3, port + 4] if is_new else [0, 0])


def test_a_metrics_port_that_conflicts_is_refused_ignored_or_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    port = free_ports(5)
    flags = ["--nodes", "2", "--port", str(port), "--metrics-port"]
    assert main(["cluster", str(tmp_path), *flags, str(port + 1)]) == 2
    assert f"node n2 already uses port {port + 1}" in capsys.readouterr().err
    with socket.create_server(("127.0.0.1", port + 2)):
        assert metrics_ports(tmp_path, monkeypatch, *flags, str(port + 2)) == [0, port + 3]
    assert "started without its dashboard" in capsys.readouterr().out
    (tmp_path / "node-2" / "respkv.toml").unlink()
    assert metrics_ports(tmp_path, monkeypatch, *flags, str(port + 3)) == [port + 2, port + 3]
    assert "--metrics-port is ignored: node-1/respkv.toml" in capsys.readouterr().err
