"""The loading of a large keydir when numpy cannot be used."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from respkv.constants.tunables import Tunables
from respkv.storage.bitcask import loading
from respkv.storage.bitcask.bitcask import Bitcask
from tests.support.casks import packed_count


@pytest.mark.parametrize("code", ["raise RuntimeError", "import os; os._exit(1)", None])
def test_keys_are_loaded_and_packed_without_numpy(tmp_path: Path, monkeypatch, code: str | None) -> None:
    (tmp_path / "numpy.py").write_text(code or "")
    if code is None:
        monkeypatch.setattr(subprocess, "run", Mock(side_effect=BlockingIOError))
    monkeypatch.syspath_prepend(tmp_path)
    for module in ("numpy", "respkv.system.numeric", "respkv.storage.bitcask.bulk_loading"):
        monkeypatch.delitem(sys.modules, module, raising=False)
    monkeypatch.setattr(loading, "_import_bulk_loader", loading._import_bulk_loader.__wrapped__)
    with Bitcask(tmp_path / "data") as cask:
        for number in range(50):
            cask.put(b"%d" % number, b"v")
    tunables = Tunables(keydir_chunk_records=10, keydir_unpacked_keys_max=20)
    with Bitcask(tmp_path / "data", buckets=1, tunables=tunables) as cask:
        assert len(cask) == packed_count(cask) == 50
    assert "numpy" not in sys.modules
