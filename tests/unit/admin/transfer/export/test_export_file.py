"""`respkv export` compresses its file according to the file's name, and never damages an existing file."""

from __future__ import annotations

import gzip
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import pytest

from respkv.admin.client import ClientError
from respkv.admin.transfer.export.exporting import SyncedWriter
from respkv.admin.transfer.export.output import creating
from respkv.cli import export as command
from respkv.config import ConfigError
from tests.support.cluster import ROOT

CONTENT = b"REDIS0010" + bytes(10_000)


@pytest.fixture(autouse=True)
def fake_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    def export(output: BinaryIO, *_: object, **_options: bool) -> int:
        SyncedWriter(output).write(CONTENT)
        return 0

    monkeypatch.setattr(command, "_export", export)


def test_a_name_that_ends_in_gz_selects_gzip(tmp_path: Path) -> None:
    assert command.run_export(tmp_path / "dump.rdb.gz", "unused") == 0
    (file,) = tmp_path.iterdir()
    assert (file.name, gzip.decompress(file.read_bytes())) == ("dump.rdb.gz", CONTENT)


def test_any_other_name_selects_no_compression(tmp_path: Path) -> None:
    assert command.run_export(tmp_path / "dump.gz.rdb", "unused") == 0
    assert (tmp_path / "dump.gz.rdb").read_bytes() == CONTENT


@pytest.mark.parametrize("failure", [ClientError("no answer"), OSError(28, "No space left"), KeyboardInterrupt()])
def test_a_failed_export_changes_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: Exception) -> None:
    def export(output: BinaryIO, *_: object, **_options: bool) -> int:
        output.write(CONTENT)
        raise failure

    monkeypatch.setattr(command, "_export", export)
    before = {tmp_path / "dump.gz": b"the last backup", tmp_path / "dump.gz.part": b"another export"}
    for path, content in before.items():
        path.write_bytes(content)
    with suppress(OSError, KeyboardInterrupt):
        assert command.run_export(tmp_path / "dump.gz", "unused", replaces=True) == 1
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_only_replace_overwrites_a_file_and_it_keeps_its_mode_and_links(tmp_path: Path) -> None:
    file, link = tmp_path / "dump.rdb", tmp_path / "latest"
    file.touch(0o600)
    link.symlink_to(file)
    with pytest.raises(ConfigError, match="already exists; --replace"):
        command.run_export(link, "unused")
    with pytest.raises(ConfigError, match="not a regular file"):
        command.run_export(tmp_path, "unused", replaces=True)
    assert command.run_export(link, "unused", replaces=True) == 0
    assert (file.read_bytes(), file.stat().st_mode & 0o777, link.is_symlink()) == (CONTENT, 0o600, True)


def test_only_the_owner_can_read_a_new_file_and_its_temporary_file(tmp_path: Path) -> None:
    umask = os.umask(0)
    try:
        with creating(tmp_path / "dump.rdb", print, replaces=False, is_private=False):
            modes = [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()]
    finally:
        os.umask(umask)
    assert modes == [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600]


def test_a_file_that_appears_during_the_export_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "dump.rdb"
    monkeypatch.setattr(command, "_export", lambda *_, **_options: file.write_bytes(b"another export"))
    with pytest.raises(FileExistsError):
        command.run_export(file, "unused")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"another export"]


def test_no_example_redirects_or_pipes_an_export() -> None:
    """A shell truncates the last backup before the export starts, and a pipe hides the export's exit status."""
    for path in [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("conf/*.*"), *ROOT.glob("respkv/cli/*.py")]:
        assert not re.search(r"respkv export[^`\n]*[|>]", path.read_text()), path
