"""Reclaiming dead space on a nearly full disk, without using the reserve."""

from __future__ import annotations

import errno
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from respkv.storage.bitcask import maintenance
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from tests.support.casks import contents, keep_up
from tests.support.fault_disk import FaultDisk

SEGMENT = 1 << 20
VALUE = bytes(1000)
DISK_BYTES = 8 << 20


def free_of(size_bytes: int) -> Callable[[Path], int]:
    """Reports the free space of a disk on which a directory may use `size_bytes`."""
    return lambda directory: size_bytes - sum(path.stat().st_blocks * 512 for path in directory.iterdir())


def fill(cask: Bitcask, keys: range) -> None:
    for key in keys:
        cask.put(b"%d" % key, VALUE)


def reclaim(cask: Bitcask) -> None:
    cask.reclaim()
    assert cask.reclaiming
    keep_up(cask)
    assert not cask.reclaiming


def test_reclaim_frees_dead_bytes_in_the_active_file(tmp_path: Path) -> None:
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        fill(cask, range(800))
        for key in range(0, 800, 4):
            cask.delete(b"%d" % key)
        before, file_bytes = contents(cask), cask.file_bytes
        cask.merge()
        assert cask.file_bytes == file_bytes, "an ordinary merge does not free it"
        reclaim(cask)
        assert cask.file_bytes < 0.8 * file_bytes
        assert contents(cask) == before
    assert check(tmp_path) == []
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        assert contents(cask) == before
        assert cask.put(b"more", b"1") is None


def test_a_sweep_waits_until_a_bursty_load_has_ended(tmp_path: Path) -> None:
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        for _ in range(12):
            fill(cask, range(40))  # over the five runs, twice the rate that counts as heavy
            for _ in range(5):
                keep_up(cask)
        assert cask.file_bytes > cask.written_bytes, "nothing was merged in the pauses"
        for _ in range(maintenance.SWEEP_PASSES):
            keep_up(cask)
        assert cask.file_bytes < cask.written_bytes // 10


@pytest.mark.slow
def test_a_full_reclaim_continues_while_it_frees_any_space(tmp_path: Path) -> None:
    left = []
    for wholly in (False, True):
        with Bitcask(tmp_path / str(wholly), segment_bytes=SEGMENT) as cask:
            fill(cask, range(8000))
            for key in range(0, 8000, 5):
                cask.delete(b"%d" % key)
            keep_up(cask)
            before = contents(cask)
            cask.reclaim(wholly=wholly)
            keep_up(cask)
            assert not cask.reclaiming
            assert contents(cask) == before
            left.append(cask.file_bytes)
    assert left[1] < 0.95 * left[0]


def test_an_active_file_with_few_dead_bytes_stays_active(tmp_path: Path) -> None:
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        fill(cask, range(800))
        fill(cask, range(30))  # less than a sixteenth of a segment
        reclaim(cask)
        assert [file.name.first_id for file in cask.files] == [1]
        cask.delete(b"799")
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        fill(cask, range(70))
        reclaim(cask)
        assert len(cask.files) == 2, "it counts what earlier processes have written"


def test_the_active_file_is_not_ended_during_a_sliced_commit(tmp_path: Path) -> None:
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        fill(cask, range(200))
        for key in range(200):
            cask.delete(b"%d" % key)
        batch = cask.batch()
        batch.put_long(0, b"long", [memoryview(bytes([part]) * 100_000) for part in range(3)])
        commit = cask.append_in_slices(cask.applied + 1, 1, 1, *batch.in_parts())
        next(commit)()
        reclaim(cask)
        for write in commit:
            write()
        before = contents(cask)
        assert len(before[b"long"].value) == 300_000  # type: ignore[union-attr]
        reclaim(cask)
        assert len(cask.files) == 2
        assert contents(cask) == before
    with Bitcask(tmp_path, segment_bytes=SEGMENT) as cask:
        assert contents(cask) == before


def test_the_largest_gain_is_merged_first_and_then_smaller_ones(tmp_path: Path) -> None:
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=FaultDisk()) as cask:
        fill(cask, range(4000))
        for key in (*range(0, 900, 5), *range(2100, 3000)):
            cask.delete(b"%d" % key)
        file_bytes = [cask.file_bytes]
        for _ in range(5):
            reclaim(cask)
            file_bytes.append(cask.file_bytes)
        given_back = [before - after for before, after in pairwise(file_bytes)]
        assert given_back[0] > 800_000
        assert 150_000 < given_back[1] < 300_000
        assert given_back[-1] == 0, "there is nothing left"


