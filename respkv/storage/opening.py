"""Opens a shard's storage engine. This is the only module that selects an implementation."""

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
    pause: Callable[[], None] = lambda: None,
) -> Engine:
    """Opens the data in the directory `path`, which is created if it is missing.

    `bucket_of` assigns each key to one of `buckets` partitions, such as hash slots. The `hidden` ones hold internal
    keys, and each of `groups` is a range of them that can be deleted at once, as by FLUSHDB. `disk` performs the file
    operations. A new data file is started every `segment_bytes`, and a file is compacted when more than
    `merge_dead_ratio` of it is overwritten or deleted. `cache_bytes` is the memory for read caches. `pause` is called
    periodically while the data is loaded, and may sleep to limit the CPU usage.

    Raises:
        Locked: the directory is already open.
        Damaged: the data is corrupt.
        OSError: the files cannot be read or written.
    """
    return Bitcask(
        path,
        buckets=buckets,
        bucket_of=bucket_of,
        hidden=hidden,
        groups=groups,
        disk=disk,
        segment_bytes=segment_bytes,
        merge_dead_ratio=merge_dead_ratio,
        cache_bytes=cache_bytes,
        pause=pause,
    )


def refuse_newer(path: Path) -> None:
    """Raises `NewerFormat` if a newer version of respkv wrote the data in the directory `path`. Changes nothing."""
    formats.refuse_newer(path)
