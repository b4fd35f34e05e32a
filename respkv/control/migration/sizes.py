"""Estimates the sizes of a change's steps on this node's replicas, for `respkv.control.planning.progress`.

Each replica is measured once per change, so that a step keeps its size after its keys have moved. Followers are
measured too, so that a failover changes nothing.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from respkv.cluster.map import Change, Transfer
from respkv.cluster.reports import Report
from respkv.keyspace.hash_slot import SLOTS
from respkv.keyspace.prefetch import Lookup, Prefetch
from respkv.keyspace.slots import slot_of_stored
from respkv.keyspace.system import DATABASES_MAX, PAGES_BUCKET, buckets_of, page_key, parse_page_key
from respkv.shard.handle import ShardHandle
from respkv.storage.engine import Reader
from respkv.system.clock import Clock

PAGE_KEYS: Final = 16
"""A page counts as this many keys, because it has several kilobytes."""
_SAMPLED_PAGES: Final = 256


class StepSizes:
    """The sizes that this node reports during `change`."""

    def __init__(self, change: Change, clock: Clock) -> None:
        self.change = change
        self._clock = clock
        self._shards: dict[int, int] = {}
        self._transfers = dict.fromkeys(range(len(change.transfers)), 0)

    def measure(self, handles: Iterable[ShardHandle]) -> None:
        """Starts to measure the replicas that have not been measured yet."""
        for handle in handles:
            machine = handle.state.writer
            if handle.shard not in self._shards and machine is not None and machine.engine.fetcher.is_started:
                engine = machine.engine
                self._shards[handle.shard] = engine.key_count() + PAGE_KEYS * engine.bucket_size(PAGES_BUCKET)
                Prefetch(engine.fetcher, [partial(self._lookups, handle.shard, engine)], self._clock.now)

    def extend_report(self, report: Report) -> Report:
        return replace(report, shard_sizes=dict(self._shards), transfer_sizes=dict(self._transfers))

    def _lookups(self, shard: int, engine: Reader) -> list[Lookup]:
        """Returns the lookups that add a replica's keys and pages to the sizes of the transfers."""
        own = {number: each for number, each in enumerate(self.change.transfers) if shard in (each.source, each.target)}
        if not own:
            return []
        databases = list(filter(engine.key_count, map(buckets_of, range(DATABASES_MAX))))
        pages, page_count = _sample_pages(engine), engine.bucket_size(PAGES_BUCKET)

        def add_keys(number: int) -> None:
            self._transfers[number] += sum(map(engine.bucket_size, _buckets(own[number], databases)))

        def add_page(page: bytes) -> None:
            name = engine.get(page_key(parse_page_key(page)[0], 0), PAGES_BUCKET)
            slot = -1 if name is None else slot_of_stored(name.value)
            for number, transfer in own.items():
                if any(first <= slot <= last for first, last in transfer.ranges):
                    self._transfers[number] += PAGE_KEYS * page_count // len(pages)

        return [*(partial(add_keys, number) for number in own), *(partial(add_page, page) for page in pages)]


def _buckets(transfer: Transfer, databases: list[range]) -> Iterator[int]:
    """Yields the buckets of `databases` that hold keys of the transfer's slots, and perhaps of others."""
    for buckets in databases:
        width = SLOTS // len(buckets)
        yield from {buckets[slot // width] for slot in transfer.slots}


def _sample_pages(engine: Reader) -> list[bytes]:
    """Returns the keys of random pages. Finding a page's slot takes a read, so not all can be examined.

    A scan is in the order of the keys' hashes. Unlike `Reader.sample`, it does not seek for each key on RocksDB.
    """
    pages: list[bytes] = []
    for _, keys in engine.scan(range(PAGES_BUCKET, PAGES_BUCKET + 1)):
        pages += keys
        if len(pages) >= _SAMPLED_PAGES:
            return random.Random(0).sample(pages, _SAMPLED_PAGES)
    return pages
