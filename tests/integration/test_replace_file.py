"""Tests atomic, durable file replacement that preserves mode, owner and symbolic links."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path

import pytest

from respkv.fileio.disk import make_directory, replace_file
from tests.support.fault_disk import FaultDisk, PowerLossDisk, ProcessDied
from tests.support.running import respkv
from tests.support.wire import Wire

OLD, NEW = b"old" * 3000, b"new" * 4000


@pytest.mark.parametrize("seed", range(20))
def test_a_replaced_file_survives_a_power_loss(tmp_path: Path, seed: int) -> None:
    disk = PowerLossDisk(tmp_path / "disk", random.Random(seed))
    file = disk.root / "file"
    for content in (OLD, NEW):
        replace_file(file, content, disk=disk)
        disk.lose_power()
        assert file.read_bytes() == content


@pytest.mark.parametrize("step", range(5))
def test_a_power_loss_during_replacement_leaves_the_old_or_the_new_file(tmp_path: Path, step: int) -> None:
    for seed in range(20):
        disk = PowerLossDisk(tmp_path / str(seed), random.Random(seed))
        file = disk.root / "file"
        replace_file(file, OLD, disk=disk)
        with pytest.raises(ProcessDied), disk.die_after(step):
            replace_file(file, NEW, disk=disk)
        disk.lose_power()
        assert file.read_bytes() in {OLD, NEW}


def test_new_directories_are_synced_from_the_top_down(tmp_path: Path) -> None:
    disk = FaultDisk()
    synced = disk.record("sync_dir")
    make_directory(tmp_path / "a" / "b" / "c", disk)
    make_directory(tmp_path / "a" / "b", disk)
    assert (tmp_path / "a" / "b" / "c").is_dir()
    assert [call.path for call in synced] == [tmp_path, tmp_path / "a", tmp_path / "a" / "b"]


def test_mode_and_symlink_are_preserved(tmp_path: Path) -> None:
    file, link = tmp_path / "real" / "file", tmp_path / "link"
    file.parent.mkdir()
    link.symlink_to(file)
    replace_file(link, OLD)
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o640)
    replace_file(link, NEW)
    assert link.readlink() == file
    assert file.read_bytes() == NEW
    assert file.stat().st_mode & 0o777 == 0o640
    assert list(file.parent.iterdir()) == [file]


@pytest.mark.skipif(os.getuid() != 0, reason="only root may give files away")
def test_the_owner_is_preserved(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(OLD)
    os.chown(file, 1234, 5678)
    replace_file(file, NEW)
    assert (file.stat().st_uid, file.stat().st_gid) == (1234, 5678)


def test_group_permissions_are_dropped_if_the_group_cannot_be_preserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    file.write_bytes(OLD)
    file.chmod(0o640)
    if os.getuid() == 0:
        os.chown(file, -1, 5678)
    elif len(set(os.getgroups()) - {os.getgid()}):
        os.chown(file, -1, min(set(os.getgroups()) - {os.getgid()}))
    else:
        pytest.skip("this user has one group")

    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "fchown", refuse)
    replace_file(file, NEW)
    assert file.read_bytes() == NEW
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("code", [errno.EBUSY, errno.EROFS])
def test_a_failed_replacement_leaves_the_file_unchanged(tmp_path: Path, code: int) -> None:

    file, disk = tmp_path / "file", FaultDisk()
    disk.fail("rename", code)
    file.write_bytes(OLD)
    with pytest.raises(OSError, match="mount its directory" if code == errno.EBUSY else "Read-only") as raised:
        replace_file(file, NEW, disk=disk)
    assert raised.value.errno == code
    assert file.read_bytes() == OLD
    assert list(tmp_path.iterdir()) == [file]


def test_acl_save_and_config_rewrite_preserve_mode_and_symlink(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    users, config = tmp_path / "etc" / "users.acl", tmp_path / "etc" / "respkv.toml"
    users.write_text("user default on nopass ~* &* +@all\n")
    config.write_text("timeout = 10\n")
    links = {file: tmp_path / file.name for file in (users, config)}
    for file, link in links.items():
        file.chmod(0o600)
        link.symlink_to(file)
    with respkv(tmp_path, "--config", str(links[config]), "--aclfile", str(links[users])) as port, Wire(port) as wire:
        assert wire("ACL SETUSER bob on nopass") == b"OK"
        assert wire("ACL SAVE") == b"OK"
        assert wire("CONFIG SET timeout 20") == b"OK"
        assert wire("CONFIG REWRITE") == b"OK"
    assert b"user bob" in users.read_bytes()
    assert config.read_text() == "timeout = 20\n"
    for file, link in links.items():
        assert link.readlink() == file
        assert file.stat().st_mode & 0o777 == 0o600
