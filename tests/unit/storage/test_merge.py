"""The I/O of merges and other maintenance, and the amount of it in one slice."""

from __future__ import annotations

import errno
import os
from itertools import islice
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.storage.bitcask import maintenance, merge, slices
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from respkv.storage.columns import LARGE_BYTES
from respkv.storage.errors import Damaged
from respkv.storage.record import Columns, encode_puts
from tests.support.casks import contents, each_merge_strategy, keep_up
from tests.support.fault_disk import Call, FaultDisk, Hook


def names(calls: list[Call]) -> list[str]:
    return [call.path.name for call in calls]


def total_bytes(calls: list[Call]) -> int:
    return sum(call.size_bytes for call in calls)


def fill(cask: Bitcask, keys: int, count: int) -> None:
    """Writes `count` values of about 1,000 bytes to `keys` keys in rotation."""
    for number in range(count):
        cask.put(b"key:%d" % (number % keys), b"%d" % number * 200)


def test_a_file_that_is_mostly_dead_is_merged_without_being_read_and_without_a_hint(tmp_path: Path) -> None:
    disk = FaultDisk()
    made = disk.record("create")
    with Bitcask(tmp_path, segment_bytes=4 << 20, disk=disk) as cask:
        fill(cask, keys=20, count=8000)
        before = contents(cask)
        assert len(cask.files) > 1
        file_bytes, reads = cask.file_bytes, disk.record("read")
        keep_up(cask)
        assert cask.file_bytes < file_bytes - 3 * (1 << 20)
        assert total_bytes(reads) < file_bytes / 4
        assert contents(cask) == before
    assert "000001.0.hint.tmp" not in names(made)
    with Bitcask(tmp_path, segment_bytes=4 << 20) as cask:
        assert contents(cask) == before


def test_a_live_file_gets_a_hint(tmp_path: Path) -> None:
    disk = FaultDisk()
    made = disk.record("create")
    with Bitcask(tmp_path, segment_bytes=4 << 20, disk=disk) as cask:
        fill(cask, keys=8000, count=8000)
        keep_up(cask)
        assert [file.hinted for file in cask.files[:-1]] == [True] * (len(cask.files) - 1)
    assert names(made).count("000001.0.hint.tmp") == 1


@pytest.mark.slow
@pytest.mark.parametrize("keys", [20, 8000])
def test_the_newest_sealed_file_is_skipped_under_heavy_write_load(tmp_path: Path, keys: int) -> None:
    with Bitcask(tmp_path, segment_bytes=2 << 20, disk=FaultDisk()) as cask:
        fill(cask, keys=keys, count=8000)
        newest = cask.files[-2]
        cask.is_busy = True
        keep_up(cask)
        assert newest in cask.files
        assert not newest.hinted
        assert all(file.hinted for file in cask.files[:-2])
        cask.is_busy = False
        keep_up(cask)
        assert newest.hinted or newest not in cask.files


def test_merged_files_are_removed_off_the_loop(tmp_path: Path) -> None:
    disk = FaultDisk()
    removed = disk.record("unlink", when=lambda call: call.path.exists())
    with Bitcask(tmp_path, segment_bytes=1 << 20, disk=disk) as cask:
        fill(cask, keys=20, count=5000)
        for task in cask.maintain():
            gone = len(removed)
            if task is not None:
                task()
                assert len([name for name in names(removed[gone:]) if name.endswith(".data")]) <= 1
                del removed[gone:]
        assert removed == []
        assert not (tmp_path / "000001.0.data").exists()
        assert not (tmp_path / "000002.0.data").exists()


