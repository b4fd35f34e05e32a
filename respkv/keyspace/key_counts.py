"""Counts the keys of every database, for INFO keyspace and MEMORY STATS."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from respkv.keyspace.system import BUCKETS, DATABASES_MAX, buckets_of
from respkv.storage.engine import Reader

if TYPE_CHECKING:
    from respkv.keyspace.db import Db

KeyCounts = list[list[int]]
"""A row for each database with live keys: its number, its keys, those with an expiry, and their average TTL in ms."""


def used_databases(engines: Sequence[Reader]) -> list[int]:
    """Returns the numbers of the databases in which one of `engines` stores a key."""

    def has_keys(buckets: range) -> bool:
        return any(engine.key_count(buckets) for engine in engines)

    end = DATABASES_MAX if has_keys(range(buckets_of(1).start, BUCKETS)) else 1  # most programs only use database 0
    return [number for number in range(end) if has_keys(buckets_of(number))]


def count_keys(db: Db) -> KeyCounts:
    """Counts a shard's keys as of its last applied entry, in bounded time."""
    used = {number: db.database(number).keys for number in used_databases([db.wait_for_engine()])}
    return [[number, live, *keys.expiry_figures()] for number, keys in used.items() if (live := keys.estimate_count())]
