"""Answers outcome queries: tells a node, from this replica's Raft log, whether its forwarded batches were applied.

A forwarded batch names a term and is only ever proposed in that term, in an entry that records the sender, its request
number and the replies. Two kinds of replica can therefore give a final answer:

- Any replica that has applied an entry of a later term, because no further entry of the batch's term can commit.
- The leader of the batch's term. It *fences a request* that it reports as not applied: if the batch still arrives, it
  is refused.

A query gives a log index that precedes the batch's entry. Only later entries are searched, so a request number that the
sender used before a restart does not match. If some of those entries were trimmed or replaced by a snapshot, a batch
that is not found has an unknown outcome. `respkv.shard.pipeline.forwarding.outcome_client` sends the queries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from respkv.raft.chunking import LAST, collect
from respkv.raft.group import Group
from respkv.raft.log import ShardLog
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.entry import Origin, decode_entry, is_entry
from respkv.shard.protocol.messages import APPLIED, NO_EVIDENCE, NOT_APPLIED, Hint, Outcome, OutcomeQuery, OutcomeReport


class _Match(NamedTuple):
    """The log entry that executed a request, and the request's encoded replies."""

    entry_index: int
    term: int
    replies: bytes


class _Evidence(NamedTuple):
    """The result of a log search: one node's requests by number. It is complete for the entries after `floor`."""

    matches: dict[int, _Match]
    floor: int


def _origins_at(log: ShardLog, index: int) -> list[Origin] | None:
    """Returns the requests that entry `index` executed, or None if the chunks that list them were trimmed."""
    command = log[index - log.base_index][0]
    if command[0] == LAST:
        try:
            head, chunks = collect(log, index)
        except ValueError:
            return None
        command = b"\0" + head if head else b"".join(chunks)
    return decode_entry(command).origins if is_entry(command) else []


def _search(log: ShardLog, node: str, after: int) -> _Evidence:
    """Finds the requests of `node` in the entries after index `after`. Blocked clients have negative numbers."""
    matches: dict[int, _Match] = {}
    floor = log.base_index
    for index in range(max(after, floor) + 1, log.last_index + 1):
        origins = _origins_at(log, index)
        if origins is None:
            floor = index
            continue
        for origin in origins:
            if origin.node == node:
                matches[origin.request] = _Match(index, log[index - log.base_index][2], origin.replies)
    return _Evidence(matches, floor)


class OutcomeServer:
    """Answers the outcome queries for one shard on `node`.

    `unanswered` returns the batches that are queued, executing or proposed here and have no outcome yet.
    """

    def __init__(self, node: str, leadership: LeaderHint, unanswered: Callable[[], Iterable[ClientBatch]]) -> None:
        self._node = node
        self._leadership = leadership
        self._unanswered = unanswered
        self._fenced: set[tuple[str, int]] = set()  # node and request number
        self._fenced_term = -1

    def is_fenced(self, peer: str, request: int, term: int) -> bool:
        """Whether this node, as the leader of `term`, has reported that batch `request` of `peer` was not applied."""
        return term == self._fenced_term and (peer, request) in self._fenced

    def report(self, peer: str, query: OutcomeQuery, group: Group | None) -> OutcomeReport:
        """Returns the response to a query from `peer`. `group` is the local replica's Raft group, if there is one."""
        if group is None:
            return OutcomeReport(query.shard, None, 0, -1, [], [])
        batches = self._decidable(peer, query, group)
        starts = [after for _, _, after in batches] + [after for _, after in query.clients]
        evidence = _search(group.log, peer, min(starts, default=group.log.last_index))
        outcomes = (self._batch_outcome(peer, batch, evidence, group) for batch in batches)
        return OutcomeReport(
            query.shard,
            self._leader(group),
            group.applied,
            group.elections.transferred_term,
            [outcome for outcome in outcomes if outcome is not None],
            [_client_outcome(number, after, evidence, group.applied) for number, after in query.clients],
        )

    def _leader(self, group: Group) -> Hint:
        if group.leader:
            return self._node, group.term
        leader = self._leadership.leader()
        return None if leader is None or leader[0] == self._node else leader

    def _decidable(self, peer: str, query: OutcomeQuery, group: Group) -> list[tuple[int, int, int]]:
        """Returns the batches in `query` whose outcome this replica's log can decide."""
        applied_term = group.log.term_at(group.applied) or 0
        # The entry of a partly appended command, which names its batches, is not in the log yet.
        own_term = group.term if group.leader and not group.appending else -1
        origins = (batch.origin for batch in self._unanswered())
        unanswered = {origin.request for origin in origins if origin is not None and origin.node == peer}
        return [
            (request, term, after)
            for request, term, after in query.batches
            if term < applied_term or (term == own_term and request not in unanswered)
        ]

    def _batch_outcome(
        self, peer: str, batch: tuple[int, int, int], evidence: _Evidence, group: Group
    ) -> Outcome | None:
        """Returns the outcome of a decidable batch, or None if reads cannot see its entry yet."""
        request, term, after = batch
        match = evidence.matches.get(request)
        if match is not None and match.term == term and match.entry_index > after:
            # A follower may report a committed entry, because the leader has applied it or locked its keys.
            visible = group.applied if group.leader else group.commit
            return (request, APPLIED, match.replies) if match.entry_index <= visible else None
        if after < evidence.floor and term <= (group.log.term_at(evidence.floor) or 0):
            return request, NO_EVIDENCE, b""
        if term == group.term:
            self._fence(peer, request, term)
        return request, NOT_APPLIED, b""

    def _fence(self, peer: str, request: int, term: int) -> None:
        if term != self._fenced_term:  # a batch of an earlier term is refused anyway
            self._fenced, self._fenced_term = set(), term
        self._fenced.add((peer, request))


def _client_outcome(number: int, after: int, evidence: _Evidence, applied: int) -> Outcome:
    """Returns whether an entry after index `after`, up to index `applied`, served the blocked client `number`."""
    match = evidence.matches.get(-number)
    if match is not None and after < match.entry_index <= applied:
        return number, APPLIED, match.replies
    return number, NO_EVIDENCE if after < evidence.floor else NOT_APPLIED, b""