@pytest.mark.parametrize("user", ["nobody", "a snapshot", "another name"])
def test_a_merged_file_is_freed_gradually_unless_it_is_in_use(tmp_path: Path, user: str) -> None:
    path, freed, disk = tmp_path / "cask" / "000001.0.data", [], FaultDisk()
    disk.before(
        "truncate",
        lambda call: freed.append(os.fstat(call.fd).st_size - call.size_bytes),
        when=lambda call: "(deleted)" in call.path.name,
    )
    with Bitcask(path.parent, segment_bytes=4 * merge._FREED_BYTES, disk=disk) as cask:
        while len(cask.files) < 2:
            cask.put(b"key", b"1" * 100_000)
        before = path.read_bytes()[: cask.files[0].length]
        if user == "a snapshot":
            with cask.snapshot() as snapshot:
                keep_up(cask)
                assert os.pread(snapshot.files[0].fd, len(before), 0) == before
        elif user == "another name":
            (tmp_path / "kept").hardlink_to(path)
            keep_up(cask)
            assert (tmp_path / "kept").read_bytes()[: len(before)] == before
        else:
            keep_up(cask)
            assert len(freed) == 4
            assert max(freed) <= merge._FREED_BYTES
        assert not path.exists()
        assert bool(freed) == (user == "nobody")


@pytest.mark.slow
@pytest.mark.parametrize("every", [4, 100])
def test_a_merge_slice_reads_little_however_sparse_the_live_records_are(tmp_path: Path, every: int) -> None:
    disk = FaultDisk()
    with Bitcask(tmp_path, segment_bytes=8 << 20, disk=disk) as cask:
        for number in range(9000):
            cask.put(b"cold:%d" % number if number % every == 0 else b"hot", bytes(1000))
        before, most, reads = cask.file_bytes, 0, disk.record("read")
        for task in cask.maintain():
            if task is not None:
                task()
            most = max(most, total_bytes(reads))
            reads.clear()
        assert cask.file_bytes < before * 2 / 3
        assert most <= 3 * slices.SLICE_BYTES
        assert len(cask) == 1 + 9000 // every


def test_a_slice_of_small_records_holds_few_of_them(tmp_path: Path) -> None:
    with Bitcask(tmp_path, segment_bytes=1 << 20) as cask:
        keys = [b"%d" % number for number in range(20_000)]
        for start in range(0, 60_000, 10_000):
            some = keys[start % 20_000 :][:10_000]
            sizes, records = encode_puts(some, [b"1"] * len(some))
            cask.append(start + 1, 1, 0, Columns(list(map(cask.bucket_of, some)), some, sizes, records))
        for task in cask._maintenance._seal(cask.files[0]):
            task()
        parts = slices.FileScan(cask.files[0]).slices(cask.tunables.maintenance_slice_records)
        counts = [sum(len(records.keys) for records in part) for part in parts if isinstance(part, list)]
        assert sum(counts) >= 30_000
        assert max(counts) < 2000


def full_disk(suffix: str, room: int = 0, code: int = errno.ENOSPC) -> tuple[FaultDisk, Hook]:
    """Returns a disk that fails with `code` for files whose name ends with `suffix`, and that fault.

    Writes beyond `room` bytes fail; if `room` is 0, so does creating the file.
    """

    def is_refused(call: Call) -> bool:
        return call.path.name.endswith(suffix) and (not room or call.offset + len(call.data) > room)

    disk = FaultDisk()
    return disk, disk.fail("create write", code, when=is_refused)


