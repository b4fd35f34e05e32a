"""Copies, wipes and corrupts the data directories of real nodes, and checks how the nodes start with them."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from respkv.node.identity import manifest
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until


def save(directory: Path, target: Path) -> Path:
    """Copies the data of a stopped node, as the documented backup does."""
    target.mkdir(exist_ok=True)
    for path in (directory / "journal", *directory.glob("shard*")):
        (shutil.copytree if path.is_dir() else shutil.copy)(path, target / path.name)
    return target


def wipe(node: NodeProcess) -> None:
    for path in (*node.directory.glob("journal"), *node.directory.glob("shard*")):
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def replace_directory(node: NodeProcess, data: Path) -> None:
    wipe(node)
    save(data, node.directory)


def write(node: NodeProcess, key: str) -> None:
    wait_until(lambda: node.call("SET", key, "value") == b"OK", f"{key} is written")


def keys(node: NodeProcess) -> set[str]:
    return {key.decode() for key in wait_until(lambda: node.call("KEYS", "*"), "the keys are read")}


def wait_identified(cluster: TestCluster) -> None:
    """Waits until all nodes have the same cluster id and have recorded each other's current incarnation."""

    def is_identified() -> bool:
        stored = [manifest.read(node.directory) for node in cluster.nodes]
        found = [each for each in stored if each and each.cluster]
        is_recorded = all(list(each.confirmed.values()) == [max(each.starts)] * 2 for each in found)
        return len(found) == 3 and len({each.cluster for each in found}) == 1 and is_recorded

    wait_until(is_identified, "the nodes know each other")


@contextmanager
def cluster_with(directory: Path, key: str) -> Iterator[TestCluster]:
    with running_cluster(directory, shards=1) as cluster:
        write(cluster["n1"], key)
        cluster.wait_settled()
        wait_identified(cluster)
        yield cluster


def sealed_files(node: NodeProcess, shard: int) -> list[Path]:
    files = sorted((node.directory / f"shard-{shard}").glob("*.data"))
    return [file for file in files if file.with_suffix(".hint").exists()]


def flip(file: Path, at: int) -> None:
    with file.open("r+b") as opened:
        opened.seek(at)
        (byte,) = opened.read(1)
        opened.seek(at)
        opened.write(bytes([byte ^ 4]))


def lose_everything(node: NodeProcess) -> None:
    for path in node.directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.suffix not in {".toml", ".log"}:
            path.unlink()


def is_repaired(node: NodeProcess, shards: int = 3) -> bool:
    return [shard["standing"] for shard in node.shards().values()] == ["voter"] * shards
