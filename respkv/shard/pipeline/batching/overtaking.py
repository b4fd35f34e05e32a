"""The rule by which a batch that has to wait delays no other sender.

A batch may wait for its turn, for the disk or for a search index. The later commands of its senders wait with it, and
all other commands overtake it. A client's node applies the rule before its queue
(`respkv.shard.pipeline.throttling.turns`), and the leader within its queue.

The leader cannot tell the clients of another node apart, so that node names the batches that each of its own may
overtake (`MayOvertake`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from respkv.shard.pipeline.batching.batcher import ClientBatch


def split(
    batches: Iterable[ClientBatch], must_wait: Callable[[ClientBatch], object], behind: Iterable[Any] = ()
) -> tuple[list[ClientBatch], list[ClientBatch]]:
    """Returns the batches that are ready and those that wait, each in their order.

    `behind` has the senders whose earlier commands wait elsewhere.
    """
    ready: list[ClientBatch] = []
    waiting: list[ClientBatch] = []
    senders = set(behind)
    for batch in batches:
        is_behind = senders and not senders.isdisjoint(batch.senders)
        if (is_behind and not _may_overtake(batch, waiting)) or must_wait(batch):
            senders.update(batch.senders)
            waiting.append(batch)
        else:
            ready.append(batch)
    return ready, waiting


def _may_overtake(batch: ClientBatch, waiting: list[ClientBatch]) -> bool:
    """Whether the node that forwarded `batch` allows it to overtake all of its earlier batches in `waiting`."""
    if batch.origin is None:
        return False
    earlier = (each.origin for each in waiting if each.sequence <= batch.sequence)
    return all(
        origin.request in batch.may_overtake for origin in earlier if origin and origin.node == batch.origin.node
    )
