"""Tracks each batch of one shard until its outcome is known, and retries it if it was certainly not applied.

A new batch is queued. On the leader it then becomes part of a `Proposal`, and completes when that entry commits. On any
other node it becomes a `ForwardedBatch`, and completes when the leader responds, or when the local replica applies its
entry, which also has the replies.

After a leader change, the node waits until it has applied an entry of the new term. A batch of an earlier term that has
not completed by then can never commit, so `resolve_older` queues it again. `docs/internals/clients.md` has the steps.

A batch ends in one of three ways:

- Applied: its clients get their replies.
- Not applied: it is retried until its deadline, and then its clients get `-CLUSTERDOWN`.
- Unknown at the deadline: its clients get `-TIMEOUT`, and it is never retried. Later writes must not overtake it
  (`respkv.server.dispatch.fences`).

In the table, the upper-case states (`Awaiting`) say where a forwarded batch can still learn its outcome: from the
leader's RESPONSE, from the local LOG, or by a QUERY of other replicas
(`respkv.shard.pipeline.forwarding.outcome_client`). A throttled batch is costly, and waits for its turn before it is
queued (`respkv.shard.pipeline.throttling.turns`).

| state             | event                                             | next state                           |
| ----------------- | ------------------------------------------------- | ------------------------------------ |
| throttled         | it gets its turn                                  | queued                               |
|                   | deadline, or dropped                              | not applied                          |
| queued            | executed and proposed                             | proposed                             |
|                   | it changes nothing                                | see `respkv.shard.pipeline.leading.unlogged` |
|                   | it turns out to be costly                         | throttled                            |
|                   | sent by a node that follows its log               | RESPONSE_OR_LOG                      |
|                   | sent by a node that does not                      | RESPONSE_OR_QUERY                    |
|                   | deadline                                          | not applied                          |
| proposed          | its entry is committed                            | applied                              |
|                   | another entry, or one of a later term, is applied | queued                               |
|                   | deadline, or the log is replaced or removed       | unknown                              |
| any forwarded     | its replies arrive, from any source               | applied                              |
|                   | refused, or a query finds it not applied          | queued                               |
|                   | the leader responds with an error                 | that error                           |
|                   | deadline                                          | unknown                              |
|                   | unknown, but kept as overdue                      | RESPONSE_OR_QUERY; QUERY if the link |
|                   |                                                   | broke or the leader has given up     |
|                   | the replica halts                                 | QUERY in place of LOG                |
| RESPONSE_OR_LOG   | the link breaks                                   | LOG                                  |
|                   | the log cannot tell                               | RESPONSE                             |
|                   | an entry of a later term is applied               | queued                               |
| RESPONSE_OR_QUERY | the link breaks                                   | QUERY                                |
| RESPONSE          | the link breaks, or a later term is applied       | unknown                              |
| LOG               | the same leader is connected again                | LOG_OR_QUERY                         |
|                   | the log cannot tell                               | unknown                              |
|                   | an entry of a later term is applied               | queued                               |
| LOG_OR_QUERY      | the log cannot tell                               | QUERY                                |

"The log cannot tell" means that it was replaced by a snapshot or removed, or that the entry lacks the replies.

Exceptions to the retry:

- A batch that another node forwarded here is refused instead of queued again, and that node retries it.
- A batch fails at once with `-CLUSTERDOWN` if slots have moved since it was routed.
- It also does if a batch that had to follow it may have been applied, because a retry would reorder writes. A batch of
  reads that `is_repeatable` is retried even then.
- A leader may answer only the first commands of a slow batch (`MayCut`). The others are queued again.
- Scripts are retried after only one failed leader, since they may be the cause (`_protect_next_leader`).
- A batch that has timed out stays in flight as an *overdue* batch if a caller still needs its outcome, as for a pop
  (`respkv.shard.pipeline.batching.overdue`).

Sometimes a batch whose replies are in the local log still waits for the response (state RESPONSE), and uses the logged
replies only if that is lost:

- It has a script that the leader has not vouched for, or writes cause invalidations or keyspace events. The leader
  sends messages about these before its response, and the reply must follow them. A log entry can overtake them.
- An earlier batch of one of its clients waits in that state, and replies must keep their order.
- The log omits a large reply (`respkv.shard.pipeline.leading.logged_replies`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from respkv.cluster.topology import Shard
from respkv.keyspace.changes import Changes
from respkv.peers import codec
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.shard.pipeline.batching import overdue, splitting
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.batching.epochs import NEVER_REFUSED
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.blocking import BLOCK_OP
from respkv.shard.protocol.entry import decode_replies, has_omitted_reply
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
_SIZE: Final = attrgetter("size")
_TERM: Final = attrgetter("term")


class Awaiting(Enum):
    """The sources on which a forwarded batch relies for its outcome. A late response is accepted in any state."""

    RESPONSE_OR_LOG = auto()
    RESPONSE_OR_QUERY = auto()
    RESPONSE = auto()
    LOG = auto()
    LOG_OR_QUERY = auto()
    QUERY = auto()
    NOTHING = auto()  # the batch is about to fail with an unknown outcome


# The transitions, by event. A state that is not listed stays as it is.
_ON_LINK_LOST: Final = {
    Awaiting.RESPONSE_OR_LOG: Awaiting.LOG,
    Awaiting.RESPONSE_OR_QUERY: Awaiting.QUERY,
    Awaiting.RESPONSE: Awaiting.NOTHING,
}
_ON_LOG_LOST: Final = {
    Awaiting.RESPONSE_OR_LOG: Awaiting.RESPONSE,
    Awaiting.LOG: Awaiting.NOTHING,
    Awaiting.LOG_OR_QUERY: Awaiting.QUERY,
}
_ON_HALT: Final = {
    Awaiting.RESPONSE_OR_LOG: Awaiting.RESPONSE_OR_QUERY,
    Awaiting.LOG: Awaiting.QUERY,
    Awaiting.LOG_OR_QUERY: Awaiting.QUERY,
}
_WITH_RESPONSE: Final = tuple(_ON_LINK_LOST)
_WITH_LOG: Final = tuple(_ON_LOG_LOST)
_WITH_QUERY: Final = (Awaiting.RESPONSE_OR_QUERY, Awaiting.LOG_OR_QUERY, Awaiting.QUERY)


class Throttled(NamedTuple):
    """A throttled batch's sender, the search indexes that it waits for, the cost of its next turn, and its start."""

    sender: Any
    indexes: frozenset[bytes]
    cost_s: float
    since: float


