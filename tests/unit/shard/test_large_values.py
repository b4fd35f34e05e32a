"""Large values are stored in slices and read in parts, and are atomic under any crash."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft import chunking
from respkv.raft.journal import Journal
from respkv.shard.pipeline.batching.backlog import Backlog
from respkv.shard.pipeline.reading.pending_read import LargeReads
from respkv.shard.protocol import large_values
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.errors import Damaged
from respkv.system.threads import Worker
from tests.support.fault_disk import FaultDisk

SMALL_SLICES = Tunables(append_slice_bytes=3000, value_chunk_bytes=1000)


def test_a_last_chunk_without_its_earlier_chunks_is_rejected(tmp_path: Path) -> None:
    with closing(Journal.open(tmp_path, [0], segment_bytes=1 << 16, disk=FaultDisk())) as journal:
        log = journal.logs[0]
        log.add(b"\x10piece", log.last_index + 1, 1)
        log.add(b"\x11\x02\0\0\0head", log.last_index + 1, 1)
        with pytest.raises(ValueError, match="2 chunks do not precede it"):
            chunking.collect(log, log.last_index)


def test_values_that_do_not_match_their_body_are_rejected() -> None:
    runs: list[Any] = [large_values.LargePut(0, b"k", 5)]
    for body in ([b"1234"], [b"123456"], [b"12345", b"6"], []):
        with pytest.raises(ValueError, match=r"large value|belong to no value"):
            list(large_values.values_of(runs, [memoryview(part) for part in body]))
    assert [b"".join(parts) for parts in large_values.values_of(runs, [memoryview(b"12"), memoryview(b"345")])] == [
        b"12345"
    ]


# --- the Bitcask log ---


def begin_large(cask: Bitcask, key: bytes, value: bytes) -> Any:
    batch = cask.batch()
    batch.put(b"short", b"1")
    view = memoryview(value)
    batch.put_long(cask.bucket_of(key), key, [view[n : n + 1000] for n in range(0, len(view), 1000)])
    return cask.append_in_slices(cask.applied + 1, 1, 0, *batch.in_parts())


def test_a_value_written_in_slices_is_visible_once_complete_and_after_a_restart(tmp_path: Path) -> None:
    value = bytes(range(256)) * 100
    with Bitcask(tmp_path, tunables=SMALL_SLICES) as cask:
        count = 0
        for job in begin_large(cask, b"long", value):
            assert (cask.get(b"long"), cask.get(b"short"), cask.applied) == (None, None, 0)
            job()
            count += 1
        assert count > 5
        assert (cask.get(b"long").value, cask.get(b"short").value, cask.applied) == (value, b"1", 1)  # type: ignore[union-attr]
    with Bitcask(tmp_path, tunables=SMALL_SLICES) as cask:
        assert cask.get(b"long").value == value  # type: ignore[union-attr]
        found = cask.read_long(b"long", cask.bucket_of(b"long"), 5000)
        assert found is not None
        cask.put(b"long", b"overwritten")
        cask.merge()
        pieces = list(found)
        assert max(map(len, pieces)) == 1000
        assert b"".join(pieces) == value
        assert cask.read_long(b"short", cask.bucket_of(b"short"), 1) is None


def test_a_value_whose_write_was_interrupted_anywhere_is_absent(tmp_path: Path) -> None:
    for stop in range(10):
        path = tmp_path / str(stop)
        with Bitcask(path, tunables=SMALL_SLICES) as cask:
            cask.put(b"before", b"b")
            for count, job in enumerate(begin_large(cask, b"long", bytes(20_000))):
                if count == stop:
                    break
                job()
        with Bitcask(path, tunables=SMALL_SLICES) as cask:
            assert cask.get(b"before").value == b"b"  # type: ignore[union-attr]
            there = cask.get(b"long") is not None
            assert there is (cask.applied == 2)
            assert there is (cask.get(b"short") is not None)
            cask.put(b"behind", b"x")
        with Bitcask(path, tunables=SMALL_SLICES) as cask:
            assert cask.get(b"behind").value == b"x"  # type: ignore[union-attr]


@pytest.mark.slow
def test_a_large_value_with_a_flipped_bit_is_never_served(tmp_path: Path) -> None:
    with Bitcask(tmp_path, tunables=SMALL_SLICES) as cask:
        for job in begin_large(cask, b"long", bytes(20_000)):
            job()
        file = cask.files[-1].path
        data = bytearray(file.read_bytes())
        data[10_000] ^= 4
        file.write_bytes(data)
        reported: list[Damaged] = []
        cask.on_damage = reported.append
        found = cask.read_long(b"long", cask.bucket_of(b"long"), 1)
        assert found is not None
        got: list[bytes] = []
        with pytest.raises(Damaged):
            got.extend(found)
        assert sum(map(len, got)) < 20_000
        assert [error.file for error in reported] == [file]


@pytest.mark.parametrize("end", ["closed", "merged"])
def test_corruption_is_reported_even_after_the_file_was_closed(tmp_path: Path, end: str) -> None:
    """The first read may trigger a repair that closes the file before the second read reaches it."""
    cask = Bitcask(tmp_path, segment_bytes=1 << 16)
    cask.put(b"long", bytes(20_000))
    finished = cask.files[0].path
    writable = finished.open("r+b")
    reported: list[Damaged] = []
    corrupted: list[Damaged] = []
    reads = LargeReads(Backlog(), lambda read, error: corrupted.append(error))
    for _ in range(2):
        found = cask.read_long(b"long", cask.bucket_of(b"long"), 5000)
        assert found is not None
        reads.add(Mock(), found)
    if end == "merged":
        while len(cask.files) < 3:
            cask.put(b"filler", bytes(1000))
        cask.merge()
        assert not finished.exists()
    cask.on_damage = reported.append
    with writable:
        writable.seek(10_000)
        writable.write(b"x")
    reads.advance()
    if end == "closed":
        cask.close()
    reads.advance()
    assert [one.file for one in corrupted] == [finished] * 2
    assert len(reported) == (end == "closed")
    assert not reads
    cask.close()


def test_large_values_are_read_in_order_and_a_corrupt_one_is_left_to_other_replicas(
    tmp_path: Path,
) -> None:
    class Value(list[bytes]):
        value_bytes = 4

    class Bad(Value):
        def __iter__(self) -> Any:
            raise Damaged(tmp_path, 0, "bad")
            yield

    answers: list[Any] = []
    corrupted: list[Any] = []

    class RecordingCaller:
        sender, caller, token = "", Mock(), 0

        def answer(self, value: Any) -> None:
            answers.append(value.parts)

    reads = LargeReads(Backlog(), lambda read, error: corrupted.append(error))
    for value in (Value([b"12", b"34"]), Bad(), Value([b"5678"])):
        reads.add(RecordingCaller(), value)  # type: ignore[arg-type]
    for _ in range(3):
        assert reads
        reads.advance()
    assert not reads
    assert answers == [[b"12", b"34"], [b"5678"]]
    assert len(corrupted) == 1


def test_a_running_write_finishes_before_its_file_is_closed() -> None:
    started, proceed, order = threading.Event(), threading.Event(), []

    def job() -> None:
        started.set()
        proceed.wait(10)
        order.append("written")

    def slices() -> Any:
        yield job

    async def run() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        resumed: list[None] = []
        apply = large_values.ChunkedApplier(worker.submit, lambda: resumed.append(None), lambda error: None)
        assert not apply.advance(slices)
        started.wait(10)
        threading.Timer(0.05, proceed.set).start()
        apply.drop()
        order.append("closed")
        await asyncio.sleep(0.02)
        assert not resumed, "what was dropped is not gone on with"
        worker.stop()

    asyncio.run(run())
    assert order == ["written", "closed"]


def test_dropping_an_entry_between_two_slices_does_not_wait() -> None:
    def slices() -> Any:
        yield lambda: order.append("written")

    def run_inline(job: Any, done: Any) -> Any:
        job()
        done(None)
        return lambda: None

    order: list[str] = []
    apply = large_values.ChunkedApplier(run_inline, lambda: None, lambda error: None)
    apply.drop()
    assert apply.advance(slices)
    apply.drop()
    assert apply.advance(slices)
    assert order == ["written", "written"]
