"""Helpers for tests that use a journal with small segments."""

from __future__ import annotations

from pathlib import Path

from respkv.constants.tunables import Tunables
from respkv.fileio.disk import Disk
from respkv.raft.journal import Journal
from respkv.raft.log import ShardLog
from tests.support.fault_disk import FaultDisk

SEGMENT_BYTES = 4096
PAGE_BYTES = 64  # so that stale data in a small, reused segment survives the next write
State = tuple[int, str | None, list[tuple[bytes, int, int]]]


def opened(
    path: Path,
    shards: tuple[int, ...] | None = (0,),
    disk: Disk | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    **options,
) -> Journal:
    tunables = Tunables(journal_page_bytes=PAGE_BYTES)
    return Journal.open(
        path, shards, segment_bytes=segment_bytes, disk=disk or FaultDisk(), tunables=tunables, **options
    )


def sync(journal: Journal) -> None:
    journal.flush()
    for descriptor in journal.start_sync():
        journal._files.disk.sync(descriptor)
    journal.sync_done(journal.sequence)


def state(shard_log: ShardLog) -> State:
    return shard_log.term, shard_log.voted_for, list(shard_log)


def states(journal: Journal) -> dict[int, State]:
    return {shard: state(shard_log) for shard, shard_log in journal.logs.items()}


def fill(journal: Journal, shard: int = 0, segments: int = 2, size: int = 300) -> None:
    shard_log = journal.logs[shard]
    while len(journal._files.segments) < segments:
        index = shard_log.last_index + 1
        shard_log.add(b"\0" + b"%d" % index * (size // 4), index, max(1, shard_log.term))
        sync(journal)
