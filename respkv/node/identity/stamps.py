"""Reads and writes stamps, the checksummed files `shard-N/owner`.

A stamp reveals a shard directory that was copied in from another node, cluster or shard. It must match the manifest. A
stamp is written after the manifest and removed before the manifest's owner changes, so the two agree even after a
crash. A directory without a stamp is accepted, because earlier respkv releases write none.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk

NAME: Final = "owner"


class Stamp(msgspec.Struct, frozen=True):
    """The content of a stamp: the cluster id, node id and shard number that the shard's directory belongs to."""

    cluster: str
    node: str
    shard: int


def read_all(directory: Path) -> dict[int, Stamp]:
    """Returns the stamps in the data directory `directory`, by the number in the name of their shard directory."""
    numbers = (path.name.removeprefix("shard-") for path in sorted(directory.glob("shard-*/")))
    found = {int(each): checkedfile.read(_path(directory, int(each)), Stamp) for each in numbers if each.isdecimal()}
    return {shard: stamp for shard, stamp in found.items() if stamp is not None}


def add(directory: Path, stamp: Stamp, disk: Disk) -> None:
    """Stamps a shard's directory unless it has a stamp. Raises OSError."""
    path = _path(directory, stamp.shard)
    if not path.exists() and path.parent.exists():
        checkedfile.write(path, stamp, disk, mode=0o644)


def remove_others(directory: Path, cluster: str, node: str, disk: Disk) -> None:
    """Durably removes the stamps that name another cluster or node. Raises OSError."""
    for shard, stamp in read_all(directory).items():
        if stamp != Stamp(cluster, node, shard):
            disk.unlink(_path(directory, shard))
            disk.sync_dir(_path(directory, shard).parent)


def _path(directory: Path, shard: int) -> Path:
    return directory / f"shard-{shard}" / NAME
