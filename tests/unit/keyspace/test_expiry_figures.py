"""The `expires` and `avg_ttl` fields of INFO keyspace are counted for each database."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.keyspace import keys
from tests.support.one_shard import NOW_MS, OneShard


def filled(directory: Path, counts: dict[int, tuple[int, int]]) -> OneShard:
    """A shard in which each database has the given numbers of keys with and without an expiry."""
    shard = OneShard(directory)
    with shard.batch():
        for number, (expiring, persistent) in counts.items():
            for key in range(expiring + persistent):
                at_ms = NOW_MS + 1000 * (number + 1) if key < expiring else 0
                shard.db.database(number).set_string(b"%d" % key, b"v", at_ms)
    return shard


def test_each_database_has_its_own_figures(tmp_path: Path) -> None:
    shard = filled(tmp_path, {0: (6000, 10), 1: (6000, 7000), 2: (0, 5), 15: (1, 0)})
    shard("HSET h f v")
    shard("HEXPIRE h 100 FIELDS 1 f")  # a hash's timer must not count as a key with an expiry
    figures = [shard.db.database(number).keys.expiry_figures() for number in (0, 1, 2, 15)]
    assert figures == [(6000, 1000), (6000, 2000), (0, 0), (1, 16_000)]


def test_only_several_large_databases_are_estimated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_KEYS_COUNTED", 1000)
    shard = filled(tmp_path / "one", {0: (7, 7), 1: (1234, 3000)})
    assert shard.db.database(1).keys.expiry_figures()[0] == 1234
    shard = filled(tmp_path / "two", {0: (3000, 0), 1: (2000, 2000)})
    assert shard.db.keys.expiry_figures()[0] == 3000
    assert shard.db.database(1).keys.expiry_figures()[0] == pytest.approx(2000, rel=0.15)
