"""Finds what a burst of flushes has deleted: the contents of each database of each shard before each flush of it.

One time for the whole burst would lose the writes to a database or shard whose flush came later.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.flushes import FlushBurst
from respkv.admin.backup.moments import Moments, ShardState, ShardWrites
from respkv.admin.backup.objects import ArchiveError
from respkv.admin.backup.sequencer import flushed_databases
from respkv.admin.backup.tail import Tail
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.storage.engine import Engine


def replay_burst(
    catalog: Catalog, burst: FlushBurst, shard: int, engine: Engine, states: dict[int, ShardState]
) -> Iterator[tuple[frozenset[int], int]]:
    """Continues a replay of `burst.point`, which has left `states` and the `engine` of `shard`.

    Pauses before each flush, and yields its databases and its time. Raises `ArchiveError`, `DestinationError`,
    StorageError and OSError.
    """
    selected = burst.databases
    for time_us, writes in _writes_of(catalog, burst, shard, states):
        if writes.cleared and (flushed := selected.intersection(flushed_databases(writes.columns) or selected)):
            yield flushed, time_us
        engine.append(engine.applied + 1, engine.applied_term, engine.clock_ms, writes.columns)


def _writes_of(
    catalog: Catalog, burst: FlushBurst, shard: int, states: dict[int, ShardState]
) -> Iterator[tuple[int, ShardWrites]]:
    """Yields the writes of `shard` up to the last flush, with their times."""
    needed = {shard, COORDINATOR_SHARD}  # the latter decides the intents
    moments = Moments({each: copy(states[each]) for each in needed})
    tail = Tail(catalog, burst.point.period.timeline, burst.point.time_us, is_timeline_chosen=True)
    until_us = 0
    while until_us <= burst.last_us:
        if (found := tail.read()) is None:
            raise ArchiveError("the log object with the flush is missing")
        header, blocks = found
        for moment in moments.add(header, [block for block in blocks if block.shard in needed]):
            if moment.time_us <= burst.last_us:
                yield from ((moment.time_us, each) for each in moment.writes if each.shard == shard)
        until_us = header.until_us
