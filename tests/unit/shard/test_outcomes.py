"""Outcome queries between a node without a replica and a simulated Raft group."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from respkv import errors
from respkv.cluster.codec import decode, encode
from respkv.cluster.map import FIRST_VERSION, NEWEST_VERSION
from respkv.cluster.topology import Shard
from respkv.net.schema import BadMessage
from respkv.raft import chunking, group
from respkv.raft.group import Clock
from respkv.raft.messages import ACK, APPEND, REPLICA_KIND_MAX
from respkv.reply import Reply, Simple
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batcher import TrackedCaller
from respkv.shard.pipeline.forward_client import SCRIPTS_MAX
from respkv.shard.pipeline.inflight import IN_FLIGHT_MAX
from respkv.shard.protocol import entry
from respkv.shard.protocol.blocking import UNKNOWN, WAITING, Block
from respkv.shard.protocol.entry import Origin, encode_entry, encode_replies
from respkv.shard.protocol.large_values import LARGE_BYTES
from respkv.shard.protocol.messages import APPLIED, FORWARD, FORWARDED, OUTCOME_QUERY, OUTCOME_REPORT, REFUSED, parse
from respkv.shard.protocol.runs import decode_runs
from tests.support.raft_world import Client, World, WorldNode, writes
from tests.support.worlds import outcome

LATENCY_S = 0.001
TICK_S = 0.1
BLPOP = [b"BLPOP", b"jobs", b"0"]


class Cluster(World):
    """Replicas on a, b, c and so on, and the shard handle `x` of a node without a replica. Node a leads at first.

    Attributes:
        versions: the cluster version of each node that is connected to x.
        dropped: the kinds of message that are lost between x and a. Such messages are collected in `lost`.
        sent_by_x: the receiver and the content of every message that x has sent.
    """

    def __init__(self, root: Path, size: int = 3) -> None:
        self.dropped: set[int] = set()
        self.lost: list[Any] = []
        self.sent_by_x: list[tuple[str, Any]] = []
        self.versions = dict.fromkeys("abcde"[:size], NEWEST_VERSION)
        super().__init__(root, size, handles=True)
        self.timeout_s = 10.0
        self.start_x()
        self._tick_x()
        assert self.leader().name == "a"

    def start_x(self) -> None:
        def wake() -> None:
            self.after(0.0, self.x.pump)

        shard = Shard(0, (), tuple(self.names))
        self.x = ShardHandle(shard, "x", send=self._send_from_x, wake=wake, now=lambda: self.now)
        self.x.timeout_s = self.timeout_s
        self.x.hooks.peer_version = lambda peer: self.versions.get(peer, 0)

    def _tick_x(self) -> None:
        self.x.tick()
        self.after(TICK_S, self._tick_x)

    def _send_from_x(self, peer: str, message: Any) -> bool:
        if peer in self.versions:
            self.sent_by_x.append((peer, message))
            self._transmit(peer, message, partial(self.nodes[peer].receive, "x"))
        return peer in self.versions

    def _transmit(self, peer: str, message: Any, receive: Any) -> None:
        def deliver() -> None:
            if peer in self.versions and self.nodes[peer].up:
                receive(decode(encode(message)))

        if peer == "a" and message[0] in self.dropped:
            self.lost.append(message)
        else:
            self.after(LATENCY_S, deliver)

    def has_link(self, one: str, other: str) -> bool:
        return one in self.versions if other == "x" else super().has_link(one, other)

    def post(self, source: str, target: str, message: Any) -> None:
        if target == "x":
            self._transmit(source, message, partial(self.x.receive, source))
        else:
            super().post(source, target, message)

    def disconnect(self, name: str) -> None:
        del self.versions[name]
        self.x.link_lost(name)

    def reconnect(self, name: str) -> None:
        self.disconnect(name)
        self.dropped.clear()
        self.versions[name] = NEWEST_VERSION

    def kill(self, name: str) -> None:
        self.nodes[name].crash()
        self.disconnect(name)

    def submit(self, key: bytes, *, lose: int | None = None, command: bytes = b"ADD", size: int = 10) -> Client:
        """Writes `key` through x and lets 50 ms pass. From now on, messages of the kind `lose` are lost."""
        if lose is not None:
            self.dropped.add(lose)
        client = Client("x", [key])
        client.size = size
        self.x.write(client, 0, [command, key])
        self.run(0.05)
        return client

    def finish(self, *clients: Client) -> list[bytes]:
        """Waits until `clients` have their replies, and returns all keys that the shard has written, in order."""
        self.run_until(lambda: all(client.ended for client in clients), 2 * self.timeout_s)
        self.settle(0.3)
        assert (self.x.pending_bytes, self.x.inflight.forwards) == (0, {})
        return self.leader().machine.ops

    def forwards(self) -> list[Any]:
        return [message for _, message in self.sent_by_x if message[0] == FORWARD]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    monkeypatch.setattr(Clock, "now", Clock.now)
    made = Cluster(tmp_path, getattr(request, "param", 3))
    yield made
    made.close()


def trim(*nodes: WorldNode) -> None:
    for node in nodes:
        node.group.log.trim(node.group.applied)


# --- overdue batches ---


def tracked(handle: ShardHandle, key: bytes) -> list[tuple[str, Any]]:
    """Writes `key` with a `TrackedCaller`, and returns the list that receives its callbacks' names and arguments."""
    calls: list[tuple[str, Any]] = []
    callbacks = [lambda value, name=name: calls.append((name, value)) for name in ("reply", "failure", "overdue")]
    handle.write(TrackedCaller(None, *callbacks), 0, [b"ADD", key])
    return calls


