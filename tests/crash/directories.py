"""Copies, wipes and corrupts the data directories of real nodes, and checks how the nodes start with them."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from respkv.keyspace.system import LAYOUT
from respkv.node import manifest
from respkv.storage import record
from respkv.storage.bitcask.chain import links
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, offset_of
from respkv.storage.opening import open_engine
from tests.support.cluster import START_S, NodeProcess, TestCluster, running_cluster, wait_until

Edit = Callable[[int, bytes, bytes], tuple[int, bytes, bytes]]
"""Maps a record's expiry, key and value to new ones of the same size."""


def alter(node: NodeProcess, find_key: Callable[[Any], bytes], edit: Edit) -> None:
    """Rewrites the base record of a key in the files of a stopped node, with a valid CRC."""
    directory = next(node.directory.rglob("shard-0"))
    engine: Any = open_engine(directory, **LAYOUT)
    with engine:
        key = find_key(engine)
        bucket = engine.bucket_of(key)
        location, base = links(engine.buckets[bucket][key])[-1], engine.base(key, bucket)
        name = engine.numbered[location >> NUMBER_SHIFT].path
    with name.open("r+b") as file:
        file.seek(offset_of(location))
        file.write(record.encode(base.type, *edit(base.expire_ms, key, base.value)))
    for hint in directory.glob("*.hint"):
        hint.unlink()


def replacing(old: bytes, new: bytes) -> Edit:
    return lambda expire_ms, key, value: (expire_ms, key, value.replace(old, new, 1))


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


def startup_error(node: NodeProcess) -> str:
    """Starts a node that must exit with status 1, and returns what it logged."""
    logged = len(node.log()) if node.log_file.exists() else 0
    node.start()
    assert node.process is not None
    assert node.process.wait(START_S) == 1
    output = node.log()[logged:]
    assert "node_cannot_start" in output
    assert "Traceback" not in output
    return output


def write(node: NodeProcess, key: str) -> None:
    wait_until(lambda: node.call("SET", key, "value") == b"OK", f"{key} is written")


def keys(node: NodeProcess) -> set[str]:
    return {key.decode() for key in wait_until(lambda: node.call("KEYS", "*"), "the keys are read")}


def wait_identified(cluster: TestCluster) -> None:
    """Waits until all nodes have the same cluster id and have recorded each other's current incarnation."""

    def is_identified() -> bool:
        stored = [manifest.read(node.directory) for node in cluster.nodes]
        found = [each for each in stored if each and each.cluster]
        is_recorded = all(list(each.confirmed.values()) == [max(each.runs)] * 2 for each in found)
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