@pytest.mark.sample(10)
@pytest.mark.slow
@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize(
    ("suffix", "room"),
    [(".1.data.tmp", 0), (".1.data.tmp", 50), (".1.data.tmp", 3000), (".1.hint.tmp", 0), (".1.hint.tmp", 50)],
)
@each_merge_strategy
def test_a_merge_that_runs_out_of_space_is_undone_and_retried_later(
    tmp_path: Path, tunables: Tunables, suffix: str, room: int, code: int, large: bool
) -> None:
    disk, full = full_disk(suffix, room, code)
    segment_bytes = 4 * LARGE_BYTES if large else 128 << 10
    with Bitcask(tmp_path, segment_bytes=segment_bytes, disk=disk, tunables=tunables) as cask:
        for number in range(4):
            cask.put(b"kept:%d" % number, b"1" * (LARGE_BYTES if large and not number else 1000))
        for number in range(200):
            cask.put(b"key:%d" % (number % 4), b"%010d" % number * (segment_bytes // 800))
        before = contents(cask)
        keep_up(cask)
        assert full.hits == 1
        assert contents(cask) == before
        assert not list(tmp_path.glob("*.tmp"))
        assert all(file.hinted for file in cask.files[:-1])  # other maintenance continues
        for _ in range(maintenance.NO_SPACE_PASSES - 1):
            keep_up(cask)
        assert full.hits == 1
        keep_up(cask)
        assert full.hits == 2
        full.active = False
        file_bytes = cask.file_bytes
        for _ in range(maintenance.NO_SPACE_PASSES):
            keep_up(cask)
        assert cask.file_bytes < file_bytes / 2
        assert contents(cask) == before


@pytest.mark.slow
def test_a_hint_that_runs_out_of_space_is_retried_later(tmp_path: Path) -> None:
    disk, full = full_disk(".hint.tmp")
    with Bitcask(tmp_path, segment_bytes=1 << 20, disk=disk) as cask:
        fill(cask, keys=5000, count=5000)
        for _ in range(maintenance.NO_SPACE_PASSES):
            keep_up(cask)
        assert full.hits == 1
        full.active = False
        keep_up(cask)
        assert all(file.hinted for file in cask.files[:-1])


@pytest.mark.slow
def test_an_explicit_merge_retries_at_once_after_a_full_disk(tmp_path: Path) -> None:
    disk, full = full_disk(".1.data.tmp")
    with Bitcask(tmp_path, segment_bytes=1 << 20, disk=disk) as cask:
        fill(cask, keys=20, count=5000)
        cask.merge()
        assert len(cask.files) > 3
        full.active = False
        cask.merge()
        assert len(cask.files) == 2


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".1.data.tmp", ".1.hint.tmp"])
def test_other_disk_errors_are_raised(tmp_path: Path, suffix: str) -> None:
    disk, _ = full_disk(suffix, code=errno.EIO)
    with Bitcask(tmp_path, segment_bytes=1 << 20, disk=disk) as cask:
        fill(cask, keys=20, count=5000)
        with pytest.raises(OSError, match="Input/output error"):
            cask.merge()


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".data", ".data.tmp", ".hint.tmp"])
def test_a_failed_sync_is_raised_even_with_enospc(tmp_path: Path, suffix: str) -> None:

    disk = FaultDisk()
    cask = Bitcask(tmp_path, segment_bytes=1 << 20, disk=disk)
    fill(cask, keys=20, count=5000)
    disk.fail("sync", errno.ENOSPC, when=lambda call: call.path.name.endswith(suffix))
    with pytest.raises(OSError, match="No space"):
        cask.merge()
    cask.failed = True
    cask.close()


def test_a_seal_without_the_following_truncation_is_not_corruption(tmp_path: Path) -> None:
    cask = Bitcask(tmp_path, segment_bytes=4096)
    for number in range(100):
        cask.put(b"%d" % number, bytes(50))
    before = contents(cask)
    cask.flush()
    seal = cask._maintenance._seal(cask.files[0])
    sync = next(seal)
    assert sync is not None
    sync()
    next(seal)  # writes the seal
    cask.close()
    assert [(one.kind, one.file.name) for one in check(tmp_path)] == [("torn", "000001.0.data")]
    with Bitcask(tmp_path, segment_bytes=4096) as cask:
        assert contents(cask) == before
    (tmp_path / "000001.0.data").write_bytes((tmp_path / "000001.0.data").read_bytes()[:2000])
    assert "damage" in [one.kind for one in check(tmp_path)]


@pytest.mark.slow
@pytest.mark.parametrize("large", [False, True])
@each_merge_strategy
def test_a_corrupt_live_record_aborts_a_merge_and_changes_nothing(
    tmp_path: Path, tunables: Tunables, large: bool
) -> None:
    with Bitcask(tmp_path, segment_bytes=4 << 20, tunables=tunables) as cask:
        cask.put(b"kept", b"1" * (2 << 20 if large else 100))
        fill(cask, keys=20, count=6000)
        path = tmp_path / "000001.0.data"
        with path.open("r+b") as file:
            file.seek(200)
            file.write(b"x")
        before = {key: cask.get(key) for key in cask if key != b"kept"}
        with pytest.raises(Damaged, match=r"000001\.0\.data.* is corrupt"):
            cask.merge()
        assert {key: cask.get(key) for key in cask if key != b"kept"} == before
        assert path.exists()
        assert not list(tmp_path.glob("*.tmp"))


