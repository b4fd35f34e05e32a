"""No command starts an empty database in a directory that holds data of another kind."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from respkv.cli import cluster, recover
from respkv.cli.cluster_files import ClusterFlags
from respkv.cli.process import require_stopped_node
from respkv.config import ConfigError, load
from respkv.node.identity.manifest import WrongDirectory
from respkv.node.recovery.start import prepare_directory


def make_node(directory: Path) -> Path:
    for file in ("journal/lock", "shard-0/owner", "shard-0/00000001.data"):
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        (directory / file).touch()
    return directory


@pytest.fixture
def root(tmp_path: Path) -> Path:
    make_node(tmp_path / "single")
    make_node(tmp_path / "cluster/node-1")
    (make_node(tmp_path / "other") / "shard-0").rename(tmp_path / "copied-shard")
    (tmp_path / "link").symlink_to(tmp_path / "single/shard-0")
    return tmp_path


PARTS = [
    ("single/shard-0", "is a part of the data directory"),
    ("single/journal", "is a part of the data directory"),
    ("single/shard-0/new", "is a part of the data directory"),
    ("link", "is a part of the data directory"),
    ("copied-shard", "holds the files of one shard"),
]


@pytest.mark.parametrize("processes", [None, "2"])
@pytest.mark.parametrize(
    ("name", "error"), [("single", "holds the data of one node"), ("cluster/node-1", "is one node's directory"), *PARTS]
)
def test_a_cluster_refuses_the_data_of_a_node(root: Path, name: str, error: str, processes: str | None) -> None:
    before = set(root.rglob("*"))
    with pytest.raises(ConfigError, match=error):
        cluster.run(root / name, ClusterFlags(processes=processes), init_only=True)
    assert set(root.rglob("*")) == before


@pytest.mark.parametrize(("name", "error"), [("cluster", "holds the nodes of a cluster"), *PARTS])
def test_a_node_refuses_a_cluster_and_the_parts_of_a_data_directory(root: Path, name: str, error: str) -> None:
    with pytest.raises(WrongDirectory, match=error):
        prepare_directory(load(environ={}, flags={"dir": str(root / name)}))


@pytest.mark.parametrize("file", ["dump.rdb", "appendonly.aof", "appendonlydir/appendonly.aof.manifest"])
def test_no_new_database_hides_the_data_of_redis(tmp_path: Path, file: str) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    before, remedy = set(tmp_path.rglob("*")), f"respkv import {tmp_path / Path(file).parts[0]}`"
    for flags in ({}, {"join": "127.0.0.1:1", "cluster-secret": "0f3a9c1d7e5b2486a1c9"}):
        with pytest.raises(WrongDirectory, match=remedy):
            prepare_directory(load(environ={}, flags={"dir": str(tmp_path), **flags}))
    with pytest.raises(ConfigError, match=remedy):
        cluster.run(tmp_path, ClusterFlags(), init_only=True)
    assert set(tmp_path.rglob("*")) == before


def test_a_node_refuses_the_configuration_of_a_machine(root: Path) -> None:
    (root / "cluster/machine.toml").touch()
    with pytest.raises(WrongDirectory, match="configures all processes"):
        prepare_directory(load(root / "cluster/machine.toml", environ={}))


def test_a_directory_with_both_kinds_of_data_works_with_a_warning(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    both = make_node(root / "cluster")
    with capture_logs() as logs:
        prepare_directory(load(environ={}, flags={"dir": str(both)}))
    assert "also holds the nodes of a cluster" in logs[0]["reason"]
    assert cluster.run(both, ClusterFlags(), init_only=True) == 0
    assert "also holds the data of a single node" in capsys.readouterr().err


@pytest.mark.parametrize(("name", "hint"), [("cluster", "it contains nodes"), ("single/shard-0", "its parent is")])
def test_offline_tools_name_the_right_directory(root: Path, name: str, hint: str) -> None:
    with pytest.raises(ConfigError, match=hint):
        require_stopped_node(root / name, "check")
    with pytest.raises(ConfigError, match=hint):
        recover._config_of(root / name)