class Lateness(Enum):
    """How late the outcome of a forwarded batch is."""

    ON_TIME = auto()
    DELAYED = auto()  # the leader has reported a delay
    OVERDUE = auto()


@dataclass(slots=True, eq=False)
class ForwardedBatch:
    """A batch that was sent to node `leader`. Only `InFlightBatches` changes it."""

    batch: ClientBatch
    leader: str
    term: int  # the only term in which it may be proposed
    sent_after: int  # a log index that precedes its entry
    awaiting: Awaiting
    lateness: Lateness = Lateness.ON_TIME
    is_overtaken: bool = False  # a later batch that had to follow it may have been applied
    logged_replies: list[Any] | None = None  # from its entry; used if the response is lost

    @property
    def batches(self) -> list[ClientBatch]:
        return [self.batch]

    @property
    def expects_response(self) -> bool:
        return self.awaiting in _WITH_RESPONSE

    @property
    def lacks_logged_reply(self) -> bool:
        """Whether it has no `logged_replies`, or one of them was omitted."""
        return self.logged_replies is None or has_omitted_reply(codec.encode(self.logged_replies))

    @property
    def is_queried(self) -> bool:
        return self.awaiting in _WITH_QUERY

    @property
    def depends_on_query(self) -> bool:
        """Whether its response is presumed lost, and the replicas are queried for its outcome."""
        return self.awaiting not in _WITH_RESPONSE and self.awaiting in _WITH_QUERY

    @property
    def is_overdue(self) -> bool:
        return self.lateness is Lateness.OVERDUE

    @property
    def is_turn(self) -> bool:
        """Whether the leader was told that it is a turn of costly commands, which later batches may overtake."""
        return self.batch.may_be_cut and self.batch.turn_s > 0

    @property
    def may_retry(self) -> bool:
        return not self.is_overdue and (not self.is_overtaken or self.batch.is_repeatable)

    @property
    def delays_later_writes(self) -> bool:
        """Whether it counts towards the limit on batches in flight, and so holds back later writes."""
        return self.awaiting in _WITH_RESPONSE and self.lateness is Lateness.ON_TIME and not self.is_turn