@pytest.mark.slow
@pytest.mark.parametrize("what", ["a record", "a header", "a large record"])
@pytest.mark.parametrize("merged", [False, True])
@each_merge_strategy
def test_a_corrupt_file_is_skipped_and_the_others_are_maintained(
    tmp_path: Path, tunables: Tunables, what: str, merged: bool
) -> None:
    """With `merged` the corrupt file is due for a merge, otherwise for a hint."""
    with Bitcask(tmp_path, segment_bytes=1 << 20, disk=FaultDisk(), tunables=tunables) as cask:
        size = 300_000 if what == "a large record" else 5000
        cask.put(b"kept", b"1" * size)
        if not merged:
            fill(cask, keys=100, count=600)
            cask.put(b"more", b"1" * 500_000)
        fill(cask, keys=20, count=3000)
        path = cask.files[0].path
        with path.open("r+b") as file:
            if what == "a header":
                file.truncate(112)
            else:
                file.seek(1000)
                file.write(b"x")
        with pytest.raises(Damaged, match=r"000001\.0\.data"):
            keep_up(cask)
        for start in range(3):
            keep_up(cask)
            assert [file.path for file in cask.files if file.sealed and not file.hinted] == [path]
            assert len(cask.files) <= 4
            for number in range(300):
                cask.put(b"%d:%d" % (start % 2, number % 20), bytes(10_000))
        assert path.exists()


def test_counters_kept_while_writing_match_the_files(tmp_path: Path) -> None:
    def counts(cask: Bitcask) -> list[tuple[int, int, int]]:
        return [(file.rows, file.put_bytes, file.tombstone_bytes) for file in cask.files]

    with Bitcask(tmp_path, segment_bytes=4096) as cask:
        keys = [b"a", b"b", b"a"]
        sizes, records = encode_puts(keys, [b"1", b"22", b"333"])
        cask.append(1, 1, 0, Columns(list(map(cask.bucket_of, keys)), keys, sizes, records))
        for number in range(100):
            cask.put(b"%d" % number, b"x" * 50, expire_ms=number % 2)
            if number % 10 == 0:
                cask.delete(b"%d" % number)
        written = counts(cask)
    assert len(written) > 2
    assert sum(tombstone_bytes for _, _, tombstone_bytes in written) > 0
    with Bitcask(tmp_path, segment_bytes=4096, merge_dead_ratio=1) as cask:
        assert counts(cask) == written
        cask.merge()  # no file qualifies for a merge
        assert all(file.hinted for file in cask.files[:-1])
        assert counts(cask) == written
        batch = cask.batch()
        batch.put(b"a", b"1")
        batch.clear()
        batch.put(b"b", b"2")
        cask.commit(batch, cask.applied + 1, 1, 0)
        cleared = counts(cask)
        assert sum(tombstone_bytes for _, _, tombstone_bytes in cleared[len(written) - 1 :]) > 0
    with Bitcask(tmp_path, segment_bytes=4096) as cask:
        assert counts(cask) == cleared


def test_closing_at_any_point_of_a_merge_closes_every_data_file(tmp_path: Path) -> None:
    """A descriptor that stayed open would keep the disk space of its file after the replica is dropped."""
    for steps in range(1000):
        cask = Bitcask(tmp_path / str(steps), segment_bytes=4096, buckets=7, disk=FaultDisk())
        fill(cask, keys=2, count=24)
        files, done = list(cask.files), 0
        for job in islice(cask.maintain(), steps):
            if job is not None:
                job()
            done += 1
        is_merged = files[0] not in cask.files
        cask.close()
        assert {file.fd for file in files} == {-1}, f"after {steps} steps"
        if done < steps:
            break
    assert is_merged
    assert done < steps
