"""Files of a newer format are refused and left untouched; a corrupted version digit is still corruption."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from respkv.cli import check
from respkv.config import ConfigError, load
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.node import node
from respkv.node.identity import manifest
from respkv.raft.journal import Journal
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.errors import Damaged, NewerFormat
from tests.support.clock import stopped_clock
from tests.unit.node.support import files, set_version


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    Journal.open(tmp_path / "journal", [0], segment_bytes=4096, clock=stopped_clock()).close()
    with Bitcask(tmp_path / "shard-0", segment_bytes=4096) as cask:
        cask.put(b"key", b"value")
    return tmp_path


def newer_journal(directory: Path) -> None:
    set_version(next(directory.glob("journal/*.journal")), b"4", 36)


def newer_data_file(directory: Path) -> None:
    set_version(next(directory.glob("shard-0/*.data")), b"2", 60)


def newer_hint(directory: Path) -> None:
    next(directory.glob("shard-0/*.data")).with_suffix(".hint").write_bytes(b"RKVHINT2" + bytes(100))


def newer_manifest(directory: Path) -> None:
    checkedfile.write(manifest.path_in(directory), {"format": 2}, Disk())


def newer_cluster_version(directory: Path) -> None:
    checkedfile.write(directory / "shards", {"shards": 0, "agreed": True}, Disk())


@pytest.mark.parametrize("upgrade", [newer_journal, newer_data_file, newer_hint, newer_manifest, newer_cluster_version])
def test_a_node_and_check_refuse_a_newer_format(directory: Path, upgrade: Callable[[Path], None]) -> None:
    upgrade(directory)
    before = files(directory)
    with pytest.raises(NewerFormat, match="run the newer version"):
        node.Node(load(environ={}, flags={"dir": str(directory)}), clock=stopped_clock(), tunables=DEFAULT_TUNABLES)
    with pytest.raises(ConfigError, match="written by a newer version"):
        check.run(directory)
    assert files(directory) == before


@pytest.mark.slow
@pytest.mark.parametrize("upgrade", [newer_data_file, newer_hint])
def test_the_storage_library_refuses_a_newer_format(directory: Path, upgrade: Callable[[Path], None]) -> None:
    upgrade(directory)
    before = files(directory)
    with pytest.raises(NewerFormat):
        Bitcask(directory / "shard-0")
    assert files(directory) == before


def test_a_corrupted_version_digit_is_not_a_newer_format(directory: Path) -> None:
    set_version(next(directory.glob("journal/*.journal")), b"7", None)
    set_version(next(directory.glob("shard-0/*.data")), b"5", None)
    manifest.refuse_newer_formats(directory)
    with pytest.raises(Damaged):
        Bitcask(directory / "shard-0")
