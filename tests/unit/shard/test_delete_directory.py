"""Deleting the files of a dropped replica without stalling the disk."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path

import pytest

from respkv.fileio.disk import Disk
from respkv.shard.replica.quarantine import FREE_STEP_BYTES, delete_directory
from tests.support.fault_disk import FaultDisk

SIZE = 3 * FREE_STEP_BYTES


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A large data file in a replica's directory."""
    path = tmp_path / "shard-0" / "000001.0.data"
    path.parent.mkdir()
    path.touch()
    os.truncate(path, SIZE)
    return path


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports whether a file is open elsewhere")
def test_a_large_file_is_freed_in_steps_with_pauses(file: Path) -> None:
    events: list[int | str] = []
    disk = FaultDisk()
    disk.before("truncate", lambda call: events.append(call.size_bytes))
    delete_directory(file.parent, disk, lambda: events.append("pause"))
    assert events == [2 * FREE_STEP_BYTES, "pause", FREE_STEP_BYTES, "pause", 0, "pause"]
    assert not file.parent.exists()


def test_an_open_file_stays_readable(file: Path) -> None:
    with file.open("rb") as reader:
        delete_directory(file.parent, Disk())
        assert len(reader.read()) == SIZE


def test_a_hard_link_keeps_its_content(file: Path, tmp_path: Path) -> None:
    (tmp_path / "backup").hardlink_to(file)
    delete_directory(file.parent, Disk())
    assert (tmp_path / "backup").stat().st_size == SIZE


def test_the_target_of_a_symbolic_link_keeps_its_content(file: Path, tmp_path: Path) -> None:
    file.symlink_to(file.rename(tmp_path / "elsewhere"))
    delete_directory(file.parent, Disk())
    assert (tmp_path / "elsewhere").stat().st_size == SIZE


def test_a_file_that_cannot_be_opened_is_deleted(file: Path) -> None:
    disk = FaultDisk()
    disk.fail("open", errno.EACCES)
    delete_directory(file.parent, disk)
    assert not file.parent.exists()
