"""Planted bugs in the handling of cold reads (`respkv.storage.fetching`)."""

from __future__ import annotations

from math import inf
from unittest.mock import patch

from respkv.keyspace.suspension import Suspender
from respkv.shard.pipeline.batching import batcher
from respkv.shard.pipeline.forwarding.forward_client import ForwardClient
from respkv.shard.pipeline.leading.cold_batches import ColdBatches
from respkv.shard.pipeline.leading.leader import LeaderRole
from respkv.shard.pipeline.reading.reads import Reads
from respkv.storage.bitcask.reading import BitcaskReader
from respkv.system.fetch_pool import FetchPool
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a write overtakes its client's cold read")
def write_overtakes_cold_read(replace: Replace) -> None:
    @wrap(replace, ColdBatches, "split")
    def split(original, self):
        with patch.object(self._reads, "cold_senders", set):
            return original(self)


@mutation("a write overtakes its client's cold write")
def write_overtakes_cold_write(replace: Replace) -> None:
    def split(self):
        queue, readers = self._inflight.queue, self._reads.cold_senders()
        waiting = [batch for batch in queue if batch.is_fetching or readers & batch.senders]
        return [batch for batch in queue if batch not in waiting], waiting

    replace(ColdBatches, "split", split)


@mutation("a node lets a forwarded batch overtake one of the same client")
def forwarded_write_overtakes_its_client(replace: Replace) -> None:
    replace(ForwardClient, "_independent_of", lambda self, _forward: list(self._inflight.forwards))


@mutation("a read overtakes its client's cold read")
def read_overtakes_cold_read(replace: Replace) -> None:
    @wrap(replace, Reads, "_serve_until")
    def serve_until(original, self, *args):
        cold = [read for read in self.waiting if self._is_cold(read)]
        self.waiting = [read for read in self.waiting if read not in cold]
        original(self, *args)
        self.waiting[:0] = cold


@mutation("a read is forwarded while its client's cold read is in a separate request")
def read_overtakes_separate_request(replace: Replace) -> None:
    @wrap(replace, Reads, "_separate")
    def separate(original, self, reads):
        with patch.object(self, "_forwarded", list):
            return original(self, reads)


@mutation("reads are answered at the end of a fetch without checking the lease again")
def lease_not_checked_after_fetch(replace: Replace) -> None:
    @wrap(replace, Reads, "_wait_for_disk")
    def wait_for_disk(original, self, read, fetch):
        fetch.then(lambda: self._serve_until(inf, self._state.reader))
        return original(self, read, fetch)


@mutation("a cold read is answered without checking its slot epoch again")
def slot_epoch_not_checked_after_fetch(replace: Replace) -> None:
    @wrap(replace, Reads, "_mismatched_epochs")
    def mismatched_epochs(original, self):
        return original(self) - {read.slot_epoch for read in self.waiting if read.fetch is not None}


@mutation("a record is read at the location that it had before the wait for its fetch")
def location_kept_during_fetch(replace: Replace) -> None:
    @wrap(replace, BitcaskReader, "_read_cold")
    def read_cold(original, self, key, fd, size_bytes, offset, *args):
        if not self.fetcher.may_wait(key):
            return original(self, key, fd, size_bytes, offset, *args)
        self._wait(key)
        return self._read(fd, size_bytes, offset)


@mutation("an entry is acknowledged although applying it has to wait for the disk")
def acknowledged_before_fetch(replace: Replace) -> None:
    @wrap(replace, LeaderRole, "_acknowledge")
    def acknowledge(original, self, committed):
        with patch.object(self._group, "may_apply", lambda _index: True):
            return original(self, committed)


@mutation("a probe that returns no data counts as corruption")
def miss_counts_as_corruption(replace: Replace) -> None:
    replace(BitcaskReader, "_read_cold", lambda *_: b"")


@mutation("a leader whose reads hang keeps its role")
def hung_leader_stays(replace: Replace) -> None:
    replace(FetchPool, "is_hung", property(lambda _self: False))


@mutation("a cold read blocks the event loop")
def cold_read_blocks(replace: Replace) -> None:
    @wrap(replace, Suspender, "begin_read")
    def begin_read(original, self):
        original(self)
        self._fetcher.on_cold = None


@mutation("a cold read in an execution blocks the event loop")
def cold_execution_blocks(replace: Replace) -> None:
    replace(Suspender, "wait_for", property(lambda _self: None))


@mutation("all batches share one provisional OK, so a failed one replaces the replies of an applied one")
def provisional_ok_shared(replace: Replace) -> None:
    ok = batcher._new_ok()
    replace(batcher, "_new_ok", lambda: ok)
