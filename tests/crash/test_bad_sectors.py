"""Repeats the scenarios with unreadable blocks in a process in which RocksDB's own reads of them fail."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.crash.harness.inject import library
from tests.support.cluster import ROOT


@pytest.mark.parametrize(
    ("file", "selection"),
    [
        ("test_unreadable_blocks.py", "rocksdb"),
        pytest.param("test_damage.py", "rocksdb and unreadable and (_table or store_)", marks=pytest.mark.campaign),
    ],
    ids=["scenarios", "table"],
)
def test_rocksdb_reads_a_bad_sector(file: str, selection: str, tmp_path: Path) -> None:
    if (preload := library(Path(__file__).parent / "harness/bad_sectors.c")) is None:
        pytest.skip("needs a C compiler")
    options = ["-q", "--tb=short", "--show-capture=no", f"--basetemp={tmp_path}", "-m", "", "-k", selection]
    command = [sys.executable, "-m", "pytest", f"tests/scenarios/faults/{file}", *options]
    assert subprocess.run(command, cwd=ROOT, env=os.environ | {"LD_PRELOAD": str(preload)}).returncode == 0
