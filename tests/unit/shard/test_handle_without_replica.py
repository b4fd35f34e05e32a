"""The shard handle on a node that holds no replica of the shard."""

from __future__ import annotations

import pytest

from respkv.replies.reply import RespError
from respkv.shard.protocol.entry import encode_replies
from respkv.shard.protocol.messages import FORWARD, FORWARDED, NOT_APPLIED, READ, READ_DONE
from respkv.shard.protocol.runs import Ops, encode_runs
from tests.support.non_replica import Client, NonReplica, outcome

APPLIED, REFUSED, FAILED = 0, 1, 2


@pytest.fixture
def outside() -> NonReplica:
    return NonReplica()


def test_a_batch_goes_only_to_a_node_that_has_reported_that_it_leads(outside: NonReplica) -> None:
    first = outside.write(b"1")
    assert not outside.sent
    outside.confirm("a")
    assert [(peer, message[:2], message[3]) for peer, message in outside.sent] == [("a", (FORWARD, 0), 3)]
    outside.handle.inbox.receive("a", [FORWARDED, 0, outside.sent[0][1][2], REFUSED, ["c", 9]])
    second = outside.write(b"2")
    outside.confirm("c", 9)
    assert [(peer, message[3]) for peer, message in outside.sent] == [("a", 3), ("c", 9), ("c", 9)]
    assert outside.sent[1][1][4] == encode_runs([Ops([[b"ADD", b"1"]])]), "in their old order"
    outside.handle.inbox.receive("c", [FORWARDED, 0, outside.sent[1][1][2], APPLIED, [1]])
    outside.handle.inbox.receive("c", [FORWARDED, 0, outside.sent[2][1][2], APPLIED, [2]])
    assert (first.answers, second.answers) == ({0: 1}, {0: 2})
    assert outside.handle.pending_bytes == 0


def test_a_response_to_a_finished_request_is_ignored(outside: NonReplica) -> None:
    client = outside.write(b"1")
    outside.confirm("a")
    request = outside.sent[0][1][2]
    outside.run_iteration(6)
    assert outcome(client) == "TIMEOUT"
    for status, content in ((APPLIED, [1]), (REFUSED, None), (FAILED, RespError("ERR no"))):
        outside.handle.inbox.receive("a", [FORWARDED, 0, request, status, content])
    assert client.ended == 1
    assert outside.handle.pending_bytes == 0


def test_a_lost_link_redirects_reads_and_leaves_the_batch_to_a_query(outside: NonReplica) -> None:
    client = outside.write(b"1")
    outside.confirm("a")
    read = Client()
    outside.handle.read(read, 0, [b"READ"])
    outside.handle.pump()
    outside.links.discard("a")
    outside.handle.inbox.link_down("a")
    outside.run_iteration()
    assert [(peer, message[0]) for peer, message in outside.sent] == [("a", FORWARD), ("a", READ), ("b", READ)]
    outside.handle.inbox.receive("b", [READ_DONE, 0, outside.sent[-1][1][2], APPLIED, [7]])
    assert (read.answers, client.ended) == ({0: 7}, 0)
    outside.report("b", ("a", 3), (outside.sent[0][1][2], APPLIED, encode_replies([1])))
    assert client.answers == {0: 1}


def test_a_write_and_a_read_refused_together_skip_no_replica(outside: NonReplica) -> None:
    outside.handle.read(Client(), 0, [b"READ"])
    outside.write(b"1")
    outside.confirm("a")
    for kind, (_, message) in zip((READ_DONE, FORWARDED), outside.sent.copy(), strict=True):
        outside.handle.inbox.receive("a", [kind, 0, message[2], REFUSED, None])
    outside.handle.pump()
    outside.confirm("b", 4)
    assert [peer for peer, _ in outside.sent] == ["a", "a", "b", "b"]


def moved_on() -> tuple[NonReplica, Client]:
    """Sets up a batch in flight to `a`, which has just named `c` as the leader."""
    outside = NonReplica()
    client = outside.write(b"1")
    outside.confirm("a")
    outside.handle.read(Client(), 0, [b"READ"])
    outside.handle.pump()
    outside.handle.inbox.receive("a", [READ_DONE, 0, outside.sent[-1][1][2], REFUSED, ["c", 9]])
    outside.handle.pump()
    return outside, client


def test_a_batch_lost_with_a_former_leader_is_retried_before_later_ones() -> None:
    outside, first = moved_on()
    outside.links.discard("a")
    outside.handle.inbox.link_down("a")
    second, sent = outside.write(b"2"), len(outside.sent)
    outside.confirm("c", 9)
    assert len(outside.sent) == sent
    outside.report("c", ("c", 9), (outside.sent[0][1][2], NOT_APPLIED, b""))
    for number, (peer, message) in enumerate(outside.sent[sent:], 1):
        outside.handle.inbox.receive(peer, [FORWARDED, 0, message[2], APPLIED, [number]])
    assert (first.answers, second.answers, outside.handle.pending_bytes) == ({0: 1}, {0: 2}, 0)


def test_a_batch_survives_a_lost_link_to_another_presumed_leader() -> None:
    outside, client = moved_on()
    outside.links.discard("c")
    outside.handle.inbox.link_down("c")
    assert client.ended == 0
    outside.handle.inbox.receive("a", [FORWARDED, 0, outside.sent[0][1][2], APPLIED, [1]])
    assert outcome(client) == "applied"


