"""`respkv export` compresses its file according to the file's name."""

from __future__ import annotations

import gzip
from pathlib import Path
from typing import BinaryIO

import pytest

from respkv.admin.transfer.backup import _SyncedWriter
from respkv.cli import transfer

CONTENT = b"REDIS0010" + bytes(10_000)


@pytest.fixture(autouse=True)
def fake_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    def export(output: BinaryIO, *_: object, with_users: bool) -> int:
        _SyncedWriter(output).write(CONTENT)
        return 0

    monkeypatch.setattr(transfer, "_export", export)
    monkeypatch.setattr(transfer, "_exit_on_signals", lambda: None)


def test_a_name_that_ends_in_gz_selects_gzip(tmp_path: Path) -> None:
    assert transfer.run_export(tmp_path / "dump.rdb.gz", "unused") == 0
    (file,) = tmp_path.iterdir()
    assert (file.name, gzip.decompress(file.read_bytes())) == ("dump.rdb.gz", CONTENT)


def test_any_other_name_selects_no_compression(tmp_path: Path) -> None:
    assert transfer.run_export(tmp_path / "dump.gz.rdb", "unused") == 0
    assert (tmp_path / "dump.gz.rdb").read_bytes() == CONTENT
