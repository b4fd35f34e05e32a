"""Removing directories and installing snapshots on a file system that keeps deleted files while they are open."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

import pytest

from respkv.fileio.disk import Disk
from respkv.fileio.removal import list_entries, remove_empty, remove_tree
from respkv.shard.replica.quarantine import FREE_STEP_BYTES, delete_directory
from respkv.storage.opening import ENGINES, open_engine
from tests.support.engine_data import LAYOUT, copy_snapshot, put


def open_files() -> set[Path]:
    found = set()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found.add(link.readlink())
    return found


@pytest.fixture(autouse=True)
def nfs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting an open file renames it to a placeholder, and deleting an open placeholder fails."""
    unlink = os.unlink

    def unlink_or_rename(name: str | Path, *, dir_fd: int | None = None) -> None:
        path = Path(name) if dir_fd is None else Path(f"/proc/self/fd/{dir_fd}").readlink() / name
        if path not in open_files():
            unlink(path)
        elif path.name.startswith(".nfs"):
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), str(path))
        else:
            path.rename(path.with_name(f".nfs{path.stat().st_ino:x}"))

    monkeypatch.setattr(os, "unlink", unlink_or_rename)


def test_a_tree_with_an_open_file_frees_its_name_and_is_deleted_later(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    (tree / "inner").mkdir(parents=True)
    (tree / "inner" / "file").write_bytes(b"content")
    with (tree / "inner" / "file").open("rb") as file:
        for _ in range(2):
            remove_tree(tree)
            assert list_entries(tmp_path) == []
            tree.mkdir()
        assert file.read() == b"content"
    remove_tree(tree)
    assert list(tmp_path.iterdir()) == []


def test_a_directory_with_a_real_file_is_not_removed_as_empty(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="not empty"):
        remove_empty(tmp_path)


def test_a_symbolic_link_is_removed_without_its_target(tmp_path: Path) -> None:
    (tmp_path / "target").mkdir()
    (tmp_path / "target" / "file").touch()
    (tmp_path / "link").symlink_to("target")
    remove_tree(tmp_path / "link")
    assert [path.name for path in sorted(tmp_path.rglob("*"))] == ["target", "file"]


def test_a_dropped_replica_is_deleted_while_an_export_reads_it(tmp_path: Path) -> None:
    shard = tmp_path / "shard-1"
    shard.mkdir()
    with (shard / "large").open("wb") as file:
        file.truncate(FREE_STEP_BYTES + 1)
        delete_directory(shard, Disk())
    assert not shard.exists()


@pytest.mark.parametrize("name", ENGINES)
def test_a_snapshot_replaces_data_whose_files_are_still_open(name: str, tmp_path: Path) -> None:
    with open_engine(tmp_path / "leader", name, **LAYOUT) as leader:
        put(leader, b"0new")
        for _ in range(2):
            with open_engine(tmp_path / "follower", name, **LAYOUT) as follower:
                put(follower, b"0old")
                old_files = follower.snapshot()
            with leader.snapshot() as snapshot:
                copy_snapshot(snapshot, tmp_path / "incoming")
            with old_files, open_engine(tmp_path / "incoming", name, **LAYOUT) as loaded:
                loaded.move_to(tmp_path / "follower")
            with open_engine(tmp_path / "follower", name, **LAYOUT) as follower:
                assert list(follower) == [b"0new"]
