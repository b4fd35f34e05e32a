"""The number of replicas with which a node starts if the configuration has none."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cluster.topology import Topology
from respkv.config import Config, ConfigError, load
from respkv.fileio.disk import Disk
from respkv.node import startup
from respkv.node.identity import manifest
from respkv.node.identity.manifest import Manifest
from respkv.shard.replica import shard_count


def listed(directory: Path, count: int = 3, **flags: str) -> Config:
    nodes = ",".join(f"n{number}=10.0.0.{number}:6379" for number in range(1, count + 1))
    return load(environ={}, flags={"dir": str(directory), "cluster-nodes": nodes, "cluster-secret": "0f" * 16} | flags)


def store(config: Config) -> None:
    """Writes the manifest and the file `shards` of a confirmed cluster."""
    (config.dir / "journal").mkdir()
    blank = Manifest(node="n1", members=(), placement=(), directory="id")
    manifest.write(config.dir, manifest.assigned(blank, Topology.from_config(config), "n1"), Disk())
    shard_count.keep(shard_count.with_shards(config, 1, is_guess=False), Disk())


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (2, 2), (3, 3), (5, 3)])
def test_a_new_cluster_gets_three_replicas_or_one_per_node(nodes: int, replicas: int, tmp_path: Path) -> None:
    cluster = startup.resolve(listed(tmp_path, nodes)).cluster
    assert (cluster.replicas, cluster.is_open) == (replicas, nodes > 1)


@pytest.mark.parametrize("lost", ["nothing", "shards*", "journal/manifest*"])
@pytest.mark.parametrize("replicas", [1, 5])
def test_an_existing_cluster_keeps_its_count(replicas: int, lost: str, tmp_path: Path) -> None:
    store(listed(tmp_path, 5, **{"cluster-replicas": str(replicas)}))
    for file in tmp_path.glob(lost):
        file.unlink()
    assert startup.resolve(listed(tmp_path, 5)).cluster.replicas == replicas


def test_a_cluster_that_is_restored_from_a_single_node_gets_the_default(tmp_path: Path) -> None:
    store(listed(tmp_path, 1))
    assert startup.resolve(listed(tmp_path)).cluster.replicas == 3
    with pytest.raises(ConfigError, match="cannot found a cluster"):
        startup.resolve(listed(tmp_path, **{"cluster-secret": "1234"}))


@pytest.mark.parametrize(("flags", "learns"), [({}, True), ({"cluster-replicas": "3"}, False)])
def test_only_a_guess_is_corrected_by_a_peer(flags: dict[str, str], learns: bool, tmp_path: Path) -> None:
    config = startup.resolve(listed(tmp_path, **flags))
    theirs = Topology.from_config(listed(tmp_path, **{"cluster-replicas": "1", "cluster-shards": "2"}))
    guess = shard_count.ShardCountGuess(config, Topology.from_config(config), Disk())
    assert guess.correct(theirs.fingerprint) == learns
    assert (Topology.from_config(startup.resolve(listed(tmp_path, **flags))) == theirs) == learns


def test_data_is_never_discarded_as_a_guess(tmp_path: Path) -> None:
    config = startup.resolve(listed(tmp_path))
    theirs = Topology.from_config(listed(tmp_path, **{"cluster-replicas": "1"}))
    shard_count.ShardCountGuess(config, Topology.from_config(config), Disk()).correct(theirs.fingerprint)
    for name in ("journal", "shard-0"):
        (tmp_path / name).mkdir()
    startup.discard_guess(tmp_path, Disk())
    assert (tmp_path / "shard-0").exists()
