"""Compares the names of a standby's keys with those of the mirror.

Key counts are cheap, but inexact: Redis counts expired keys until it removes them, and a surplus key hides a missing
one. So the counts only decide how long to search, and a difference is always a key with a name.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, Literal

from respkv.admin.backup.restoring import OWN_KEYS
from respkv.admin.standby.connection import StandbyConnection
from respkv.admin.standby.mirror import Mirror
from respkv.admin.standby.nodes import StandbyNodes
from respkv.keyspace.slots import load_slot_record, slot_set
from respkv.keyspace.system import TIMERS_BUCKET, buckets_of, client_key, prefix_of, timer_key
from respkv.replies.errors import KnownError
from respkv.storage.engine import Engine

_EXPIRY_MARGIN_MS: Final = 5000  # for the error in the standby's time
_BATCH_KEYS: Final = 2000
_PART_BUCKETS: Final = 64
_TIMERS: Final = range(TIMERS_BUCKET, TIMERS_BUCKET + 1)

Batches = Iterator[tuple[int, list[bytes]]]
"""A database and some names, usually none, per round trip. The mirror and the standby may change between two items."""


class StandbyKeys:
    """Every method may raise `StandbyError`, StorageError and OSError."""

    def __init__(self, standby: StandbyConnection, nodes: StandbyNodes, mirror: Mirror) -> None:
        self._standby = standby
        self._nodes = nodes
        self._mirror = mirror

    def compare_counts(self) -> Literal["equal", "different", "inconclusive"]:
        """The key counts are inconclusive with a pattern, or if expiry may explain the standby's lower count."""
        if self._mirror.scope.pattern is not None:
            return "inconclusive"
        has_shortfall = False
        sizes, engines = self._sizes(self._mirror.databases), self._mirror.engines
        for database in self._mirror.databases:
            shortfall = sum(_count_owned(engine, database) for engine in engines.values()) - sizes.get(database, 0)
            if shortfall < 0 or (shortfall and shortfall > sum(self._count_due(each, database) for each in engines)):
                return "different"
            has_shortfall |= shortfall > 0
        return "inconclusive" if has_shortfall else "equal"

    def _sizes(self, databases: Iterable[int]) -> dict[int, int]:
        """Counts the keys other than `OWN_KEYS` in those of `databases` that the standby has."""
        numbers = list(databases)
        commands = [each for number in numbers for each in (("SELECT", number), ("DBSIZE",), ("EXISTS", *OWN_KEYS))]
        replies = self._standby.read(
            [*commands, ("SELECT", 0)], tolerates=lambda error: KnownError.of(error) is KnownError.DB_OUT_OF_RANGE
        )
        rows = zip(numbers, replies[:-1:3], replies[1::3], replies[2::3], strict=True)
        return {number: size - own for number, selected, size, own in rows if selected == b"OK"}

    def _count_due(self, shard: int, database: int) -> int:
        """Returns an upper bound for the number of keys that have expired at the standby."""
        engine, due_ms = self._mirror.engines[shard], self._due_ms(shard)
        ranges = buckets_of(database), _TIMERS
        return sum(len(keys) for buckets in ranges for keys in engine.deadlines.due_in(buckets, due_ms))

    def _due_ms(self, shard: int) -> int:
        return self._mirror.latest_expired_ms(shard, self._nodes.latest_ms() + _EXPIRY_MARGIN_MS)

    def surplus(self, databases: Iterable[int]) -> Batches:
        """Yields the selected keys of the standby that the mirror lacks."""
        for database in [number for number, size in self._sizes(databases).items() if size]:
            prefix = prefix_of(database)
            for names in self._standby.scan(database, self._mirror.scope.pattern or b"*", _BATCH_KEYS):
                keys = {prefix + name for name in names if name not in OWN_KEYS}
                for shard in self._mirror.engines:
                    keys.difference_update(self._mirror.owned(shard, keys))
                yield database, sorted(key.removeprefix(prefix) for key in keys)

    def missing(self) -> Batches:
        """Yields the selected keys of the mirror that the standby lacks, although they cannot have expired."""
        for shard, database, keys in self._shuffled():
            names = self._required(shard, keys)
            if not names or self._standby.read([("EXISTS", *names)], database) == [len(names)]:
                yield database, []
                continue
            found = dict(zip(names, self._standby.read([("EXISTS", name) for name in names], database), strict=True))
            self._nodes.read_clock()  # it may have jumped
            yield database, [name for name in self._required(shard, keys) if found.get(name) == 0]

    def _shuffled(self) -> Iterator[tuple[int, int, list[bytes]]]:
        """Yields batches of stored keys with their shard and database. The first few are a sample of all slots."""
        engines, batches = self._mirror.engines, defaultdict[tuple[int, int], list[bytes]](list)
        parts = [
            (shard, database, range(first, first + _PART_BUCKETS))
            for shard, engine in engines.items()
            for database in self._mirror.databases
            if engine.key_count(buckets_of(database))
            for first in buckets_of(database)[::_PART_BUCKETS]
        ]
        random.shuffle(parts)
        for shard, database, buckets in parts:
            for _, keys in engines[shard].scan(buckets):
                batches[shard, database] += keys
                if len(batches[shard, database]) >= _BATCH_KEYS:
                    yield shard, database, batches.pop((shard, database))
        yield from ((shard, database, keys) for (shard, database), keys in batches.items())

    def _required(self, shard: int, keys: list[bytes]) -> list[bytes]:
        """Returns the names of those stored `keys` that the standby must have now."""
        engine, due_ms = self._mirror.engines[shard], self._due_ms(shard)
        keys = self._mirror.owned(shard, keys)
        keys = [key for key in keys if not 0 < (engine.expiry(key) or 0) <= due_ms]
        if engine.bucket_size(TIMERS_BUCKET):  # a hash vanishes with its last field
            keys = [key for key in keys if not 0 < (engine.expiry(timer_key(key)) or 0) <= due_ms]
        return [client_key(key)[1] for key in keys]


def _count_owned(engine: Engine, database: int) -> int:
    if not (stored := engine.key_count(buckets_of(database))):
        return 0
    hidden = slot_set(load_slot_record(engine).hidden)
    own_keys = hidden.exclude([prefix_of(database) + name for name in OWN_KEYS])
    return stored - sum(map(len, hidden.scan(engine, [database]))) - sum(key in engine for key in own_keys)