@pytest.mark.parametrize("through", ["a", "b", "x"])
@pytest.mark.parametrize("is_applied", [True, False])
def test_a_tracked_caller_learns_the_outcome_of_an_entry_that_is_not_committed_in_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, through: str, is_applied: bool
) -> None:
    for node in cluster.nodes.values():
        node.handle.timeout_s = 0.1
        node.handle.hooks.peer_version = lambda _peer: NEWEST_VERSION
    handle = cluster.x if through == "x" else cluster.nodes[through].handle
    post, other = cluster.post, Client(through, [b"other"])

    def post_without_entries(source: str, target: str, message: Any) -> None:
        if source != "a" or message[0] > REPLICA_KIND_MAX or message[0] == FORWARDED:
            post(source, target, message)

    monkeypatch.setattr(cluster, "post", post_without_entries)
    calls = tracked(handle, b"1")
    handle.write(other, 0, [b"ADD", b"other"])
    cluster.run_until(lambda: other.ended)
    assert (calls, other.answers[0]) == ([("overdue", errors.timeout())], errors.timeout())
    if not is_applied:
        cluster.run_until(lambda: any(node.name != "a" for node in cluster.leaders_now()))
    monkeypatch.setattr(cluster, "post", post)
    cluster.run_until(lambda: len(calls) == 2)
    cluster.settle(0.5)
    assert calls[1][0] == ("reply" if is_applied else "failure")
    assert is_applied or calls[1][1].text.startswith("CLUSTERDOWN")
    assert cluster.leader().machine.ops.count(b"1") == is_applied
    assert (handle.pending_bytes, handle.inflight.forwards) == (0, {})


@pytest.mark.parametrize("version", [NEWEST_VERSION, FIRST_VERSION])
def test_a_follower_asks_its_leader_for_an_overdue_batch_that_was_lost_with_the_link(
    cluster: Cluster, version: int
) -> None:
    handle = cluster.nodes["b"].handle
    handle.timeout_s = 0.1
    calls = tracked(handle, b"1")
    # The leader counts as disconnected until the batch is overdue.
    handle.hooks.peer_version = lambda peer: version * bool(calls) if peer == "a" else NEWEST_VERSION
    cluster.run_until(lambda: bool(handle.inflight.forwards) or handle.pump())
    cluster.relink("a", "b")
    cluster.run_until(lambda: len(calls) == 2)
    assert calls[1][1].text.startswith("CLUSTERDOWN" if version == NEWEST_VERSION else "TIMEOUT")
    assert (cluster.leader().name, cluster.leader().machine.ops, handle.inflight.forwards) == ("a", [], {})


