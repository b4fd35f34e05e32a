"""Opens and installs the storage engine of a shard. This is the only module that selects an implementation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from respkv.fileio.disk import Disk
from respkv.storage.bitcask import formats
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.engine import Engine


def open_engine(
    path: Path,
    *,
    buckets: int,
    bucket_of: Callable[[bytes], int],
    hidden: range,
    groups: Sequence[range],
    disk: Disk | None = None,
    segment_bytes: int = 128 << 20,
    merge_dead_ratio: float = 0.5,
    cache_bytes: int = 0,
) -> Engine:
    """Opens the data in the directory `path`, which is created if it is missing. `Bitcask` describes the arguments.

    Raises:
        Locked: the directory is already open.
        Damaged: the data is corrupt.
        OSError: the files cannot be read or written.
    """
    engine = Bitcask(
        path,
        buckets=buckets,
        bucket_of=bucket_of,
        hidden=hidden,
        groups=groups,
        disk=disk,
        segment_bytes=segment_bytes,
        merge_dead_ratio=merge_dead_ratio,
        cache_bytes=cache_bytes,
    )
    engine.index_expiries()  # now, so that no command has to wait for it
    return engine


def refuse_newer(path: Path) -> None:
    """Raises `NewerFormat` if a newer version of respkv wrote the data in the directory `path`. Changes nothing."""
    formats.refuse_newer(path)


def install_snapshot(path: Path, incoming: Path, disk: Disk) -> None:
    """Replaces the data in `path`, which must not be open, with the snapshot files in the directory `incoming`.

    The replacement is atomic: after a crash, `path` opens with either the old or the new data.
    """
    Bitcask.install(path, incoming, disk)
