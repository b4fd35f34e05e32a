"""On the leader, keeps a batch in the queue until its data is fetched, while the batches of other senders overtake it.

This happens only while the engine is cold. The batcher then gives each caller a batch of its own.

The leader reports a forwarded batch that waits, and its node responds with those that it may overtake.

Not every read can be predicted. An execution in which a read-only command waits for the disk is *preempted* when
another batch is ready: it is abandoned, and the read's batch waits in the queue too. Its next execution finds the data
cached that the earlier ones have read.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from respkv.keyspace.suspension import SLICE_S
from respkv.shard.pipeline.batching import overtaking
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.reading.reads import LONG_WAIT_S, Reads
from respkv.shard.protocol.operations import can_read
from respkv.shard.state.prefetching import Prefetcher
from respkv.storage.fetching import Fetch

PREEMPTED_S_MAX: Final = 1.0
"""A batch that has lost this much work is not preempted again. Otherwise a read might never end, if its data does not
fit into memory or is chosen at random."""
_ATTEMPT_S: Final = 0.001  # what an execution costs besides its full time slices


def _batch_reading_at(batches: list[ClientBatch], position: int) -> ClientBatch | None:
    """Returns the batch of the command at `position` of `batches`, if that command is read-only."""
    for batch in batches:
        if 0 <= position < len(batch.sinks):
            return batch if can_read(batch.commands[position]) else None
        position -= len(batch.sinks)
    return None


class ColdBatches:
    """Decides which of one shard's queued batches wait for the disk."""

    def __init__(self, batcher: Batcher, inflight: InFlightBatches, reads: Reads, prefetcher: Prefetcher) -> None:
        self._batcher = batcher
        self._inflight = inflight
        self._reads = reads
        self._prefetcher = prefetcher

    def prefetch(self) -> None:
        """Closes the open batch, and starts the fetches of the new ones. They overlap with the commits."""
        self._inflight.close(self._batcher)
        for batch in self._inflight.queue.copy():
            if batch.fetch is None:
                batch.fetch, batch.fetch_began_at = self._prefetcher.runs(batch.runs), self._batcher.now()

    def split(self) -> tuple[list[ClientBatch], list[ClientBatch]]:
        """Returns the queued batches that are ready and those that wait, each in their order.

        A batch also waits for the earlier batches and reads of its senders.
        """
        return overtaking.split(self._inflight.queue, attrgetter("is_fetching"), self._reads.cold_senders())

    def to_preempt(self, running: list[ClientBatch], position: int) -> ClientBatch | None:
        """Returns the batch that must make way for others, if any. The execution of `running` waits for the disk in
        its command at `position`."""
        if len(running) == 1 and not self.split()[0]:
            return None
        batch = _batch_reading_at(running, position)
        return batch if batch is not None and batch.preempted_s < PREEMPTED_S_MAX else None

    def on_preempted(self, batch: ClientBatch, fetch: Fetch, slices: int) -> None:
        """Makes `batch`, whose execution has used up `slices` time slices, wait for `fetch`."""
        if batch.fetch is None:
            batch.fetch_began_at = self._batcher.now()
        batch.fetch = fetch
        batch.preempted_s += _ATTEMPT_S + slices * SLICE_S

    def report(self, waiting: list[ClientBatch]) -> None:
        """Tells a node of its batch that has waited for `LONG_WAIT_S`, and of its later batches in `waiting`."""
        long_ago, nodes = self._batcher.now() - LONG_WAIT_S, set()
        for batch in waiting:
            if batch.origin is not None and (batch.origin.node in nodes or batch.fetch_began_at < long_ago):
                nodes.add(batch.origin.node)
                for caller in batch.callers:
                    caller.on_disk_wait()

    def postpone(self) -> None:
        """Extends the deadlines of the batches that have waited long, also on the nodes that have forwarded them."""
        now, timeout_s = self._batcher.now(), self._batcher.timeout_s
        for batch in self.split()[1]:
            if batch.deadline < now + timeout_s / 2:
                batch.deadline = now + timeout_s
                for caller in batch.callers:
                    caller.postpone()
