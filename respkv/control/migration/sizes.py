"""Estimates the sizes of a change's steps on this node's replicas, for `respkv.control.planning.progress`.

Each replica is measured once per change, so that a step keeps its size after its keys have moved. Followers are
measured too, so that a failover changes nothing.

*Unlocated bytes* are those that a sample has missed, or that have yet to be measured. They count for the shard's last
transfer, so that they can only hold the percentage back.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from msgspec.structs import replace

from respkv.cluster.map import Change, Transfer
from respkv.cluster.reports import Report
from respkv.keyspace.hash_slot import SLOTS
from respkv.keyspace.prefetch import Lookup, Prefetch
from respkv.keyspace.slots import slot_of_stored
from respkv.keyspace.system import (
    DATABASES_MAX,
    PAGES_BUCKET,
    RECORDS_BUCKET,
    TIMERS_BUCKET,
    buckets_of,
    page_key,
    parse_page_key,
)
from respkv.shard.handle import ShardHandle
from respkv.storage.engine import Reader
from respkv.system.clock import Clock

KEY_BYTES: Final = 1024
"""Copying this many bytes costs about as much as copying one small key."""
PAGE_KEYS: Final = 16
"""A page counts as this many keys, besides its bytes."""
_SAMPLED_PAGES: Final = 256


class StepSizes:
    """The sizes that this node reports during `change`."""

    def __init__(self, change: Change, clock: Clock) -> None:
        self.change = change
        self._clock = clock
        self._replicas: dict[int, _ReplicaSizes] = {}

    def measure(self, handles: Iterable[ShardHandle]) -> None:
        """Starts to measure the replicas that have not been measured yet."""
        for handle in handles:
            shard, machine = handle.shard, handle.state.writer
            if shard not in self._replicas and machine is not None and machine.engine.fetcher.is_started:
                transfers = enumerate(self.change.transfers)
                own = {number: each for number, each in transfers if shard in (each.source, each.target)}
                sizes = self._replicas[shard] = _ReplicaSizes(machine.engine, own)
                Prefetch(machine.engine.fetcher, sizes.lookups(machine.engine), self._clock.now)

    def extend_report(self, report: Report) -> Report:
        replicas, numbers = self._replicas, range(len(self.change.transfers))
        return replace(
            report,
            shard_sizes={shard: each.shard_size for shard, each in replicas.items()},
            transfer_sizes={number: sum(each.size_of(number) for each in replicas.values()) for number in numbers},
        )


class _ReplicaSizes:
    """The size of one replica, and of its part of `transfers`, which are indexed by their position in the change."""

    def __init__(self, engine: Reader, transfers: dict[int, Transfer]) -> None:
        self._transfers = transfers
        self._last = max(transfers, default=None)
        self._keys = Counter[int | None]()  # by transfer; None stands for the slots that stay
        self._bytes = Counter[int | None]()
        # With a keydir, `measure_data` would slow down writes.
        self._total_bytes = engine.live_bytes if engine.has_keys_in_memory else engine.measure_data()
        self._total_keys = engine.key_count() + PAGE_KEYS * engine.bucket_size(PAGES_BUCKET)

    @property
    def shard_size(self) -> int:
        return self._total_keys + max(0, self._total_bytes) // KEY_BYTES

    def size_of(self, number: int) -> int:
        unlocated_bytes = max(0, self._total_bytes - self._bytes.total()) if number == self._last else 0
        return self._keys[number] + (self._bytes[number] + unlocated_bytes) // KEY_BYTES

    def lookups(self, engine: Reader) -> Iterator[Lookup]:
        """Yields the lookups that attribute the replica's keys, pages and bytes to the transfers."""
        self._total_bytes -= sum(engine.estimate_bytes([RECORDS_BUCKET]))  # system records have very long keys
        found_bytes = 0
        for number, buckets in self._divide_buckets(engine):
            self._keys[number] += sum(map(engine.bucket_size, buckets))
            for size_bytes in engine.estimate_bytes(buckets):
                found_bytes += size_bytes
                yield partial(self._add_bytes, number, size_bytes)
        pages = _sample_pages(engine) if self._transfers else []
        for page in pages:
            yield partial(self._add_page, engine, page, engine.bucket_size(PAGES_BUCKET) / len(pages))
        if engine.has_keys_in_memory:  # `live_bytes` includes records that were overwritten recently
            for size_bytes in engine.estimate_bytes([PAGES_BUCKET]):
                found_bytes += size_bytes
                yield lambda: None  # lets the slice end
            self._total_bytes = found_bytes

    def _divide_buckets(self, engine: Reader) -> Iterator[tuple[int | None, list[int]]]:
        """Yields each transfer's buckets in each database, and the rest. A shared bucket goes to the later transfer."""
        for buckets in list(filter(engine.key_count, map(buckets_of, range(DATABASES_MAX)))):
            width, rest = SLOTS // len(buckets), set(buckets)
            for number, transfer in reversed(self._transfers.items()):
                own = rest & {buckets[slot // width] for slot in transfer.slots}
                rest -= own
                yield number, sorted(own)
            yield None, sorted(rest)
        yield None, [TIMERS_BUCKET]

    def _add_bytes(self, number: int | None, size_bytes: int) -> None:
        self._bytes[number] += size_bytes

    def _add_page(self, engine: Reader, page: bytes, weight: float) -> None:
        """Adds a sampled page, which stands for `weight` pages. A huge one is taken for an outlier."""
        name, size_bytes = engine.get(page_key(parse_page_key(page)[0], 0), PAGES_BUCKET), engine.stored_bytes(page)
        number = None if name is None else self._transfer_of(slot_of_stored(name.value))
        self._keys[number] += int(PAGE_KEYS * weight)
        self._bytes[number] += size_bytes + int((weight - 1) * min(size_bytes, 2 * engine.tunables.page_bytes_max))

    def _transfer_of(self, slot: int) -> int | None:
        for number, transfer in self._transfers.items():
            if any(first <= slot <= last for first, last in transfer.ranges):
                return number
        return None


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
