"""Tracks each batch of client commands for one shard until it has one of three outcomes:

- *Applied*: its Raft log entry was applied on this node, or the leader reports that it was.
- *Not applied*: it was never proposed, or was refused, or an entry of a later term was applied first. The batch is
  retried until its deadline; then its clients get `-CLUSTERDOWN`. They get it at once if slots have moved since the
  batch was routed.
- *Unknown* at the deadline: its clients get `-TIMEOUT`. The batch is never retried. If a caller has `on_overdue`,
  it stays in flight as an *overdue* batch, until that caller can be told whether it was applied.

On the shard's leader a batch is *proposed* as part of an entry. Any other node *forwards* it to the leader, and learns
the outcome from the leader's response. If that is lost, a node with a replica reads the outcome from its own log, and
other nodes query the replicas (`respkv.shard.pipeline.outcome_client`). A *link* is the connection between two nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from respkv import errors
from respkv.cluster.topology import Shard
from respkv.reply import RespError
from respkv.shard.pipeline.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.epochs import NEVER_REFUSED
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.entry import decode_replies
from respkv.shard.protocol.messages import REFUSED, ForwardResponse, Send
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import Result
from respkv.shard.state.scripts import runs_scripts
from respkv.storage.batch import Columns

IN_FLIGHT_MAX = 3
LEADERS_MAX = 4
"""A batch's deadline is not extended after this many leaders failed while holding it, since it may be the cause."""
OVERDUE_S_MAX = 3600.0
"""How long the outcome of an overdue batch is awaited."""


def protect_next_leader(batch: ClientBatch) -> None:
    """Protects the next leader from scripts in a batch whose leader has failed.

    A script may have made that leader hang, so scripts are replaced with errors and only the other commands are
    retried. If the link broke as well, the leader's process probably ended; then the scripts are retried too, but only
    once.
    """
    if batch.link_lost and not batch.has_lost_leader:
        batch.has_lost_leader = True
        return
    error = errors.script_lost().text.encode()
    for run in batch.runs:
        if isinstance(run, Ops):
            run.commands[:] = [[REFUSED_OP, error] if runs_scripts(args) else args for args in run.commands]


@dataclass(slots=True, eq=False)
class Proposal:
    """A Raft entry that this node has proposed in `term`, with the timestamp `now_ms`."""

    term: int
    now_ms: int
    batches: list[ClientBatch]  # emptied when they have their outcome
    columns: Columns | None  # the entry's encoded writes; None if they are large and were proposed in chunks
    result: Result | None  # of executing the commands; None if the entry holds only SETs without options


