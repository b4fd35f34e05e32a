"""Executes the manual's commands that delete files from a data directory."""

from __future__ import annotations

import re
import subprocess

import pytest

from respkv.shard.replica.quarantine import KEPT_SUFFIX, QUARANTINE_SUFFIX
from tests.support.cluster import ROOT

DIRECTORY = "/var/lib/respkv/"
DATA = {"journal", "shard-0", "shards"}
QUARANTINES = {f"{name}{QUARANTINE_SUFFIX}1700000000" for name in ("journal", "shard-0")}
KEPT = {name + KEPT_SUFFIX * count for name in QUARANTINES for count in (1, 2)}


@pytest.mark.parametrize(
    ("page", "verify", "deleted"),
    [
        ("operations.md", "true", QUARANTINES),
        ("operations.md", "false", set()),
        ("backup.md", "true", {*DATA, max(QUARANTINES)}),
    ],
)
def test_the_kept_quarantines_are_spared(tmp_path, page, verify, deleted):
    names = DATA | QUARANTINES | KEPT
    for name in names:
        (tmp_path / name).mkdir()
    lines = [line for line in re.findall(r".*\brm -.*", (ROOT / "docs" / page).read_text()) if DIRECTORY in line]
    script = "\n".join([f"respkv() {{ {verify}; }}", *lines]).replace(DIRECTORY, "./")
    assert " /" not in script, "a command would reach outside the test's directory"
    subprocess.run(["bash", "-c", script], cwd=tmp_path, check=False)
    assert names - {path.name for path in tmp_path.iterdir()} == deleted
