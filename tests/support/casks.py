"""Helpers for tests of Bitcask itself."""

from __future__ import annotations

import os

import pytest

from respkv.constants.tunables import Tunables
from respkv.fileio.finding import Finding
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.frame import SEAL_MAGIC
from respkv.storage.record import CLEAR, Record, encode

CLEAR_RECORD = encode(CLEAR, 0, b"", b"")

each_merge_strategy = pytest.mark.parametrize(
    "tunables",
    [Tunables(merge_keys_per_record=-1), Tunables(merge_keys_per_record=1 << 60)],
    ids=["by reading", "by the keydir"],
)
"""Runs a test with each strategy by which a merge finds live records."""


def contents(cask: Bitcask) -> dict[bytes, Record | None]:
    return {key: cask.get(key) for key in cask}


def packed_count(cask: Bitcask) -> int:
    """The number of keys in packed tables, without the hidden ones."""
    hidden = cask.buckets[cask.hidden.start : cask.hidden.stop]
    return cask._keydir.packing.size - sum(len(table) for table in hidden if not isinstance(table, dict))


def keep_up(cask: Bitcask) -> None:
    for task in cask.maintain():
        if task is not None:
            task()


def abandon(cask: Bitcask | None) -> None:
    """Drops the store without closing it, as a process exit would."""
    if cask is not None and not cask.closed:
        for file in filter(None, cask.numbered):
            file.close()
        os.close(cask._lock_fd)


def is_abandoned_maintenance(finding: Finding) -> bool:
    """A close can leave an incomplete file, or one that has its seal but is not truncated yet."""
    is_seal = finding.kind == "torn" and finding.file.read_bytes().startswith(SEAL_MAGIC, finding.offset)
    return is_seal or finding.kind == "leftover"
