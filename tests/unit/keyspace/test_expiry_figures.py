"""The `expires` and `avg_ttl` fields of INFO keyspace are counted for each database."""

from __future__ import annotations

from pathlib import Path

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


def test_the_figures_ignore_keys_that_have_expired(tmp_path: Path) -> None:
    shard = filled(tmp_path, {0: (3, 1), 1: (2, 0)})
    shard("PEXPIRE 0 5000")
    shard.db.now_ms = NOW_MS + 2000
    assert [shard.db.database(number).keys.expiry_figures() for number in (0, 1)] == [(1, 3000), (0, 0)]


def test_several_large_databases_are_counted_exactly(tmp_path: Path) -> None:
    shard = filled(tmp_path, {0: (3000, 0), 1: (2001, 2000)})
    assert [shard.db.database(number).keys.expiry_figures()[0] for number in (0, 1)] == [3000, 2001]