class InFlightBatches:
    """Holds the batches of one shard that have no outcome yet.

    Attributes:
        queue: the batches that wait to be proposed or forwarded, oldest first.
        proposals: the entries that this node has proposed and not yet applied, by log index.
        forwards: the batches sent to the leader, by request number.
    """

    def __init__(self, shard: Shard, leadership: LeaderHint, *, send: Send, wake: Callable[[], None]) -> None:
        self.queue: list[ClientBatch] = []
        self.proposals: dict[int, Proposal] = {}
        self.forwards: dict[int, ClientBatch] = {}
        self.pending_bytes = 0
        self._shard = shard
        self._leadership = leadership
        self._send = send
        self.wake = wake
        self._sequence = 0

    def add(self, batch: ClientBatch) -> None:
        """Appends a new batch to the queue."""
        self._sequence += 1
        batch.sequence = self._sequence
        self.pending_bytes += batch.size
        self.queue.append(batch)

    def close(self, batcher: Batcher) -> None:
        """Ends the batch that `batcher` is collecting, if there is one, and appends it to the queue."""
        if batcher.callers:
            self.add(batcher.seal())

    @property
    def has_pending_responses(self) -> bool:
        """Whether a batch that another node forwarded here still awaits its response. False if no leader is known."""
        if self._leadership.leader() is None:
            return False
        return any(batch.origin is not None for batch in self.queued_or_proposed())

    @property
    def needs_log(self) -> bool:
        """Whether a batch that has not timed out may still learn its outcome from the local Raft log."""
        if any(not batch.is_overdue for proposal in self.proposals.values() for batch in proposal.batches):
            return True
        return any(not batch.outcome_only_at_target for batch in self.forwards.values())

    def queued_or_proposed(self) -> list[ClientBatch]:
        """Returns the batches without an outcome that are in the queue or in one of this node's proposals."""
        return self.queue + [batch for proposal in self.proposals.values() for batch in proposal.batches]

    def has_capacity(self, term: int, in_flight: int, batched_bytes: int) -> bool:
        """Whether another batch may go to the leader of `term` while `in_flight` batches await their outcome.

        Their number is limited. Also, at least as many bytes must be waiting as are in flight, because a Raft entry has
        a high fixed cost. `batched_bytes` is the size of the batch that is still collecting writes.

        If the term is unknown (-1), the limit is one: the receiver could refuse a batch, be elected and accept the
        next.
        """
        if in_flight >= (IN_FLIGHT_MAX if term >= 0 else 1) or self._older_in_flight(term):
            return False
        if in_flight == 0:
            return True
        waiting = batched_bytes + sum(batch.size for batch in self.queue)
        slow = sum(batch.size for batch in self.forwards.values() if not batch.delays_later_writes)
        return 2 * waiting >= self.pending_bytes + batched_bytes - slow

    def _older_in_flight(self, term: int) -> bool:
        """Whether a batch of another term is still in flight. Later batches must not overtake it."""
        return any(batch.term != term for batch in self.forwards.values()) or any(
            proposal.term != term for proposal in self.proposals.values()
        )

    def forbid_retries_before(self, batch: ClientBatch) -> None:
        """Forbids retrying the batches that were forwarded before `batch` over a link that has since broken.

        `batch` may have been applied, so a retry would reorder writes.
        """
        for earlier in self.forwards.values():
            if earlier.link_lost and earlier.sequence < batch.sequence:
                earlier.must_not_retry = True

    def _abandon_as_unknown(self, batch: ClientBatch, reason: str) -> None:
        """Fails a proposed batch with `-TIMEOUT`, because this node cannot learn its outcome.

        A node that forwarded the batch needs no response if it can find the outcome in its own or another log.
        """
        if batch.origin_follows_log:
            self.pending_bytes -= batch.size
        else:
            self.fail(batch, errors.timeout(reason))

    def resolve_older(self, term: int) -> None:
        """Retries or fails the batches in flight from earlier terms, once an entry of `term` has been applied.

        No entry of an earlier term can be applied after it. A batch fails if the local log cannot show its outcome,
        unless the replicas can be queried for it.
        """
        lost: list[ClientBatch] = []
        for index in [i for i, proposal in self.proposals.items() if proposal.term < term]:
            lost += self.proposals.pop(index).batches
        for request in [r for r, batch in self.forwards.items() if 0 <= batch.term < term and not batch.is_queryable]:
            batch = self.forwards.pop(request)
            if batch.outcome_only_at_target:
                self._fail_unknown(batch)
                continue
            # A leader that transferred its leadership did not hang. It refuses the batch, but that message travels on
            # another link than the new leader's first entry and can arrive after it.
            if not self._leadership.was_transferred(batch.term):
                protect_next_leader(batch)
            lost.append(batch)
        self.leader_lost(lost)

    def leader_lost(self, batches: list[ClientBatch]) -> None:
        """Retries batches that a failed leader held and did not apply."""
        for batch in batches:
            batch.leaders_lost += 1
        self.requeue(batches)

    def requeue(self, batches: list[ClientBatch]) -> None:
        """Retries batches that were certainly not applied, in their original order.

        A batch that another node forwarded here is refused instead, so that that node retries it.
        """
        local: list[ClientBatch] = []
        for batch in batches:
            batch.term = -1
            if batch.origin is not None:
                self._refuse(batch)
            elif batch.must_not_retry:
                self.fail(batch, errors.cluster_down("the link to the leader broke"))
            else:
                batch.link_lost = batch.outcome_only_at_target = batch.is_delayed = False
                local.append(batch)
        if local:
            self.queue = sorted(local + self.queue, key=lambda batch: (batch.sequence, -batch.commands_after))
            self.wake()

    def refuse_stale(self, leads_in: int) -> None:
        """Refuses the queued batches that other nodes forwarded, unless they were accepted in the term `leads_in`.

        `leads_in` is the term in which this node leads, or -1 if it does not.
        """
        stale = [batch for batch in self.queue if batch.origin is not None and batch.term != leads_in]
        for batch in stale:
            self.queue.remove(batch)
            self._refuse(batch)

    def _refuse(self, batch: ClientBatch) -> None:
        """Tells the node that forwarded `batch` that it was not applied, and which node leads."""
        self.pending_bytes -= batch.size
        if batch.origin is not None:
            response = ForwardResponse(self._shard.id, batch.request, REFUSED, self._leadership.leader())
            self._send(batch.origin, response.wire())

    def fail_outdated(self, batch: ClientBatch) -> None:
        """Fails a batch that the leader has refused because of its slot epoch, and retries its internal operations.

        For a batch that was forwarded here, the forwarding node retries them when it receives the error.
        """
        if not batch.is_overdue and (internal := batch.extract(NEVER_REFUSED)) is not None:
            self.requeue([internal])
        self.fail(batch, outdated_routing())

    def installed(self) -> None:
        """Handles an installed snapshot, which does not show which of the in-flight batches it contains."""
        self.lose_log("this replica was replaced by a snapshot")

    def lose_log(self, reason: str) -> None:
        """Stops relying on the local Raft log for the outcomes of batches in flight, as it was replaced or removed.

        Proposed batches are abandoned with an unknown outcome. Forwarded ones wait for the leader's response.
        """
        proposals, self.proposals = self.proposals, {}
        for proposal in proposals.values():
            for batch in proposal.batches:
                self._abandon_as_unknown(batch, reason)
        for batch in self.forwards.values():
            batch.outcome_only_at_target = True
        self.fail_forwarded_on_link_loss()

    def fail_forwarded_on_link_loss(self) -> None:
        """Fails the forwarded batches whose outcome only the receiving leader knows, if the link to it has broken."""
        for request, batch in list(self.forwards.items()):
            if batch.outcome_only_at_target and batch.link_lost and not batch.is_queryable:
                self._fail_unknown(self.forwards.pop(request))

    def _fail_unknown(self, batch: ClientBatch) -> None:
        self.forbid_retries_before(batch)
        self.fail(batch, errors.timeout("the reply was lost when a link broke"))

    def postpone(self, until: float) -> None:
        """Extends the deadlines of all batches to at least `until`."""
        for batch in [*self.queued_or_proposed(), *self.forwards.values()]:
            if batch.leaders_lost < LEADERS_MAX:
                batch.deadline = max(batch.deadline, until)

    def fail_queue(self, error: RespError) -> None:
        """Fails all batches that are not in flight."""
        queue, self.queue = self.queue, []
        for batch in queue:
            self.fail(batch, error)

    def fail_overdue(self, now: float, not_applied: Callable[[], RespError] = errors.cluster_down) -> None:
        """Fails the batches whose deadline has passed. Those that were never sent or proposed get `not_applied()`."""
        for batch in [b for b in self.queue if b.deadline <= now]:
            self.queue.remove(batch)
            self.fail(batch, not_applied())
        for request in [r for r, batch in self.forwards.items() if batch.deadline <= now]:
            batch = self.forwards[request]
            self.forbid_retries_before(batch)
            if batch.is_overdue or not self.keep_forwarded(batch):
                self.fail(self.forwards.pop(request), errors.timeout())
        for proposal in self.proposals.values():
            if proposal.batches and proposal.batches[0].deadline <= now:
                batches = proposal.batches
                proposal.batches = [batch for batch in batches if batch.is_tracked and not batch.is_overdue]
                for batch in batches:
                    (self._keep if batch in proposal.batches else self.fail)(batch, errors.timeout())

    def keep_forwarded(self, batch: ClientBatch) -> bool:
        """Keeps a forwarded batch that has timed out in flight, and returns True, if a caller tracks its outcome.

        The replicas must be able to tell that outcome, because the leader's response may never come.
        """
        sent_after = max(batch.sent_after, batch.applied_when_sent)
        if not batch.is_tracked or sent_after < 0:
            return False
        batch.sent_after = sent_after
        if not batch.is_overdue:
            batch.is_delayed = batch.outcome_only_at_target = True
            self._keep(batch, errors.timeout())
        return True

    def _keep(self, batch: ClientBatch, error: RespError) -> None:
        self.pending_bytes -= batch.size
        batch.size, batch.deadline = 0, batch.deadline + OVERDUE_S_MAX
        batch.time_out(error)

    def proposal_at(self, index: int, term: int) -> Proposal | None:
        """Removes and returns this node's proposal for the entry being applied, or None if another leader wrote it."""
        proposal = self.proposals.pop(index, None)
        if proposal is not None and proposal.term != term:
            self.requeue(proposal.batches)
            return None
        return proposal

    def complete_proposal(self, proposal: Proposal) -> None:
        batches, proposal.batches = proposal.batches, []
        for batch in batches:
            self.complete(batch, batch.replies)

    def complete_forwarded(self, request: int, encoded: bytes) -> None:
        """Completes the forwarded batch number `request`, whose entry was applied and holds the `encoded` replies.

        If its replies were too large for the entry, the batch keeps waiting for the leader's response.
        """
        batch = self.forwards[request]
        replies = decode_replies(encoded, len(batch.sinks))
        if replies is None:
            batch.outcome_only_at_target = True
            self.fail_forwarded_on_link_loss()
            return
        del self.forwards[request]
        self.forbid_retries_before(batch)
        self.complete(batch, replies)

    def complete(self, batch: ClientBatch, replies: list[Any]) -> None:
        self.pending_bytes -= batch.size
        batch.applied(replies)

    def fail(self, batch: ClientBatch, error: RespError) -> None:
        self.pending_bytes -= batch.size
        batch.fail(error)
