"""What becomes of each batch of one shard. It has exactly one outcome:

- *applied*: its entry was applied here, or the leader says so.
- *not applied*: it was never proposed, or refused, or an entry of a later term was applied first. It is proposed again
  until its deadline; then the client gets `-CLUSTERDOWN`.
- *unknown* at the deadline: the client gets `-TIMEOUT`. It is never proposed again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from respkv import errors
from respkv.cluster.topology import Shard
from respkv.reply import RespError
from respkv.shard.pipeline.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.leader_hint import Leadership
from respkv.shard.protocol.entry import decode_replies
from respkv.shard.protocol.messages import REFUSED, ForwardResponse, Send
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import Result
from respkv.shard.state.scripts import runs_scripts
from respkv.storage.batch import Columns

IN_FLIGHT_MAX = 3
LEADERS_MAX = 4
"""Once so many were lost while they had a batch it gets no more time: it may be what they cannot cope with."""


def spare_next_leader(batch: ClientBatch) -> None:
    """The leader that had `batch` is lost, and will be asked no more. If a script has made it hang, the next one must
    not get that: scripts are answered with an error, and the other commands are run there. If the leader's process has
    ended, as its link has, scripts are run once more, too."""
    if batch.link_lost and not batch.has_lost_leader:
        batch.has_lost_leader = True
        return
    error = errors.script_lost().text.encode()
    for run in batch.runs:
        if isinstance(run, Ops):
            run.commands[:] = [[REFUSED_OP, error] if runs_scripts(args) else args for args in run.commands]


@dataclass(slots=True, eq=False)
class Proposal:
    """An entry that this node has proposed in `term`."""

    term: int
    now_ms: int
    batches: list[ClientBatch]  # those in it; none once they have their outcome
    columns: Columns | None  # what it writes; None if that is long and went into the log before it
    result: Result | None  # of their commands, if any had to be run


class Outcomes:
    """All batches of a shard that have none yet, by where they are.

    queue      not under way; in order
    proposals  by index: what this node has proposed there, until that is applied
    forwards   by request number: sent to the leader's node
    """

    def __init__(self, shard: Shard, leadership: Leadership, *, send: Send, wake: Callable[[], None]) -> None:
        self.queue: list[ClientBatch] = []
        self.proposals: dict[int, Proposal] = {}
        self.forwards: dict[int, ClientBatch] = {}
        self.pending_bytes = 0
        self._shard = shard
        self._leadership = leadership
        self._send = send
        self._wake = wake
        self._sequence = 0

    def add(self, batch: ClientBatch) -> None:
        """Puts a new batch at the end of the queue."""
        self._sequence += 1
        batch.sequence = self._sequence
        self.pending_bytes += batch.size
        self.queue.append(batch)

    def close(self, batcher: Batcher) -> None:
        """Puts what was gathered there."""
        if batcher.callers:
            self.add(batcher.seal())

    @property
    def owes(self) -> bool:
        """Whether another node waits for an outcome that this one may come to know."""
        if self._leadership.leader() is None:
            return False
        proposed = [batch for proposal in self.proposals.values() for batch in proposal.batches]
        return any(batch.origin is not None for batch in self.queue + proposed)

    def have_room(self, term: int, under_way: int, gathered_bytes: int) -> bool:
        """Whether another batch may leave, to a leader in `term`, while so many are `under_way`. As much must wait as
        is under way: an entry costs the same whatever it holds."""
        if under_way >= (IN_FLIGHT_MAX if self._leadership.has_replica else 1) or self._older_under_way(term):
            return False
        if under_way == 0:
            return True
        waiting = gathered_bytes + sum(batch.size for batch in self.queue)
        slow = sum(batch.size for batch in self.forwards.values() if not batch.holds_up)
        return 2 * waiting >= self.pending_bytes + gathered_bytes - slow

    def _older_under_way(self, term: int) -> bool:
        """Whether a batch of another term has no outcome yet: later ones must not overtake it."""
        return any(batch.term != term for batch in self.forwards.values()) or any(
            proposal.term != term for proposal in self.proposals.values()
        )

    def forbid_retries_before(self, batch: ClientBatch) -> None:
        """`batch` may have been applied: earlier ones whose link was lost would come too late."""
        for earlier in self.forwards.values():
            if earlier.link_lost and earlier.sequence < batch.sequence:
                earlier.must_not_retry = True

    def _leave_unknown(self, batch: ClientBatch, reason: str) -> None:
        """This node will not know what became of a batch that it proposed. If another node with a replica forwarded it,
        that finds out from its own log, and needs no answer."""
        if batch.origin in self._shard.replicas:
            self.pending_bytes -= batch.size
        else:
            self.fail(batch, errors.timeout(reason))

    def resolve_older(self, term: int) -> None:
        """An entry of `term` was applied: what was proposed in earlier terms and is not applied will never be."""
        lost: list[ClientBatch] = []
        for index in [i for i, proposal in self.proposals.items() if proposal.term < term]:
            lost += self.proposals.pop(index).batches
        for request in [r for r, batch in self.forwards.items() if 0 <= batch.term < term]:
            batch = self.forwards.pop(request)
            if batch.only_target_knows:
                self._fail_unknown(batch)
                continue
            # A leader that transferred its leadership did not hang. It refuses the batch, but that message travels on
            # another link than the new leader's first entry and can arrive after it.
            if not self._leadership.was_transferred(batch.term):
                spare_next_leader(batch)
            lost.append(batch)
        self.leader_lost(lost)

    def leader_lost(self, batches: list[ClientBatch]) -> None:
        """Proposes again what a leader had and has not applied."""
        for batch in batches:
            batch.leaders_lost += 1
        self.requeue(batches)

    def requeue(self, batches: list[ClientBatch]) -> None:
        """Proposes again what was certainly not applied, in its old order."""
        mine: list[ClientBatch] = []
        for batch in batches:
            batch.term = -1
            if batch.origin is not None:
                self._refuse(batch)
            elif batch.must_not_retry:
                self.fail(batch, errors.cluster_down("the link to the leader broke"))
            else:
                batch.link_lost = batch.only_target_knows = batch.takes_long = False
                mine.append(batch)
        if mine:
            self.queue = sorted(mine + self.queue, key=lambda batch: batch.sequence)
            self._wake()

    def refuse_stale(self, leads_in: int) -> None:
        """The role or the term has changed: refuses what other nodes forwarded for an earlier term."""
        stale = [batch for batch in self.queue if batch.origin is not None and batch.term != leads_in]
        for batch in stale:
            self.queue.remove(batch)
            self._refuse(batch)

    def _refuse(self, batch: ClientBatch) -> None:
        """Gives a batch back to the node that forwarded it."""
        self.pending_bytes -= batch.size
        if batch.origin is not None:
            response = ForwardResponse(self._shard.id, batch.request, REFUSED, self._leadership.leader())
            self._send(batch.origin, response.wire())

    def installed(self) -> None:
        """A snapshot replaced the state, and does not tell which of the batches under way it holds."""
        proposals, self.proposals = self.proposals, {}
        for proposal in proposals.values():
            for batch in proposal.batches:
                self._leave_unknown(batch, "this replica was replaced by a snapshot")
        for batch in self.forwards.values():
            batch.only_target_knows = True
        self.fail_unknowable()

    def fail_unknowable(self) -> None:
        """Ends batches whose outcome only their target knew, if the link to that was lost."""
        for request in [r for r, batch in self.forwards.items() if batch.only_target_knows and batch.link_lost]:
            self._fail_unknown(self.forwards.pop(request))

    def _fail_unknown(self, batch: ClientBatch) -> None:
        self.forbid_retries_before(batch)
        self.fail(batch, errors.timeout("its outcome was lost with a link"))

    def postpone(self, until: float) -> None:
        """What waits here, or was proposed here, has time at least until then."""
        for batch in [*self.queue, *(batch for proposal in self.proposals.values() for batch in proposal.batches)]:
            if batch.leaders_lost < LEADERS_MAX:
                batch.deadline = max(batch.deadline, until)

    def fail_queue(self, error: RespError) -> None:
        """Ends what is not under way."""
        queue, self.queue = self.queue, []
        for batch in queue:
            self.fail(batch, error)

    def end_late(self, now: float) -> None:
        """Ends the batches that have waited too long."""
        for batch in [b for b in self.queue if b.deadline <= now]:
            self.queue.remove(batch)
            self.fail(batch, errors.cluster_down())
        for request in [r for r, batch in self.forwards.items() if batch.deadline <= now]:
            batch = self.forwards.pop(request)
            self.forbid_retries_before(batch)
            self.fail(batch, errors.timeout())
        for proposal in self.proposals.values():
            if proposal.batches and proposal.batches[0].deadline <= now:
                batches, proposal.batches = proposal.batches, []
                for batch in batches:
                    self.fail(batch, errors.timeout())

    def proposal_at(self, index: int, term: int) -> Proposal | None:
        """What this node has proposed as the entry that is being applied; None if the entry is another one's."""
        proposal = self.proposals.pop(index, None)
        if proposal is not None and proposal.term != term:
            self.requeue(proposal.batches)
            return None
        return proposal

    def settle_proposal(self, proposal: Proposal) -> None:
        batches, proposal.batches = proposal.batches, []
        for batch in batches:
            self.settle(batch, batch.replies)

    def settle_forwarded(self, request: int, encoded: bytes) -> None:
        """The log says that a forwarded batch was applied. If its replies were too long for the log, only its target
        knows them."""
        batch = self.forwards[request]
        replies = decode_replies(encoded, len(batch.sinks))
        if replies is None:
            batch.only_target_knows = True
            self.fail_unknowable()
            return
        del self.forwards[request]
        self.forbid_retries_before(batch)
        self.settle(batch, replies)

    def settle(self, batch: ClientBatch, replies: list[Any]) -> None:
        self.pending_bytes -= batch.size
        batch.applied(replies)

    def fail(self, batch: ClientBatch, error: RespError) -> None:
        self.pending_bytes -= batch.size
        batch.fail(error)
