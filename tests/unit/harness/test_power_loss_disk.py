"""`PowerLossDisk` produces each outcome that it describes, so that the crash tests can see a missing sync."""

from __future__ import annotations

from random import Random

import pytest

from tests.support.fault_disk import PowerLossDisk


def outcomes(root, change, page_bytes=None):
    """Returns what power losses leave after `change(disk, fd)` to the durable file `f`, as sorted (name, content)."""
    disk, found = PowerLossDisk(root, Random(0), page_bytes), set()
    for _ in range(400):
        disk.install({"f": b".."})
        change(disk, disk.open(root / "f"))
        disk.close_all()
        disk.lose_power()
        found.add(tuple(sorted(disk.image().items())))
    return found


def contents(root, change, page_bytes=None):
    return {content for ((_, content),) in outcomes(root, change, page_bytes)}


@pytest.mark.parametrize(
    ("page_bytes", "expected"), [(None, b".. a. .b ab"), (1, b".. a. .b ab"), (2, b".. a. ab")], ids=str
)
def test_an_unsynced_write_is_kept_lost_or_torn(tmp_path, page_bytes, expected):
    assert contents(tmp_path, lambda disk, fd: disk.write(fd, b"ab", 0), page_bytes) == set(expected.split())


@pytest.mark.parametrize("page_bytes", [None, 2])
def test_writes_are_reordered_except_within_a_page(tmp_path, page_bytes):
    def change(disk, fd):
        disk.write(fd, b"a", 0)
        disk.write(fd, b"b", 1)

    assert (b".b" in contents(tmp_path, change, page_bytes)) == (page_bytes is None)


def test_a_sync_covers_only_the_writes_before_its_start(tmp_path):
    def change(disk, fd):
        disk.write(fd, b"a", 0)
        begun = disk.begin_sync()
        disk.write(fd, b"b", 1)
        disk.sync(fd, begun)

    assert contents(tmp_path, change) == {b"a.", b"ab"}


def test_the_writes_of_a_failed_sync_stay_readable_but_never_become_durable(tmp_path):
    def change(disk, fd):
        disk.write(fd, b"ab", 0)
        with disk.fail("sync"), pytest.raises(OSError, match="Input/output error"):
            disk.sync(fd)
        disk.sync(fd)
        assert disk.read(fd, 2, 0) == b"ab"

    assert contents(tmp_path, change) == {b".."}


def test_an_unsynced_size_change_may_be_lost(tmp_path):
    assert contents(tmp_path, lambda disk, fd: disk.truncate(fd, 1)) == {b"..", b"."}


def test_a_prefix_of_the_unsynced_directory_changes_is_kept(tmp_path):
    def change(disk, _fd):
        disk.rename(tmp_path / "f", tmp_path / "g")
        disk.sync_dir(tmp_path)
        disk.create(tmp_path / "h")
        disk.unlink(tmp_path / "g")

    assert {"".join(name for name, _ in files) for files in outcomes(tmp_path, change)} == {"g", "gh", "h"}
