"""Lets the leader answer batches that change nothing, such as a pop from an empty list, without a log entry.

Such an *unlogged* batch is a read, and follows the rules for reads. `Machine.needs_entry` says which executions need an
entry although they write no record. Later executions do not wait for the batch. Only its replies wait, until

- the leader has a lease, or is confirmed as of the execution (`respkv.raft.confirmation`),
- the entries in flight have committed, if it has read what one of them wrote, and
- the earlier batches of its senders are answered.

If an entry is proposed meanwhile, the batch also joins that proposal. Its commit proves all three, and if it is lost,
both are retried in their order. A confirmed batch joins the last proposal. Otherwise a lost leadership puts the batch
back into the queue.

A node that loses the response to a forwarded batch looks for the batch in the log, and sends it again if it is not
there. That is harmless as long as no entry follows the batch. Otherwise it could be executed after a later write of its
client, or queue a blocked client that has been served. The next entry therefore carries the replies of the unlogged
batches whose responses may not have arrived.

A response can be on its way for any length of time, so the leader keeps the replies until their node reports that it
will not repeat the batch (`OldestInFlight`). Once `KEPT_PER_NODE_MAX` replies are kept for a node, its next batch gets
an entry, which carries them.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from respkv.raft.group import Group
from respkv.raft.timing import NEVER
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.reading.confirmations import Confirmations
from respkv.shard.protocol.entry import Origin
from respkv.shard.protocol.operations import LOGGED_OPS
from respkv.shard.protocol.runs import Ops

KEPT_PER_NODE_MAX: Final = 32


class _Condition(NamedTuple):
    ticket: float  # `NEVER` if the batch has confirmed the leader itself
    after: int  # the index of the last entry that it depends on


class UnloggedBatches:
    """Keeps the replies of one shard's unlogged batches."""

    def __init__(self, group: Group, inflight: InFlightBatches, confirmations: Confirmations) -> None:
        self._group = group
        self._inflight = inflight
        self._confirmations = confirmations
        self._conditions: dict[ClientBatch, _Condition] = {}

    def __bool__(self) -> bool:
        return bool(self._conditions)

    def add(self, batches: list[ClientBatch], index: int, *, was_suspended: bool) -> None:
        """Keeps batches that have just been executed, and that depend on the entries up to `index`.

        A forwarded batch confirms the leader only as of its sending. That is too early for a read-only round, which
        needs an instant at which all its shards were reserved. Any round `was_suspended`.
        """
        group = self._group
        for batch in batches:
            is_given = not was_suspended and self._confirms_leader(batch)
            self._conditions[batch] = _Condition(NEVER if is_given else group.ticket, index)
        self._inflight.unlogged += batches

    def _confirms_leader(self, batch: ClientBatch) -> bool:
        origin, confirmation = batch.origin, self._group.confirmation
        return origin is not None and origin.is_own_term and confirmation.is_given_by(origin.node, origin.term)

    def reset(self) -> None:
        """Forgets the conditions of an earlier term, whose batches may be executed again."""
        self._conditions.clear()

    def answer(self, committed: int) -> None:
        """Delivers the replies that are safe, and asks for the confirmation of the others. Some must be waiting.

        The clients of the entries up to `committed` must have their replies. Call it outside any execution, because a
        client that gets its reply may run further commands.
        """
        conditions = self._conditions
        confirmed = self._confirmations.confirm(self._group, max(conditions.values()).ticket)
        safe = {batch for batch, (ticket, index) in conditions.items() if ticket < confirmed and index <= committed}
        if safe:
            for batch in self._take_in_order(safe):
                self._inflight.complete(batch, batch.replies)
        self._join_last_proposal(confirmed)

    def _join_last_proposal(self, confirmed: float) -> None:
        """Lets the batches that wait only for the entries in flight share their outcome, which may be a timeout."""
        unlogged, proposals = self._inflight.unlogged, self._inflight.proposals
        while unlogged and proposals and self._conditions[unlogged[0]].ticket < confirmed:
            proposals[max(proposals)].batches.append(unlogged.pop(0))

    def _take_in_order(self, safe: set[ClientBatch]) -> list[ClientBatch]:
        """Removes and returns those of `safe` that are unanswered, and follow no other batch of their senders."""
        inflight, conditions, self._conditions = self._inflight, self._conditions, {}
        taken: list[ClientBatch] = []
        waiting: set[Any] = set()
        for batches in (*(proposal.batches for proposal in inflight.proposals.values()), inflight.unlogged):
            kept = []
            for batch in batches:
                if batch in safe and (not waiting or waiting.isdisjoint(batch.senders)):
                    taken.append(batch)
                    continue
                kept.append(batch)
                waiting |= batch.senders
                if batch in conditions:
                    self._conditions[batch] = conditions[batch]
            batches[:] = kept
        return taken


class UnloggedReplies:
    """The replies to the forwarded batches that were answered since the last entry, and may yet be repeated."""

    def __init__(self) -> None:
        self._by_node: dict[str, list[Origin]] = {}

    def may_be_unlogged(self, batch: ClientBatch) -> bool:
        """Whether the commands of `batch` can do without an entry, and there is room to keep its replies."""
        if batch.origin is not None and len(self._by_node.get(batch.origin.node, ())) >= KEPT_PER_NODE_MAX:
            return False
        return all(type(run) is Ops and LOGGED_OPS.isdisjoint([args[0] for args in run.commands]) for run in batch.runs)

    def add(self, origins: list[Origin]) -> None:
        for origin in origins:
            self._by_node.setdefault(origin.node, []).append(origin)

    def forget_before(self, node: str, request: int) -> None:
        """Drops the replies to the batches of `node` whose numbers are below `request`."""
        if kept := self._by_node.get(node):
            self._by_node[node] = [origin for origin in kept if origin.request >= request]

    def take_with(self, origins: list[Origin]) -> list[Origin]:
        """Removes the replies, and returns them followed by `origins`, those of the entry that is being proposed."""
        if not self._by_node:
            return origins
        by_node, self._by_node = self._by_node, {}
        return [origin for kept in by_node.values() for origin in kept] + origins