# --- batches ---


@pytest.mark.parametrize("failure", ["killed", "silent", "reconnected"])
def test_applied_batches_get_their_replies_and_the_others_are_retried_in_order(cluster: Cluster, failure: str) -> None:
    clients = [cluster.submit(b"1", lose=FORWARDED), cluster.submit(b"2", lose=FORWARD)]
    assert len(cluster.x.inflight.forwards) == 2
    if failure == "killed":
        cluster.kill("a")
    elif failure == "silent":
        cluster.nodes["a"].crash()
    else:
        cluster.reconnect("a")
    clients += [cluster.submit(b"3", size=100), cluster.submit(b"4", size=1000)]  # large enough to be sent at once
    assert cluster.finish(*clients) == [b"1", b"2", b"3", b"4"]
    assert [client.answers for client in clients] == [{0: 1}, {0: 2}, {0: 3}, {0: 4}]


def test_several_batches_are_in_flight_up_to_the_limit(cluster: Cluster) -> None:
    cluster.dropped.add(FORWARDED)
    for size in range(IN_FLIGHT_MAX + 1):
        cluster.x.write(Client("x", [b"k"] * 2**size), 0, [b"ADD", b"k"])
        cluster.run(0.02)
    assert [message[3] for message in cluster.forwards()] == [cluster.leader().group.term] * IN_FLIGHT_MAX


@pytest.mark.parametrize("is_reelected", [False, True])
def test_a_delayed_batch_is_refused_after_it_was_reported_as_not_applied(cluster: Cluster, is_reelected: bool) -> None:
    client = cluster.submit(b"1", lose=FORWARD)
    if is_reelected:
        for name in "ba":
            cluster.leader().group.transfer(name)
            cluster.run_until(lambda name=name: cluster.nodes[name].group.readable)
    cluster.reconnect("a")
    assert cluster.finish(client) == [b"1"]
    (delayed,) = cluster.lost
    cluster.nodes["a"].receive("x", decode(encode(delayed)))
    assert cluster.finish(client) == [b"1"]


@pytest.mark.parametrize("state", ["proposed", "queued", "timed out at the leader"])
def test_a_batch_that_the_leader_may_still_apply_is_not_retried(cluster: Cluster, state: str) -> None:
    leader = cluster.leader()
    leader.handle.timeout_s = 0.01 if state == "timed out at the leader" else 10.0
    cluster.intercept = lambda _source, _target, message: message[0] != ACK
    earlier = [b"0"] if state == "queued" else []
    if earlier:
        writes(cluster, leader, earlier)
    client = cluster.submit(b"1", lose=FORWARDED)
    cluster.reconnect("a")
    cluster.run(2 * TICK_S)
    assert (client.ended, len(cluster.forwards())) == (0, 1)
    cluster.intercept = lambda *_: True
    assert cluster.finish(client) == [*earlier, b"1"]
    assert outcome(client) == "applied"


@pytest.mark.parametrize("state", ["executing", "partly appended"])
def test_the_leader_gives_no_outcome_while_an_entry_is_being_built(cluster: Cluster, state: str) -> None:
    leader = cluster.leader()
    cluster.submit(b"1", lose=FORWARD)
    (forward,) = cluster.lost
    if state == "executing":
        leader.handle.receive("x", decode(encode(forward)))
        leader.handle.leader_role._running = [leader.handle.inflight.queue.pop()]
    else:
        leader.group.propose_large(chunking.Body([1], [b"x"]), b"head")
    cluster.dropped.add(OUTCOME_REPORT)
    leader.handle.receive("x", [OUTCOME_QUERY, 0, [[forward[2], forward[3], leader.group.applied]], []])
    report = parse(decode(encode(cluster.lost[-1])))
    assert (report.leader, report.batches) == (("a", forward[3]), [])


