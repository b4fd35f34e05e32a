"""Keeps requests that were routed by an outdated slot table from reading or writing a shard.

A shard's slot epoch increases whenever it gains or loses slots (`respkv.shard.migration`). Three copies are compared:

- The *request's* epoch, from the cluster map by which its node routed it. Batches and reads keep it across retries.
- The *record's* epoch, which the local replica has applied.
- The *node's* epoch, from this node's map. Scripts use that map's slot table for their undeclared keys.

The leader serves a request only if all three are equal. A request that is older than the record is refused, and is
certainly not applied. Any other request waits until the replica has applied the handover, or the node has received the
map by gossip. Neither needs a request to this shard, so the wait cannot deadlock.

Internal operations that do not depend on routing are exempt. They are recognized only in batches whose epoch does not
match, so the normal cost is one comparison per batch.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.protocol.blocking import WITHDRAW_OP
from respkv.shard.protocol.cross_shard import OUTCOME_OP
from respkv.shard.protocol.migration import SLOTS_OP, STAGE_OP
from respkv.shard.protocol.operations import EVICT_OP, EXPIRE_OP, SWEEP_OP, SYSTEM_OP
from respkv.shard.state.local import LocalState

NEVER_HELD: Final = frozenset((OUTCOME_OP, SYSTEM_OP, EXPIRE_OP, EVICT_OP, SWEEP_OP, STAGE_OP, SLOTS_OP))
"""The operations that overtake waiting client commands."""
NEVER_REFUSED: Final = NEVER_HELD | {WITHDRAW_OP}
"""The operations that execute at any epoch. The withdrawal of a blocked client must not overtake its registration."""


class Screened(NamedTuple):
    """Queued batches, in their original order: those to propose now, those that must wait, and those to refuse."""

    ready: list[ClientBatch]
    early: list[ClientBatch]
    outdated: list[ClientBatch]


class SlotEpochs:
    """Compares the slot epochs of one shard. `batcher` holds the node's epoch, and `state` the record's."""

    def __init__(self, batcher: Batcher, state: LocalState) -> None:
        self._batcher = batcher
        self._state = state

    @property
    def node_matches_record(self) -> bool:
        """Whether this node's slot table assigns to the shard exactly the slots that the local replica owns."""
        return self._batcher.slot_epoch == self._state.slot_epoch

    def is_current(self, slot_epoch: int) -> bool:
        """Whether a request that was routed at `slot_epoch` may be served from the applied state."""
        return slot_epoch == self._state.slot_epoch and self.node_matches_record

    def is_outdated(self, slot_epoch: int) -> bool:
        """Whether a request that was routed at `slot_epoch` can never be served."""
        return self._state.slot_epoch is not None and slot_epoch < self._state.slot_epoch

    def screen(self, queue: list[ClientBatch]) -> Screened:
        """Classifies the leader's queued batches. The log must hold no unapplied entry that changes the slot epoch.

        The internal operations of an early local batch are split off and become ready. A forwarded batch has a single
        response, so it waits as a whole.
        """
        screened = Screened([], [], [])
        for batch in queue:
            if self.is_current(batch.slot_epoch) or batch.has_only(NEVER_HELD):
                screened.ready.append(batch)
            elif self.is_outdated(batch.slot_epoch):
                (screened.ready if batch.has_only(NEVER_REFUSED) else screened.outdated).append(batch)
            else:
                if (internal := batch.extract(NEVER_HELD)) is not None:
                    screened.ready.append(internal)
                screened.early.append(batch)
        return screened
