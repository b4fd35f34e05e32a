"""Data directories and their summaries, for the tests of startup and recovery."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.fileio.checksum import crc32
from respkv.node.recovery.survey import Contents, ReplicaSummary, Survivor

NODES = [Node(f"n{i}", f"10.0.0.{i}", 6379, 7379, 16379) for i in range(1, 6)]
MAP = ClusterMap.initial(Topology.build(NODES, shards=1, replicas=5))


def survivor(node: str, term: int = 1, index: int = 10, *, is_intact: bool = True, **fields: Any) -> Survivor:
    replica = ReplicaSummary(term=term, index=index, clock_ms=0, voters=(), is_intact=is_intact)
    defaults = {"cluster": "old", "nonce": node, "map": MAP, "contents": Contents(replicas={0: replica}, term=term + 3)}
    return Survivor(node=node, **defaults | fields)


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def set_version(file: Path, digit: bytes, checksum_at: int | None) -> None:
    content = bytearray(file.read_bytes())
    content[7:8] = digit
    if checksum_at is not None:
        content[checksum_at : checksum_at + 4] = crc32(content[:checksum_at]).to_bytes(4, "little")
    file.write_bytes(content)
