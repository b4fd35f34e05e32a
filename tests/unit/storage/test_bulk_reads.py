"""Bitcask's bulk jobs read the disk in few large requests, and only in their tasks."""

from __future__ import annotations

import errno
import os
import random
from unittest.mock import Mock

import pytest

from respkv.constants.tunables import Tunables
from respkv.fileio.reader import read_once
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bulk_reads import BULK_BYTES
from respkv.system import platform
from tests.support.engine_data import frozen_contents
from tests.support.fault_disk import FaultDisk


def fill(cask, sizes):
    values = {b"%d" % number: random.Random(number).randbytes(size) for number, size in enumerate(sizes)}
    for key, value in values.items():
        cask.put(key, value)
    return values


def count_reads(disk, steps):
    """Runs `steps`, and asserts that only its tasks read."""
    reads, count = disk.record("read"), 0
    for task in steps:
        assert len(reads) == count
        if task is not None:
            task()
        count = len(reads)
    assert len(reads) == count
    return count


@pytest.mark.parametrize("keys_per_record", [0, 1000], ids=["file scan", "keydir scan"])
def test_hints_merges_and_verification_read_only_in_tasks(tmp_path, keys_per_record):
    disk = FaultDisk()
    with Bitcask(tmp_path, disk=disk, tunables=Tunables(merge_keys_per_record=keys_per_record)) as cask:
        values = fill(cask, [1000] * 900 + [900_000, 1_200_000] * 3 + [5000] * 300)
        cask.end_file()
        assert count_reads(disk, cask.maintain()) < 40
        assert count_reads(disk, cask.verify()) < 40
        for key in [key for key in values if int(key) % 3]:
            cask.delete(key)
            del values[key]
        cask.reclaim()
        assert count_reads(disk, cask.maintain()) < 50
        assert cask.files[0].name.generation == 1
        assert {key: cask.get(key).value for key in cask} == values


def test_a_view_reads_in_file_order_and_outlasts_writes_and_merges(tmp_path):
    disk = FaultDisk()
    with Bitcask(tmp_path, disk=disk, segment_bytes=1 << 20) as cask:
        values = fill(cask, [1000, 5000] * 400)
        batch = cask.batch()
        for key in values:
            batch.expire(key, 900)
        cask.commit(batch, cask.applied + 1, 0, 0)
        view = cask.freeze(range(cask.bucket_count))
        fill(cask, [1] * 250)
        cask.merge()
        assert cask.files[0].name.generation == 1
        reads = disk.record("read")
        assert frozen_contents(view) == {key: (1, 900, value) for key, value in values.items()}
        assert len(reads) < 40


@pytest.mark.parametrize("has_dead_record", [False, True])
def test_a_tally_reads_no_headers_and_still_recognizes_a_clean_file(tmp_path, has_dead_record):
    disk = FaultDisk()
    with Bitcask(tmp_path, disk=disk) as cask:
        fill(cask, [5000, 26])  # the second record is as large as the frame header that the first one's bound includes
        cask.end_file()
        cask.merge()
        if has_dead_record:
            cask.delete(b"1")
    with Bitcask(tmp_path, disk=disk) as cask:
        assert count_reads(disk, cask.maintain()) == 0
        assert cask.files[0].clean != has_dead_record


def test_the_data_meter_reads_each_header_once_and_a_write_reads_none(tmp_path):
    disk = FaultDisk()
    with Bitcask(tmp_path, disk=disk) as cask:
        fill(cask, range(4000, 4300))
        cask.end_file()
        cask.merge()
    with Bitcask(tmp_path, disk=disk) as cask:
        reads = disk.record("read")
        cask.measure_data()
        assert 0 < len(reads) < 5
        reads.clear()
        fill(cask, [9000] * 200)
        measured = cask.measure_data()
        assert not reads
        assert measured == sum(map(cask.stored_bytes, cask))


def test_a_bulk_read_leaves_the_page_cache_as_it_was(tmp_path):
    data = os.urandom(4 * BULK_BYTES)
    with (tmp_path / "file").open("w+b", buffering=0) as file:
        file.write(data)
        os.fsync(fd := file.fileno())

        def bytes_from_disk(offset, size_bytes):
            before = platform.blocks_read()
            assert read_once(fd, size_bytes, offset) == data[offset : offset + size_bytes]
            return (platform.blocks_read() - before) * 512

        platform.evict(fd)
        if platform.read_without_caching(fd, 1, 0) is None or not bytes_from_disk(0, len(data)):
            pytest.skip("this file system has no RWF_DONTCACHE, or no disk")
        platform.prefetch(fd, 64 << 10, 64 << 10)
        os.pread(fd, 64 << 10, 64 << 10)
        for _ in range(2):  # the kernel may keep a page that is busy
            assert sum(bytes_from_disk(at, BULK_BYTES) for at in range(0, len(data), BULK_BYTES)) > len(data) / 2
        assert bytes_from_disk(64 << 10, 32 << 10) == 0


@pytest.mark.parametrize("has_flag", [True, False])
def test_a_bulk_read_ends_with_the_file_on_any_kernel(tmp_path, monkeypatch, has_flag):
    (tmp_path / "file").write_bytes(data := os.urandom(BULK_BYTES))
    if not has_flag:
        monkeypatch.setattr(os, "preadv", Mock(side_effect=OSError(errno.EOPNOTSUPP, "")))
    with (tmp_path / "file").open("rb") as file:
        assert read_once(file.fileno(), BULK_BYTES, 5) == data[5:]
