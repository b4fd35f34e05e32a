"""Each version notices the loss of the journal's end by the receipt that the other has written."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.cli import check
from respkv.raft import receipt
from tests.released.version import Program, Version, check_data, since, single


def lose_journal_end(data: Path) -> None:
    """Zeroes the last written blocks of the journal, so that only the receipt distinguishes them from a torn tail."""
    newest = max(data.glob("journal/*.journal"))
    written = newest.read_bytes()
    newest.write_bytes(written[: len(written.rstrip(b"\0")) - 8192].ljust(len(written), b"\0"))


@since("0.5.0")
def test_the_current_version_reads_the_released_receipt(version: Version, tmp_path: Path) -> None:
    data = version.unpack("powerless", tmp_path)
    lose_journal_end(data)
    assert check.run(data) == 1
    (data / "journal" / receipt.NAME).unlink()
    check_data(data)


@pytest.mark.campaign
def test_the_release_reads_the_current_receipt(released: Program, tmp_path: Path) -> None:
    data = tmp_path / "data"
    with single(data) as node:
        node.call("SET", "key", "x" * 100_000)
    released.python("-m", "respkv", "check", str(data))
    lose_journal_end(data)
    with pytest.raises(AssertionError, match="check"):
        released.python("-m", "respkv", "check", str(data))
    (data / "journal" / receipt.NAME).unlink()
    released.python("-m", "respkv", "check", str(data))
