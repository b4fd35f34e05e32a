"""The states of a batch in flight, and the transitions between them."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

import respkv.commands  # noqa: F401 - fills the table
from respkv.replies import errors
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.batching.inflight import LEADERS_MAX, Awaiting, InFlightBatches, Proposal
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol.entry import encode_replies
from respkv.shard.protocol.runs import Ops

TERM, DEADLINE = 3, 1.0
TOO_LARGE = b""  # an entry's placeholder for replies that do not fit
NOT_RETRIED = errors.cluster_down("the link to the leader broke")


class Client(Caller):
    """Records the replies to its command. If it `tracks` the outcome, it keeps waiting after `-TIMEOUT`."""

    def __init__(self, *, tracks=False):
        super().__init__()
        self.pending, self.replies = 1, []
        self.on_overdue = self.replies.append if tracks else None

    def put(self, token, value):
        self.replies.append(value)


class Node:
    """A node that forwards batches to `a`, the leader in `TERM`."""

    def __init__(self, *, follows_log=True):
        leadership = self.leadership = MagicMock(follows_log=follows_log)
        leadership.was_transferred.return_value = False
        self.inflight = InFlightBatches(MagicMock(), leadership, send=MagicMock(), wake=MagicMock())

    def queue(self, *, tracks=False):
        client = Client(tracks=tracks)
        self.inflight.add(ClientBatch([Ops([[b"INCR", b"a"]])], [(client, 7)], [client], DEADLINE, 5))
        return client

    def forward(self, request=1, *, term=TERM, tracks=False):
        client = self.queue(tracks=tracks)
        self.inflight.forwarded(request, "a", term, 10)
        return client

    def happen(self, events):
        inflight = self.inflight
        actions = {
            "link": lambda: inflight.link_down("a"),
            "other-link": lambda: inflight.link_down("c"),
            "snapshot": inflight.installed,
            "large": lambda: inflight.complete_forwarded(1, TOO_LARGE),
            "query": lambda: inflight.begin_query(inflight.forwards[1]),
            "term": lambda: inflight.resolve_older(TERM + 1),
            "transfer": lambda: self.leadership.was_transferred.configure_mock(return_value=True),
            "deadline": lambda: inflight.check_deadlines(DEADLINE),
            "gave-up": lambda: inflight.leader_gave_up(inflight.forwards[1]),
        }
        for event in events.split():
            actions[event]()

    def state_of(self, client):
        if self.inflight.forwards:
            return self.inflight.forwards[1].awaiting.name
        if self.inflight.queue:
            return "queued"
        assert self.inflight.pending_bytes == 0
        [error] = client.replies
        return "unknown" if errors.is_outcome_unknown(error) else error


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ("other-link", "RESPONSE_OR_LOG"),
        ("term", "queued"),
        ("deadline", "unknown"),
        ("snapshot", "RESPONSE"),
        ("snapshot link", "unknown"),
        ("snapshot term", "unknown"),
        ("large", "RESPONSE"),
        ("large term", "unknown"),
        ("snapshot transfer term", "RESPONSE"),
        ("link", "LOG"),
        ("link term", "queued"),
        ("link snapshot", "unknown"),
        ("link large", "unknown"),
        ("link query link term", "LOG_OR_QUERY"),
        ("link query snapshot", "QUERY"),
    ],
)
def test_a_batch_of_a_node_that_follows_its_log(events, state):
    node = Node()
    client = node.forward()
    node.happen(events)
    assert node.state_of(client) == state
    assert node.inflight.needs_log == ("LOG" in state)


@pytest.mark.parametrize(("events", "state"), [("snapshot term", "RESPONSE_OR_QUERY"), ("link term", "QUERY")])
def test_a_batch_of_a_node_without_a_replica(events, state):
    node = Node(follows_log=False)
    client = node.forward()
    node.happen(events)
    assert node.state_of(client) == state


@pytest.mark.parametrize(
    ("events", "state"), [("deadline", "RESPONSE_OR_QUERY"), ("link deadline", "QUERY"), ("gave-up", "QUERY")]
)
def test_an_overdue_batch_is_queried_and_never_retried(events, state):
    node = Node()
    client = node.forward(tracks=True)
    node.happen(events)
    forward = node.inflight.forwards[1]
    node.inflight.delayed(forward, DEADLINE)
    assert forward.awaiting is Awaiting[state]
    node.inflight.reported_not_applied([1], lambda _term: False)
    assert (client.replies, node.inflight.queue) == ([errors.timeout(), NOT_RETRIED], [])


def test_only_a_tracked_batch_is_kept_when_its_leader_gives_up():
    for tracks in (True, False):
        node = Node()
        node.forward(tracks=tracks)
        assert node.inflight.leader_gave_up(node.inflight.forwards[1]) == tracks


def test_a_deposed_leader_forwards_nothing_until_its_own_proposals_have_an_outcome():
    node = Node()
    node.queue()
    node.inflight.proposed(11, Proposal(TERM, 0, node.inflight.take(100), None, None))
    node.queue()
    assert not node.inflight.has_capacity(TERM + 1, 0, 0)
    node.happen("term")
    assert node.inflight.has_capacity(TERM + 1, 0, 0)


def test_an_overdue_proposal_is_never_retried():
    node = Node()
    tracking, other = node.queue(tracks=True), node.queue()
    node.inflight.proposed(11, Proposal(TERM, 0, node.inflight.take(100), None, None))
    assert node.inflight.needs_log
    node.happen("deadline")
    assert not node.inflight.needs_log
    node.happen("term")
    assert (tracking.replies, other.replies) == ([errors.timeout(), NOT_RETRIED], [errors.timeout()])
    assert (node.inflight.queue, node.inflight.pending_bytes) == ([], 0)


@pytest.mark.parametrize("replies", [encode_replies([1]), TOO_LARGE])
def test_a_lost_batch_is_not_retried_after_a_later_one_was_applied(replies):
    node = Node()
    first = node.forward(1)
    node.happen("link")
    node.forward(2)
    node.inflight.complete_forwarded(2, replies)
    node.happen("term")
    assert (first.replies, node.inflight.queue) == ([NOT_RETRIED], [])


@pytest.mark.parametrize(("command", "is_retried"), [(b"HGETALL", True), (b"INCR", False)])
def test_reads_that_the_log_may_omit_are_retried_after_a_later_batch_was_applied(command, is_retried):
    node = Node()
    first, _ = node.forward(1), node.forward(2)
    batch = node.inflight.forwards[1].batch
    batch.runs, batch.may_be_cut = [Ops([[command, b"a"]])], True
    node.happen("link")
    node.inflight.complete_forwarded(2, encode_replies([1]))
    node.happen("term")
    assert (first.replies, node.inflight.queue) == (([], [batch]) if is_retried else ([NOT_RETRIED], []))


def test_a_batch_of_reads_is_not_overtaken_by_one_that_was_sent_before_it():
    node, reader = Node(), Client()
    node.forward(1)
    reads = ClientBatch([Ops([[b"HGETALL", b"a"]])], [(reader, 7)], [reader], DEADLINE, 5)
    node.inflight.put_back([reads])  # as for a read that the leader has found too slow
    node.inflight.forwarded(2, "a", TERM, 10)
    node.inflight.complete_forwarded(1, encode_replies([1]))
    node.happen("link term")
    assert (reader.replies, node.inflight.queue) == ([], [reads])


def test_a_batch_that_outlasts_several_leaders_eventually_fails():
    node = Node()
    client, inflight = node.queue(), node.inflight
    for lost in range(1, LEADERS_MAX + 1):
        inflight.forwarded(lost, "a", lost, 10)
        inflight.resolve_older(lost + 1)
        inflight.check_deadlines(lost - 0.5)
        inflight.postpone(lost + 1.0)
        assert (len(inflight.queue), client.replies) == (1, [])
    inflight.check_deadlines(LEADERS_MAX + 0.5)
    assert (inflight.queue, client.replies) == ([], [errors.cluster_down()])
