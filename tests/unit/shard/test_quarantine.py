"""Keeping files in a quarantine takes no more space when it is repeated."""

from __future__ import annotations

import errno

import pytest

from respkv.fileio.disk import Disk
from respkv.shard.replica.quarantine import quarantine_files, quarantines_of
from respkv.system.clock import SYSTEM_CLOCK


@pytest.fixture
def files(tmp_path):
    (tmp_path / "journal").mkdir()
    created = [tmp_path / "journal" / name for name in ("first", "second")]
    for file in created:
        file.write_bytes(b"old")
    return created


def test_an_incomplete_quarantine_is_deleted(files):
    class FullDisk(Disk):
        def link(self, file, new):
            if file == files[1]:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().link(file, new)

    with pytest.raises(OSError, match="No space"):
        quarantine_files(files[0].parent, files, FullDisk(), SYSTEM_CLOCK)
    assert quarantines_of(files[0].parent) == []
    assert [file.read_bytes() for file in files] == [b"old", b"old"]


def test_a_file_that_was_replaced_under_the_same_name_gets_a_new_quarantine(files):
    directory = files[0].parent
    quarantine_files(directory, files, Disk(), SYSTEM_CLOCK)
    files[1].unlink()
    files[1].write_bytes(b"newer")
    quarantine_files(directory, files, Disk(), SYSTEM_CLOCK)
    assert [(each / "second").read_bytes() for each in quarantines_of(directory)] == [b"old", b"newer"]
