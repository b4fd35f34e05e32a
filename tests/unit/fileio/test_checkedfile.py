"""A file that is stored twice survives any damage to one copy, and never yields an outdated content."""

import errno
from contextlib import suppress
from random import Random

import pytest

from respkv.fileio import checkedfile
from tests.support.damage import Damage, read_errors
from tests.support.fault_disk import FaultDisk, PowerLossDisk, ProcessDied


@pytest.fixture
def file(tmp_path):
    checkedfile.write(tmp_path / "file", "old", FaultDisk(), twice=True)
    with read_errors():
        yield tmp_path / "file"


@pytest.mark.parametrize("kind", Damage)
def test_either_copy_restores_the_other(file, kind):
    for victim in (file, checkedfile.copy_of(file), file):
        kind.apply(victim, 10)
        assert checkedfile.read(file, str) == "old"
        assert [each.file for each in checkedfile.check(file)] == [victim] * (victim == file or victim.exists())
        checkedfile.repair(file, FaultDisk())
        assert not checkedfile.check(file)
    kind.apply(file, 10)
    kind.apply(checkedfile.copy_of(file), 10)
    assert checkedfile.read(file, str) is None


def test_a_file_that_was_replaced_alone_overrides_its_second_copy(file):
    checkedfile.write(file, "new", FaultDisk())
    checkedfile.repair(file, FaultDisk())
    file.unlink()
    assert checkedfile.read(file, str) == "new"


def test_a_full_disk_leaves_no_stale_second_copy(file):
    disk = FaultDisk()
    disk.fail("write", errno.ENOSPC, skip=1)
    checkedfile.write(file, "new", disk, twice=True)
    assert (checkedfile.read(file, str), list(file.parent.iterdir())) == ("new", [file])


@pytest.mark.parametrize("calls", range(11))
def test_a_power_failure_during_a_write_is_not_corruption(file, calls):
    disk = PowerLossDisk(file.parent, Random(calls))
    with suppress(ProcessDied), disk.die_after(calls):
        checkedfile.write(file, "new", disk, twice=True)
    disk.lose_power()
    assert checkedfile.read(file, str) in ("old", "new")
    assert not checkedfile.check(file)