def test_a_batch_is_not_retried_while_a_later_one_is_undecided(cluster: Cluster) -> None:
    first = cluster.submit(b"1", lose=FORWARD)  # as if the leader had rejected it
    cluster.dropped.clear()
    cluster.intercept = lambda _source, _target, message: message[0] != ACK
    second = cluster.submit(b"2")
    cluster.reconnect("a")
    cluster.run(1.5 * TICK_S)
    cluster.intercept = lambda *_: True
    assert cluster.finish(first, second) == [b"2"]
    assert (outcome(first), outcome(second)) == ("CLUSTERDOWN", "applied")


def test_an_uncommitted_entry_of_an_isolated_leader_is_not_taken_for_applied(cluster: Cluster) -> None:
    cluster.isolate("a", notice=False)
    client = cluster.submit(b"1", lose=FORWARDED)
    assert cluster.nodes["a"].handle.inflight.proposals
    assert cluster.finish(client) == [b"1"]
    assert cluster.leader().name != "a"


@pytest.mark.parametrize("cluster", [5], indirect=True)
def test_the_outcome_survives_several_failovers(cluster: Cluster) -> None:
    clients = [cluster.submit(b"1", lose=FORWARDED), cluster.submit(b"2", lose=FORWARD)]
    for name in cluster.names:
        cluster.disconnect(name)
    for _ in range(2):
        cluster.leader().crash()
    cluster.leader()
    cluster.versions = {name: NEWEST_VERSION for name, node in cluster.nodes.items() if node.up}
    assert cluster.finish(*clients) == [b"1", b"2"]
    assert [client.answers for client in clients] == [{0: 1}, {0: 2}]


def test_a_request_number_from_before_a_restart_does_not_match(cluster: Cluster) -> None:
    number = cluster.x.forwarding._request
    cluster.finish(cluster.submit(b"old"))
    cluster.start_x()
    cluster.x.forwarding._request = number
    client = cluster.submit(b"new", lose=FORWARD)
    assert len({message[2] for message in cluster.forwards()}) == 1
    cluster.kill("a")
    assert cluster.finish(client) == [b"old", b"new"]


def test_a_batch_times_out_without_a_retry_if_every_log_has_lost_its_entry(cluster: Cluster) -> None:
    client = cluster.submit(b"1", lose=FORWARDED)
    cluster.run_until(lambda: all(node.machine.ops for node in cluster.nodes.values()))
    trim(*cluster.nodes.values())
    cluster.kill("a")
    later = cluster.submit(b"2")
    assert cluster.finish(client, later) == [b"1", b"2"]
    assert (outcome(client), outcome(later)) == ("TIMEOUT", "applied")


def test_a_follower_supplies_the_outcome_if_the_new_leader_started_from_a_snapshot(cluster: Cluster) -> None:
    cluster.partition("ac", "b")
    client = cluster.submit(b"1", lose=FORWARDED)
    for name in cluster.names:
        cluster.disconnect(name)
    cluster.nodes["b"].install_from(cluster.nodes["a"])
    cluster.heal()
    cluster.settle(0.3)
    cluster.nodes["a"].group.transfer("b")
    cluster.run_until(lambda: cluster.nodes["b"].group.readable)
    cluster.nodes["a"].crash()
    cluster.versions["b"] = NEWEST_VERSION
    cluster.run(2 * TICK_S)
    assert client.ended == 0
    cluster.versions["c"] = NEWEST_VERSION
    assert cluster.finish(client) == [b"1"]
    assert client.answers == {0: 1}