@pytest.mark.slow
def test_a_merge_that_would_use_the_reserve_yields_to_one_that_fits(tmp_path: Path) -> None:
    disk = FaultDisk(free=free_of(DISK_BYTES))
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=disk) as cask:
        fill(cask, range(4000))
        for key in (*range(0, 900, 3), *range(1900, 3100)):
            cask.delete(b"%d" % key)
        before, file_bytes = contents(cask), cask.file_bytes
        cask.reserve_bytes = 1 << 20
        disk.free = free_of(DISK_BYTES - disk.free_bytes(tmp_path) + (3 << 19))  # half a segment
        cask.reclaim()
        for task in cask.maintain():
            if task is not None:
                task()
            assert disk.free_bytes(tmp_path) > cask.reserve_bytes - (64 << 10)
        assert file_bytes - cask.file_bytes > 800_000
        for _ in range(3):
            reclaim(cask)
        assert cask.file_bytes < 2_800_000, "then there is room for the others"
        assert contents(cask) == before


def test_a_merge_that_reaches_the_reserve_is_undone_and_retried_later(tmp_path: Path) -> None:
    disk = FaultDisk(free=free_of(DISK_BYTES))
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=disk) as cask:
        fill(cask, range(2000))
        for key in range(0, 900, 3):
            cask.delete(b"%d" % key)
        keep_up(cask)
        before, file_bytes = contents(cask), cask.file_bytes
        cask.reserve_bytes = 1 << 20
        cask.reclaim()
        for task in cask.maintain():
            if task is not None:
                task()
            if list(tmp_path.glob("*.data.tmp")):
                disk.free = 0  # another program fills the disk
        assert not list(tmp_path.glob("*.tmp"))
        assert (contents(cask), cask.file_bytes) == (before, file_bytes)
        disk.free = free_of(DISK_BYTES)
        reclaim(cask)
        assert cask.file_bytes == file_bytes
        for _ in range(maintenance.NO_SPACE_PASSES):
            keep_up(cask)
        reclaim(cask)
        assert cask.file_bytes < 0.9 * file_bytes
        assert contents(cask) == before


def test_entirely_dead_files_are_removed_even_below_the_reserve(tmp_path: Path) -> None:
    disk = FaultDisk(free=free_of(DISK_BYTES))
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=disk) as cask:
        fill(cask, range(3500))
        batch = cask.batch()
        batch.clear()
        cask.commit(batch, cask.applied + 1, 1, 1)
        cask.reserve_bytes, disk.free = 1 << 20, 0
        reclaim(cask)
        assert cask.file_bytes < 1000


def test_a_hint_does_not_use_the_reserve(tmp_path: Path) -> None:
    disk = FaultDisk(free=free_of(DISK_BYTES))
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=disk) as cask:
        fill(cask, range(1500))
        cask.reserve_bytes = DISK_BYTES
        keep_up(cask)
        assert [file.hinted for file in cask.files] == [False, False]
        cask.reserve_bytes = 1 << 20
        for _ in range(maintenance.NO_SPACE_PASSES):
            keep_up(cask)
        assert [file.hinted for file in cask.files] == [True, False]


def test_the_active_file_is_kept_if_there_is_no_space_for_a_new_one(tmp_path: Path) -> None:

    disk = FaultDisk()
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=disk) as cask:
        fill(cask, range(600))
        fill(cask, range(300))
        with disk.fail("create", errno.ENOSPC):
            reclaim(cask)
            cask.put(b"it goes", b"on")
        reclaim(cask)
        assert cask.file_bytes < 700_000


def test_maintenance_continues_if_free_space_is_unknown(tmp_path: Path) -> None:

    disk = FaultDisk()
    disk.fail("free_bytes")
    with Bitcask(tmp_path, segment_bytes=SEGMENT, disk=disk) as cask:
        cask.reserve_bytes = 1 << 20
        for _ in range(3):
            fill(cask, range(900))
        keep_up(cask)
        assert len(cask.files) == 2


def test_a_sweep_ends_a_small_file_of_many_dead_frames(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "END_FRAMES", 100)
    with Bitcask(tmp_path, buckets=1) as cask:
        for _ in range(200):
            cask.put(b"key", b"value")
        for _ in range(maintenance.SWEEP_PASSES + 1):
            cask.merge()
        assert (cask.files[-1].rows, cask.get(b"key").value) == (0, b"value")