def test_a_read_does_not_time_out_with_an_older_one_in_the_same_request(outside: NonReplica) -> None:
    old, new = Client(), Client()
    outside.handle.read(old, 0, [b"READ", b"1"])
    outside.run_iteration(outside.handle.batcher.timeout_s - 0.2)
    outside.links.discard("a")
    outside.handle.inbox.link_down("a")
    outside.handle.read(new, 0, [b"READ", b"2"])
    outside.handle.pump()
    outside.run_iteration(0.3)
    assert outcome(old) == "CLUSTERDOWN"
    assert new.ended == 0
    outside.handle.inbox.receive("b", [READ_DONE, 0, outside.sent[-1][1][2], APPLIED, [8, 7]])
    assert (old.ended, new.answers) == (1, {0: 7})


def test_a_read_is_not_answered_before_one_that_is_retried(outside: NonReplica) -> None:
    reads = [Client()]
    reads += [Client(reads[0]) for _ in range(3)]
    for number, read in enumerate(reads[:2]):
        outside.handle.read(read, 0, [b"READ", b"%d" % number])
    outside.handle.pump()
    outside.handle.read(reads[2], 0, [b"READ", b"2"])
    outside.handle.pump()
    assert [message[4] for _, message in outside.sent] == [[[b"READ", b"0"], [b"READ", b"1"]]]
    # The second reply did not fit.
    outside.handle.inbox.receive("a", [READ_DONE, 0, outside.sent[-1][1][2], APPLIED, [0]])
    outside.handle.pump()
    outside.handle.read(reads[3], 0, [b"READ", b"3"])
    outside.handle.pump()
    assert [message[4] for _, message in outside.sent[1:]] == [[[b"READ", b"1"], [b"READ", b"2"]]]
    outside.handle.inbox.receive("a", [READ_DONE, 0, outside.sent[-1][1][2], REFUSED, ["c", 9]])
    outside.handle.pump()
    assert (outside.sent[2][0], outside.sent[2][1][4]) == ("c", [[b"READ", b"1"], [b"READ", b"2"], [b"READ", b"3"]])
    # That request has completed.
    outside.handle.inbox.receive("a", [READ_DONE, 0, outside.sent[1][1][2], APPLIED, [8, 8]])
    outside.handle.inbox.receive("c", [READ_DONE, 0, outside.sent[2][1][2], APPLIED, [1, 2, 3]])
    assert [read.answers for read in reads] == [{0: 0}, {0: 1}, {0: 2}, {0: 3}]


def test_a_read_cut_from_a_response_does_not_see_the_following_write(outside: NonReplica) -> None:
    first, second = Client(), Client()
    for client in (first, second):
        outside.handle.read(client, 0, [b"READ"])
    outside.handle.pump()
    outside.handle.write(behind := Client(second), 0, [b"ADD", b"3"])
    outside.handle.pump()
    outside.confirm("a")
    (_, asked), (_, forwarded) = outside.sent
    assert forwarded[4] == encode_runs([Ops([[b"READ"]]), Ops([[b"ADD", b"3"]])])
    outside.handle.inbox.receive("a", [READ_DONE, 0, asked[2], APPLIED, [0]])
    assert (first.answers, second.ended) == ({0: 0}, 0)
    outside.handle.inbox.receive("a", [FORWARDED, 0, forwarded[2], APPLIED, [0, 1]])
    assert (second.answers, behind.answers) == ({0: 0}, {0: 1})


def test_unanswered_reads_are_sent_to_the_next_leader(outside: NonReplica) -> None:
    first, second = Client(), Client()
    outside.handle.read(first, 0, [b"READ", b"1"])
    outside.handle.pump()
    outside.handle.leadership.refused("a", ["b", 7])
    outside.handle.read(second, 0, [b"READ", b"2"])
    outside.handle.pump()
    assert (outside.sent[1][0], outside.sent[1][1][4]) == ("b", [[b"READ", b"1"], [b"READ", b"2"]])
    outside.handle.inbox.receive("a", [READ_DONE, 0, outside.sent[0][1][2], APPLIED, [8]])
    outside.handle.inbox.receive("b", [READ_DONE, 0, outside.sent[1][1][2], APPLIED, [1, 2]])
    assert (first.answers, second.answers) == ({0: 1}, {0: 2})


def test_an_unreachable_node_is_skipped(outside: NonReplica) -> None:
    outside.links = {"c"}
    client = outside.write(b"1")
    for _ in range(4):
        outside.run_iteration()
    assert set(outside.queried) == {"c"}
    outside.report("c", ("a", 3))  # `c` still takes `a` for the leader
    for _ in range(4):
        outside.run_iteration()
    outside.confirm("c", 4)
    ((peer, message),) = outside.sent
    outside.handle.inbox.receive(peer, [FORWARDED, 0, message[2], APPLIED, [1]])
    assert outcome(client) == "applied"


def test_a_write_fails_as_not_applied_if_no_replica_is_reachable(outside: NonReplica) -> None:
    outside.links = set()
    client = outside.write(b"1")
    for _ in range(60):
        outside.run_iteration()
    assert outcome(client) == "CLUSTERDOWN"
    assert outside.handle.pending_bytes == 0