def test_trimming_while_the_node_is_idle_loses_no_evidence(cluster: Cluster) -> None:
    cluster.finish(cluster.submit(b"1"))
    writes(cluster, cluster.leader(), [b"2"])
    cluster.run(1.0)
    trim(*cluster.nodes.values())
    client = cluster.submit(b"3", lose=FORWARD)
    cluster.kill("a")
    assert cluster.finish(client) == [b"1", b"2", b"3"]


def test_a_batch_whose_replies_are_not_in_the_log_is_not_retried(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(entry, "REPLIES_BYTES_MAX", 1)
    client = cluster.submit(b"1", lose=FORWARDED)
    cluster.kill("a")
    assert cluster.finish(client) == [b"1"]
    assert outcome(client) == "TIMEOUT"


@pytest.mark.parametrize("key_bytes", [200, LARGE_BYTES + 1])
def test_a_chunked_entry_is_found(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, key_bytes: int) -> None:
    if key_bytes < LARGE_BYTES:  # the whole entry is chunked, including its list of requests
        monkeypatch.setattr(group, "PIECE_BYTES", 100)
        monkeypatch.setattr(chunking, "PIECE_BYTES", 100)
    client = cluster.submit(b"k" * key_bytes, lose=FORWARDED)
    assert cluster.leader().group.log[-1][0][0] == chunking.LAST
    cluster.kill("a")
    assert len(cluster.finish(client)) == 1
    assert client.answers == {0: 1}


def test_a_batch_is_not_retried_after_a_later_one_was_applied(cluster: Cluster) -> None:
    first = cluster.submit(b"1", lose=FORWARD)  # as if the leader had rejected it
    cluster.dropped = {FORWARDED}
    second = cluster.submit(b"2")
    cluster.kill("a")
    assert cluster.finish(first, second) == [b"2"]
    assert (outcome(first), outcome(second)) == ("CLUSTERDOWN", "applied")


@pytest.mark.parametrize("is_link_closed", [True, False])
def test_a_script_is_retried_unless_it_may_have_made_the_leader_hang(cluster: Cluster, is_link_closed: bool) -> None:
    client = cluster.submit(b"1", lose=FORWARD, command=b"EVAL")
    cluster.nodes["a"].crash()
    if is_link_closed:
        cluster.disconnect("a")
    cluster.finish(client)
    assert client.answers == {0: 1 if is_link_closed else errors.script_lost()}


def test_the_parts_of_a_split_batch_are_retried_in_order(cluster: Cluster) -> None:
    keys = [b"%d" % number for number in range(2 * SCRIPTS_MAX)]
    client = Client("x", keys)
    client.size = 0
    cluster.dropped.add(FORWARD)
    cluster.x.write_all(client, range(len(keys)), [[b"EVAL", key] for key in keys])
    cluster.run(0.05)
    cluster.dropped.clear()
    assert len(cluster.lost) == 2
    for message in cluster.lost:
        cluster.x.receive("a", [FORWARDED, 0, message[2], REFUSED, ["a", message[3]]])
    assert cluster.finish(client) == keys


def test_a_read_moves_on_from_a_silent_leader(cluster: Cluster) -> None:
    cluster.nodes["a"].crash()
    client = Client("x", [b"r"])
    cluster.x.read(client, 0, [b"READ"])
    cluster.finish(client)
    assert client.answers == {0: 0}


# --- older releases and invalid reports ---


@pytest.mark.parametrize("old", ["abc", "bc", "b"])
def test_older_releases_are_never_queried(cluster: Cluster, old: str) -> None:
    cluster.versions |= dict.fromkeys(old, FIRST_VERSION)
    client = cluster.submit(b"1", lose=FORWARDED)
    cluster.kill("a")
    later = cluster.submit(b"2")
    assert cluster.finish(client, later) == [b"1", b"2"]
    assert outcome(client) == ("applied" if old == "b" else "TIMEOUT")
    assert not [peer for peer, message in cluster.sent_by_x if message[0] == OUTCOME_QUERY and peer in old]


@pytest.mark.parametrize("replies", [b"\xc1", encode(1), encode([1, 2]), encode([Simple(b"a\r\nb")])])
def test_a_report_with_invalid_replies_changes_nothing(cluster: Cluster, replies: bytes) -> None:
    client = cluster.submit(b"1", lose=FORWARDED)
    (request,) = cluster.x.inflight.forwards
    with pytest.raises(BadMessage):
        cluster.x.receive("b", [OUTCOME_REPORT, 0, None, 5, -1, [[request, APPLIED, replies]], []])
    assert (client.ended, list(cluster.x.inflight.forwards)) == (0, [request])


# --- blocked clients ---


def respond(cluster: Cluster, reply: Any) -> None:
    """Answers the last forwarded batch in place of the leader, whose stub state machine has no wait queues."""
    cluster.run(0.02)
    cluster.x.receive("a", [FORWARDED, 0, cluster.forwards()[-1][2], APPLIED, [reply]])


@pytest.mark.parametrize("evidence", ["served", "not served", "trimmed"])
def test_the_log_shows_what_a_leader_has_forgotten_about_a_blocked_client(cluster: Cluster, evidence: str) -> None:
    leader, answers = cluster.leader(), list[Reply]()
    cluster.dropped.add(FORWARD)
    number = cluster.x.blocked.block(None, 1, BLPOP, answers.append).number
    respond(cluster, [WAITING, leader.group.applied, *BLPOP])
    origin = Origin("y" if evidence == "not served" else "x", -number, encode_replies([[b"jobs", b"job"]]))
    index = cluster.write(encode_entry(1, [origin], [])[1:])
    cluster.settle(0.3)
    if evidence == "trimmed":
        trim(*cluster.nodes.values())
    cluster.x.blocked.register_again()
    respond(cluster, UNKNOWN)
    cluster.run(1.5 if evidence == "trimmed" else 2 * TICK_S)
    if evidence == "served":
        assert answers == [[b"jobs", b"job"]]
    elif evidence == "trimmed":
        assert answers == [errors.timeout("an earlier leader may have served this client")]
    else:
        (run,) = decode_runs(cluster.forwards()[-1][4])
        assert (answers, Block.decode(run.commands[0]).known) == ([], index)
    assert not cluster.x.blocked.unresolved


def test_a_response_does_not_overtake_an_earlier_one_that_was_lost(cluster: Cluster) -> None:
    """Otherwise the withdrawal of a blocked client could end it before the element popped for it arrives."""
    first, second = cluster.submit(b"1", lose=FORWARDED), cluster.submit(b"2")
    cluster.reconnect("a")
    cluster.x.receive("a", decode(encode(cluster.lost[1])))
    assert second.ended == 0
    cluster.finish(first, second)
    assert (first.answers, second.answers) == ({0: 1}, {0: 2})


# --- a node with a replica ---


@pytest.mark.parametrize("has_later_write", [False, True])
def test_a_batch_lost_with_the_link_to_a_lasting_leader_is_retried_once(
    cluster: Cluster, has_later_write: bool
) -> None:
    follower = cluster.nodes["b"]
    cluster.settle(0.3)
    follower.handle.hooks.peer_version = lambda _peer: NEWEST_VERSION
    term = cluster.leader().group.term
    clients = []
    for keys, lost in (([b"1"], {FORWARDED, APPEND}), ([b"2", b"3"], {FORWARD, APPEND})):
        cluster.intercept = lambda source, target, message, lost=lost: "c" in (source, target) or message[0] not in lost
        clients.append(writes(cluster, follower, keys))
        cluster.run(0.02)
    assert len(follower.handle.inflight.forwards) == 2
    cluster.intercept = lambda source, target, message: True
    cluster.relink("a", "b")
    if has_later_write:
        clients.append(writes(cluster, follower, [b"4"] * 10))
    assert cluster.finish(*clients) == [b"1", b"2", b"3", *[b"4"] * 10 * has_later_write]
    assert {outcome(client) for client in clients} == {"applied"}
    assert cluster.leader().group.term == term