class Proposal(msgspec.Struct, eq=False):
    """A Raft entry that this node has proposed in `term`, with the timestamp `now_ms`."""

    term: int
    now_ms: int
    batches: list[ClientBatch]  # emptied when they have their outcome
    columns: Columns | None  # the entry's encoded writes; None if they are large and were proposed in chunks
    result: Result | None  # of executing the commands; None if the entry holds only plain SETs
    is_overdue: bool = False  # its batches have timed out together
    changes: Changes | None = None  # those of `result`, or the decoded SETs, once an execution has run ahead of it

    @property
    def may_retry(self) -> bool:
        return not self.is_overdue


def _protect_next_leader(forward: ForwardedBatch) -> None:
    """Protects the next leader from scripts in a batch whose leader has failed.

    If this is the second one, a script may be the cause. The scripts are then replaced with errors, and only the other
    commands are retried.
    """
    batch = forward.batch
    if not batch.has_retried_scripts:
        batch.has_retried_scripts = True
        return
    error = errors.script_lost().text.encode()
    for run in batch.runs:
        if isinstance(run, Ops):
            run.commands[:] = [[REFUSED_OP, error] if runs_scripts(args) else args for args in run.commands]


class InFlightBatches:
    """Holds the batches of one shard that have no outcome yet, and makes their transitions.

    `screen` may throttle commands of a new batch, and returns whether any are left
    (`respkv.shard.pipeline.throttling.turns`). `is_observed` returns whether writes cause invalidations or keyspace
    events, `new_deadline` the deadline of a command that arrives now, and `timeout_s` its timeout. `on_unknown` gets
    each batch that is about to get `-TIMEOUT`.

    Attributes:
        queue: the batches that wait to be proposed or forwarded, oldest first.
        throttled: the batches that wait for a turn. Those of each sender are in their order.
        has_progress: set when the leader completes a batch or reports a delay while others are throttled.
        proposals: the entries that this node has proposed and not yet applied, by log index.
        unlogged: the batches that have changed nothing since the last proposal, and whose replies wait.
        forwards: the batches sent to the leader, by request number.
    """

    def __init__(
        self,
        shard: Shard,
        leadership: LeaderHint,
        *,
        send: Send,
        wake: Callable[[], None],
        screen: Callable[[ClientBatch], bool] = lambda _batch: True,
        is_observed: Callable[[], bool] = lambda: False,
        new_deadline: Callable[[], float] = lambda: 0.0,
        timeout_s: Callable[[], float] = lambda: 0.0,
        on_unknown: Callable[[ClientBatch], None] = lambda _batch: None,
    ) -> None:
        self.queue: list[ClientBatch] = []
        self.throttled: dict[ClientBatch, Throttled] = {}
        self.has_progress = False
        self._screen = screen
        self._new_deadline = new_deadline
        self._timeout_s = timeout_s
        self._is_observed = is_observed
        self._on_unknown = on_unknown
        self.proposals: dict[int, Proposal] = {}
        self.unlogged: list[ClientBatch] = []
        self.forwards: dict[int, ForwardedBatch] = {}
        self.pending_bytes = 0
        self._shard = shard
        self._leadership = leadership
        self._send = send
        self._wake = wake
        self._sequence = 0

    @property
    def has_pending_responses(self) -> bool:
        """Whether a batch that another node forwarded here still awaits its response. False if no leader is known."""
        if self._leadership.leader() is None:
            return False
        return any(batch.origin is not None for batch in self.queued_or_proposed())

    @property
    def needs_log(self) -> bool:
        """Whether a batch that a client waits for may still learn its outcome from the local Raft log."""
        if any(batch.poppers or not batch.is_overdue for each in self.proposals.values() for batch in each.batches):
            return True
        return any(forward.awaiting in _WITH_LOG for forward in self.forwards.values())

    def queued_or_proposed(self) -> list[ClientBatch]:
        """Returns the batches without an outcome that are queued, throttled, unlogged or proposed by this node."""
        proposed = (batch for proposal in self.proposals.values() for batch in proposal.batches)
        return [*self.queue, *self.throttled, *proposed, *self.unlogged]

    def is_under_way(self, batch: ClientBatch) -> bool:
        """Whether `batch` is queued, proposed or forwarded."""
        sent: list[Proposal | ForwardedBatch] = [*self.proposals.values(), *self.forwards.values()]
        return batch in self.queue or batch in self.unlogged or any(batch in each.batches for each in sent)

    def has_capacity(self, term: int, in_flight: int, batched_bytes: int) -> bool:
        """Whether another batch may go to the leader of `term` while `in_flight` batches await their outcome.

        The first batch goes at once. Further ones, up to `IN_FLIGHT_MAX`, go only if at least as many bytes are waiting
        as are in flight, because a Raft entry has a high fixed cost. Batches that are throttled or known to be slow
        count as neither. `batched_bytes` is the size of the open batch.
        """
        if not (in_flight or self.proposals or self.forwards):
            return True
        if in_flight >= IN_FLIGHT_MAX or self._older_in_flight(term):
            return False
        if in_flight == 0:
            return True
        waiting, slow = batched_bytes + sum(map(_SIZE, self.queue)), 0
        for forward in self.forwards.values():
            if not forward.delays_later_writes or forward.batch.has_only((BLOCK_OP,)):  # it may well need no entry
                slow += forward.batch.size
        if self.throttled or self.unlogged:
            slow += sum(map(_SIZE, (*self.throttled, *self.unlogged)))
        return 2 * waiting >= self.pending_bytes + batched_bytes - slow

    def _older_in_flight(self, term: int) -> bool:
        """Whether a batch of another term is still in flight. Later batches must not overtake it."""
        return not {term}.issuperset(map(_TERM, (*self.forwards.values(), *self.proposals.values())))

    # -- queued batches

    def add(self, batch: ClientBatch) -> None:
        """Appends a new batch to the queue, or throttles it."""
        self.pending_bytes += batch.size
        if self._screen(batch):
            self._enqueue(batch)
        else:
            self._wake()

    def release(self, batch: ClientBatch) -> None:
        """Appends a batch that was throttled to the queue."""
        self._enqueue(batch)
        self._wake()

    def _enqueue(self, batch: ClientBatch) -> None:
        self._sequence += 1
        batch.sequence = self._sequence
        self.queue.append(batch)

    def close(self, batcher: Batcher) -> None:
        """Ends the open batch of `batcher`, if there is one, and appends it to the queue."""
        if batcher.callers:
            self.add(batcher.seal())

    def take(self, size_max: int) -> list[ClientBatch]:
        """Removes and returns the oldest batches, until they reach `size_max` bytes, for the leader to execute.

        It passes each of them to `proposed` or `put_back`.
        """
        queue = self.queue
        size = 0
        count = 0
        while count < len(queue) and size < size_max:
            size += queue[count].size
            count += 1
        self.queue = queue[count:]
        return queue[:count]

    def put_back(self, batches: list[ClientBatch]) -> None:
        """Returns batches that the leader took and did not propose to the head of the queue."""
        self.queue = batches + self.queue

    def refuse_stale(self, leads_in: int) -> None:
        """Refuses the queued batches that other nodes forwarded, unless they were accepted in the term `leads_in`.

        `leads_in` is the term in which this node leads, or -1 if it does not.
        """
        self.queue, self.unlogged = self.unlogged + self.queue, []
        for batch in self.queue.copy():
            if batch.origin is not None and batch.origin.term != leads_in:
                self.queue.remove(batch)
                self._refuse(batch)

    def fail_queue(self, error: RespError) -> None:
        """Fails all queued and throttled batches."""
        queue = [*self.queue, *self.throttled]
        self.queue, self.throttled = [], {}
        for batch in queue:
            self.fail(batch, error)

    # -- proposed batches

    def proposed(self, index: int, proposal: Proposal) -> None:
        if self.unlogged:
            proposal.batches, self.unlogged = self.unlogged + proposal.batches, []
        self.proposals[index] = proposal

    def proposal_at(self, index: int, term: int) -> Proposal | None:
        """Removes and returns this node's proposal for the entry being applied, or None if another leader wrote it."""
        proposal = self.proposals.pop(index, None)
        if proposal is not None and proposal.term != term:
            self.retry([proposal])
            return None
        return proposal

    def complete_proposal(self, proposal: Proposal) -> None:
        batches, proposal.batches = proposal.batches, []
        for batch in batches:
            self.complete(batch, batch.replies)

    # -- forwarded batches

    def forwarded(self, request: int, leader: str, term: int, sent_after: int) -> None:
        """Notes that the first queued batch was sent to `leader`. Its entry can only follow the index `sent_after`."""
        awaiting = Awaiting.RESPONSE_OR_LOG if self._leadership.follows_log else Awaiting.RESPONSE_OR_QUERY
        self.forwards[request] = ForwardedBatch(self.queue.pop(0), leader, term, sent_after, awaiting)

    def delayed(self, forward: ForwardedBatch, deadline: float) -> None:
        """Moves the deadline of a batch whose leader has reported a delay."""
        forward.batch.deadline = deadline
        self.has_progress = True
        for batch in self.queue:
            batch.deadline = max(batch.deadline, self._new_deadline())
        if forward.lateness is Lateness.ON_TIME:
            forward.lateness = Lateness.DELAYED

    def link_down(self, peer: str) -> None:
        """Stops expecting responses from node `peer`."""
        self._advance([forward for forward in self.forwards.values() if forward.leader == peer], _ON_LINK_LOST)

    def begin_query(self, forward: ForwardedBatch) -> None:
        """Notes that the replicas are queried for a batch that awaited only the local log."""
        assert forward.awaiting is Awaiting.LOG
        forward.awaiting = Awaiting.LOG_OR_QUERY

    def leader_gave_up(self, forward: ForwardedBatch) -> bool:
        """Handles a leader's response that the outcome is unknown. Returns whether the batch is kept as overdue."""
        if not (forward.is_overdue or self._keep_forwarded(forward)):
            return False
        self._overtake_earlier(forward)
        forward.awaiting = Awaiting.QUERY  # as after a broken link, no other response will come
        return True

    def complete_forwarded(self, request: int, encoded: bytes, is_vouched: bool = False) -> None:
        """Completes the forwarded batch number `request`, whose entry was applied and holds the `encoded` replies.

        If its replies are not all in the entry, or must not overtake the leader's response, it waits for that. If the
        entry `is_vouched`, the leader has no messages of its scripts left to send.
        """
        forward = self.forwards[request]
        replies = decode_replies(encoded, len(forward.batch.sinks))
        if (
            replies is None
            or (forward.expects_response and has_omitted_reply(encoded))
            or (forward.awaiting is Awaiting.RESPONSE_OR_LOG and self._needs_response(forward.batch, is_vouched))
        ):
            forward.logged_replies = replies
            self._overtake_earlier(forward)
            self._advance([forward], _ON_LOG_LOST)
        else:
            self.answered(self.remove_forwarded(request), replies)

    def answered(self, forward: ForwardedBatch, replies: list[Any]) -> None:
        """Completes a batch that was removed from `forwards`. Commands that the leader left out are queued again."""
        batch = forward.batch
        if len(replies) < len(batch.sinks):
            if forward.is_overdue:  # later commands of its senders have not waited for it
                self.fail(splitting.cut(batch, len(replies)), errors.leader_late())
            else:
                rest = splitting.cut(batch, len(replies))
                rest.deadline = max(rest.deadline, self._new_deadline())
                # The batches in flight share no sender with it, so they must not count as overtaking it.
                rest.sequence = max(each.batch.sequence for each in (forward, *self.forwards.values()))
                self.put_back([rest])
                self._wake()
        self.complete(batch, replies)

    def _needs_response(self, batch: ClientBatch, is_vouched: bool) -> bool:
        if self._follows_response(batch) or self._is_observed():
            return True
        return not is_vouched and any(map(runs_scripts, batch.commands))

    def _follows_response(self, batch: ClientBatch) -> bool:
        """Whether an earlier batch of one of its clients awaits its response. A client's batches complete in order."""
        for other in self.forwards.values():
            if other.batch is batch:
                break
            if other.awaiting is Awaiting.RESPONSE and not other.batch.senders.isdisjoint(batch.senders):
                return True
        return False

    def complete_if_logged(self, request: int) -> bool:
        """Completes a batch that only awaits its response with the replies from the log. Returns whether it did."""
        if (replies := self.forwards[request].logged_replies) is not None:
            self.answered(self.remove_forwarded(request), replies)
        return replies is not None

    def reported_possibly_applied(self, request: int, replies: list[Any] | None, *, omits_reply: bool) -> bool:
        """Handles a query's report that a batch was, or may have been, applied. Returns whether it is now complete.

        It is completed with `replies`, if the report has them. But if the log has omitted one of them and the leader's
        response may still arrive, the batch waits for that, and keeps `replies` in case it is lost.
        """
        for number, earlier in self.forwards.items():
            if number < request and number not in self.forwards[request].batch.may_overtake:
                earlier.is_overtaken = True
        if replies is None:
            return False
        if omits_reply and self.forwards[request].expects_response:
            self.forwards[request].logged_replies = replies
            return False
        self.answered(self.forwards.pop(request), replies)
        return True

    def reported_not_applied(self, requests: list[int], has_leader_failed: Callable[[int], bool]) -> None:
        """Retries the batches that a query has ruled out, except those that precede a batch with an undecided outcome.

        `has_leader_failed` tells whether the leader of a term has failed.
        """
        last_undecided = max(self.forwards.keys() - requests, default=-1)
        lost = [self.forwards.pop(request) for request in requests if request > last_undecided]
        for forward in lost:
            if has_leader_failed(forward.term):
                _protect_next_leader(forward)
                forward.batch.leaders_lost += 1
        self.retry(lost)

    def retry_refused(self, request: int) -> None:
        """Retries a batch that was sent to a node that does not lead in the batch's term."""
        self.retry([self.forwards.pop(request)])

    def remove_forwarded(self, request: int) -> ForwardedBatch:
        """Removes and returns a batch that may have been applied. The caller completes, fails or retries it."""
        self._overtake_earlier(self.forwards[request])
        return self.forwards.pop(request)

    def _overtake_earlier(self, forward: ForwardedBatch) -> None:
        """Notes that `forward` may have been applied, so the earlier batches that it had to follow cannot be retried.

        That includes batches that still expect a response: a large response can arrive after later log entries.
        """
        for number, earlier in self.forwards.items():
            if earlier is forward:  # stop here: a batch of reads that was sent later can have a lower `sequence`
                break
            if earlier.batch.sequence < forward.batch.sequence and number not in forward.batch.may_overtake:
                earlier.is_overtaken = True

    def _advance(self, forwards: Iterable[ForwardedBatch], transitions: Mapping[Awaiting, Awaiting]) -> None:
        """Makes the `transitions` of an event, and fails the batches whose outcome can no longer be learned."""
        for forward in forwards:
            forward.awaiting = transitions.get(forward.awaiting, forward.awaiting)
        for request in [r for r, forward in self.forwards.items() if forward.awaiting is Awaiting.NOTHING]:
            self._fail_unknown(request)

    def _fail_unknown(self, request: int) -> None:
        if not self.complete_if_logged(request):
            self.fail(self.remove_forwarded(request).batch, errors.timeout("the reply was lost when a link broke"))

    # -- events of the local log

    def resolve_older(self, term: int) -> None:
        """Retries or fails the batches in flight from earlier terms, once an entry of `term` has been applied.

        No entry of an earlier term can be applied after it. A batch fails if the local log cannot show its outcome,
        unless the replicas can be queried for it.
        """
        older = [index for index, proposal in self.proposals.items() if proposal.term < term]
        lost: list[Proposal | ForwardedBatch] = [self.proposals.pop(index) for index in older]
        for request in [r for r, forward in self.forwards.items() if forward.term < term]:
            forward = self.forwards[request]
            if forward.is_queried:
                continue
            if forward.awaiting is Awaiting.RESPONSE:
                # The response of a leader that has transferred its leadership is still on its way.
                if not (forward.lacks_logged_reply and self._leadership.was_transferred(forward.term)):
                    self._fail_unknown(request)
                continue
            # A leader that transferred its leadership did not hang. It refuses the batch, but that message travels on
            # another link than the new leader's first entry and can arrive after it.
            if not self._leadership.was_transferred(forward.term):
                _protect_next_leader(forward)
            lost.append(self.forwards.pop(request))
        for state in lost:
            for batch in state.batches:
                batch.leaders_lost += 1
        self.retry(lost)

    def installed(self) -> None:
        """Handles an installed snapshot, which does not show which of the in-flight batches it contains."""
        self.lose_log("this replica was replaced by a snapshot")

    def stop_following_log(self) -> None:
        """Handles a replica that has halted, so that the outcomes of the batches in flight will not reach its log."""
        self._advance(self.forwards.values(), _ON_HALT)
        self.lose_log("this node's replica applies no entries")

    def lose_log(self, reason: str) -> None:
        """Stops relying on the local Raft log for the outcomes of batches in flight, as it was replaced or removed.

        Proposed batches fail with `-TIMEOUT`. A node that forwarded one needs no response, because it finds the outcome
        in its own or another log.
        """
        proposals, self.proposals = self.proposals, {}
        for proposal in proposals.values():
            for batch in proposal.batches:
                if batch.origin is not None:
                    self.pending_bytes -= batch.size
                else:
                    self.fail(batch, errors.timeout(reason))
        self._advance(self.forwards.values(), _ON_LOG_LOST)

    # -- deadlines

    def postpone(self, until: float) -> None:
        """Extends the deadlines of all batches to at least `until`, except those that the disk delays."""
        for batch in self.queued_or_proposed() + [forward.batch for forward in self.forwards.values()]:
            if batch.leaders_lost < LEADERS_MAX and not batch.is_fetching:
                batch.deadline = max(batch.deadline, until)

    def check_deadlines(self, now: float, not_applied: Callable[[], RespError] = errors.cluster_down) -> None:
        """Fails the batches whose deadline has passed. Those that were never sent or proposed get `not_applied()`."""
        if not (self.queue or self.forwards or self.proposals):
            return
        for batch in [b for b in self.queue if b.deadline <= now]:
            self.queue.remove(batch)
            self.fail(batch, not_applied())
        for request in [r for r, forward in self.forwards.items() if forward.batch.deadline <= now]:
            forward = self.forwards[request]
            if forward.logged_replies is not None:
                if not self._follows_response(forward.batch):  # a large response has a later deadline
                    self.complete_if_logged(request)
                continue
            self._overtake_earlier(forward)
            if not self._keep_forwarded(forward):
                self.fail(self.forwards.pop(request).batch, errors.timeout())
        for proposal in self.proposals.values():
            for batch in [b for b in proposal.batches if (b if b.is_overdue else proposal.batches[0]).deadline <= now]:
                proposal.is_overdue = True
                if not self._keep(batch):
                    proposal.batches = [each for each in proposal.batches if each is not batch]
                    self.fail(batch, errors.timeout())

    def _keep_forwarded(self, forward: ForwardedBatch) -> bool:
        """Keeps a batch that has timed out in flight, and returns True, if a caller needs its outcome."""
        if not self._keep(forward.batch):
            return False
        forward.lateness = Lateness.OVERDUE
        forward.awaiting = Awaiting.RESPONSE_OR_QUERY if forward.expects_response else Awaiting.QUERY
        return True

    def _keep(self, batch: ClientBatch) -> bool:
        self.pending_bytes -= batch.size
        batch.size = 0
        return overdue.time_out(batch, self._timeout_s(), self._on_unknown)

    # -- outcomes

    def retry(self, states: Iterable[Proposal | ForwardedBatch]) -> None:
        """Queues batches again that were in flight and certainly not applied, or fails them if it is too late."""
        batches: list[ClientBatch] = []
        for state in states:
            if state.may_retry:
                batches += state.batches
                continue
            for batch in state.batches:
                self.fail(batch, errors.cluster_down("the link to the leader broke"))
        self.requeue(batches)

    def requeue(self, batches: list[ClientBatch]) -> None:
        """Queues this node's `batches` in their original order, and refuses those of other nodes."""
        local: list[ClientBatch] = []
        for batch in batches:
            if batch.origin is None:
                batch.is_retried = True
                local.append(batch)
            else:
                self._refuse(batch)
        if local:
            self.queue = sorted(local + self.queue, key=lambda batch: (batch.sequence, -batch.commands_after))
            self._wake()

    def _refuse(self, batch: ClientBatch) -> None:
        """Tells the node that forwarded `batch` that it was not applied, and which node leads."""
        assert batch.origin is not None
        self.pending_bytes -= batch.size
        response = ForwardResponse(self._shard.id, batch.origin.request, REFUSED, self._leadership.leader())
        self._send(batch.origin.node, response.wire())

    def fail_outdated(self, batch: ClientBatch) -> None:
        """Fails a batch that the leader has refused because of its slot epoch, and retries its internal operations.

        For a batch that was forwarded here, the forwarding node retries them when it receives the error.
        """
        if (internal := batch.extract(NEVER_REFUSED)) is not None:
            self.requeue([internal])
        self.fail(batch, outdated_routing())

    def complete(self, batch: ClientBatch, replies: list[Any]) -> None:
        self.pending_bytes -= batch.size
        batch.applied(replies)
        if self.throttled:
            self.has_progress = True
            self._wake()

    def fail(self, batch: ClientBatch, error: RespError) -> None:
        self.pending_bytes -= batch.size
        if errors.is_outcome_unknown(error):
            batch.poppers = ()
            self._on_unknown(batch)
        batch.fail(error)
