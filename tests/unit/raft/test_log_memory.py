"""The memory of a log of small entries, and of reading it at a start."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

from respkv.raft.journal import Journal
from respkv.raft.journal_reader import read_frames
from respkv.raft.log import ShardLog
from respkv.raft.segment import ENTRY, scan


def test_a_log_counts_the_memory_that_it_allocates() -> None:
    shard_log = ShardLog(0, [], lambda _: None)
    tracemalloc.start()
    try:
        for index in range(2, 12_000):  # far more than Python's free list of tuples, which is not traced
            shard_log.replay(ENTRY, index, 1000 + index // 1000, bytes(50))
        allocated, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert allocated <= shard_log.memory_bytes <= 1.2 * allocated


def test_a_start_joins_small_frames(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path, [0], segment_bytes=2 << 20)
    for index in range(2, 2500):  # crosses the end of a read, and of a segment
        journal.logs[0].add(bytes(index), index, 1)
        journal.flush()
    entries = list(journal.logs[0])
    journal.close()
    assert len(read_frames(tmp_path).frames) < len(scan(tmp_path)[0]) / 20
    for _ in range(2):  # the second start reads what the first has compacted
        journal = Journal.open(tmp_path, [0], segment_bytes=2 << 20)
        assert list(journal.logs[0]) == entries
        journal.close()


def test_frames_that_are_not_synced_take_no_memory() -> None:
    shard_log = ShardLog(0, [], lambda _: None)
    for index in range(2, 50):
        shard_log.add(b"command", index, 1)
        shard_log.trim(10)
        shard_log.written(index)
        shard_log.counted(index)
    assert len(shard_log._bases) + len(shard_log._written) == 1
    for sequence, base in ((9, 1), (10, 10)):
        shard_log.synced(sequence)
        assert shard_log.durable_base == base
