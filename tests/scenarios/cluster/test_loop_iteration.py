"""One loop iteration of a node: what is batched and synced by its end, and the order of syncs, replies and applies."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.system import bucket_of
from respkv.node.journal_sync import INLINE_SYNC_BYTES_MAX
from respkv.raft.messages import ACK
from respkv.shard.pipeline import applier
from respkv.shard.pipeline.callers import Caller
from respkv.shard.protocol import validation
from respkv.shard.protocol.entry import decode_entry
from tests.sim.cluster import Sim
from tests.sim.executions import submit
from tests.sim.node import SimNode


class RecordingCaller(Caller):
    """Takes the place of a client's connection, for several commands within one loop iteration."""

    def __init__(self) -> None:
        super().__init__()
        self.replies: list[Any] = []
        self.is_done = False

    def put(self, token: int, value: Any) -> None:
        self.replies.append(value)

    def done(self) -> None:
        self.is_done = True


def sync_inline(node: SimNode) -> None:
    """Makes the node's disk count as fast, so that every sync that may run on the event loop does."""
    syncer = node.core.journal_sync.syncer
    syncer.request_inline = lambda *request: setattr(syncer, "_inline", request)


@pytest.fixture
def sim() -> Iterator[Sim]:
    """One idle node with a fast disk."""
    with Sim(nodes=1) as sim:
        sim.run(0.1)
        sync_inline(sim["a"])
        yield sim


def run_iteration(sim: Sim) -> None:
    sim.act("a", sim["a"].core.scheduler.run)


def before(target: object, method: str, action: Callable[..., object]) -> None:
    """Makes each call of a method call `action` first, with the same arguments."""
    original = getattr(target, method)
    setattr(target, method, lambda *args: (action(*args), original(*args))[1])


def record(events: list[str], **methods: tuple[object, str]) -> None:
    """Appends the keyword to `events` whenever its method is called."""
    for event, (target, method) in methods.items():
        before(target, method, lambda *_, event=event: events.append(event))


# --- syncs


@pytest.mark.parametrize(("key_bytes", "at_once"), [(1, True), (INLINE_SYNC_BYTES_MAX, False)])
def test_small_writes_to_a_fast_disk_are_synced_within_the_loop_iteration(
    sim: Sim, key_bytes: int, at_once: bool
) -> None:
    node, replies = sim["a"].core, submit(sim, "a", [b"INCR", b"k" * key_bytes])
    run_iteration(sim)
    assert (node.journal.synced == node.journal.sequence) is at_once
    assert bool(replies) is at_once  # a single node also replies within the iteration
    assert not (at_once and node.scheduler._dirty)
    assert sim.run_until(lambda: replies) == [1]


def test_a_write_that_arrives_during_a_sync_waits_for_the_next_iteration(sim: Sim) -> None:
    first, later = submit(sim, "a", "INCR a"), []
    before(sim["a"].core.journal_sync.syncer, "_sync", lambda *_: later or later.append(submit(sim, "a", "INCR a")))
    run_iteration(sim)
    [second] = later
    assert (first, second) == ([1], [])
    assert sim.run_until(lambda: second) == [2]


def test_a_write_to_a_remote_shard_that_arrives_during_a_sync_is_forwarded_at_once() -> None:
    with Sim(nodes=2, shards=2, replicas=1) as sim:
        node, caller = sim["a"].core, RecordingCaller()
        [remote], [local] = node.scheduler.remote.values(), node.replicas.values()
        incr = [b"INCR", sim.keys_of_shard(remote.shard)[0].encode()]
        assert sim.call("a", incr) == 1  # the first write waits for the leader's log position
        sync_inline(sim["a"])
        before(node.journal_sync.syncer, "_sync", lambda *_: remote.write(caller, 0, incr))
        sim.act("a", lambda: local.handle.submit([b"INCR", sim.keys_of_shard(local.shard.id)[0].encode()]))
        sim.run_until(lambda: remote.batcher.batched)
        sim.run(0)
        assert not remote.batcher.batched


def test_a_replica_that_a_reply_wakes_after_a_sync_runs_again(sim: Sim) -> None:
    handle = sim.handle("a")
    sim.act("a", lambda: handle.submit([b"INCR", b"key"], lambda _reply: handle.wake()))
    run_iteration(sim)
    assert sim.replica("a").dirty


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_write_causes_no_iteration_without_work(nodes: int) -> None:
    with Sim(nodes=nodes) as sim:
        client = sim.connect("a")
        assert client("INCR key") == 1
        sim.wait_caught_up()
        node, events = sim["a"].core, []
        record(events, began=(node.server, "begin_iteration"), pumped=(sim.replica("a"), "pump"))
        assert client("INCR key") == 2
        sim.run(0.0001)
        assert events == ["began", "pumped"] * (len(events) // 2)


@pytest.mark.parametrize("command", ["GET", "INCR"])
def test_a_forwarded_command_involves_no_other_shard_and_no_journal(command: str) -> None:
    with Sim(nodes=3, shards=3, replicas=1) as sim:
        node, events = sim["a"].core, []
        used, unused = node.scheduler.remote.values()
        client, [key] = sim.connect("a"), sim.keys_of_shard(used.shard)
        sim.run(0.1)
        record(events, pumped=(unused, "pump"), flushed=(node.journal_sync, "flush"))
        for _ in range(10):
            client(f"{command} {key}")
        assert len(events) < 5  # the timers may cause a few


def test_a_forwarded_read_does_not_involve_the_local_replica() -> None:
    with Sim() as sim:
        client, events = sim.connect("b"), []
        record(events, pumped=(sim.replica("b"), "pump"))
        assert [client("GET k") for _ in range(20)] == [None] * 20
        assert len(events) < 10  # heartbeats cause a few


def test_appendfsync_no_skips_the_sync_in_the_loop_iteration(sim: Sim) -> None:
    client, journal = sim.client("a"), sim["a"].journal
    for policy in ("no", "always", "no"):
        client.config_set("appendfsync", policy)
        synced = journal.synced
        client.incr("key")
        assert journal.synced == (journal.sequence if policy == "always" else synced)
        assert synced < journal.sequence


def test_a_follower_with_a_fast_disk_acknowledges_an_entry_in_the_same_iteration() -> None:
    with Sim() as sim:
        sim.run(0.1)
        follower, index = sim["b"].core, sim.replica("a").group.log.last_index + 1
        sync_inline(sim["b"])
        steps: dict[str, int] = {}  # the simulation runs one callback per step

        def note_entry() -> None:
            if follower.replicas[0].group.log.last_index == index:
                steps.setdefault("written", sim.world.steps)

        def note_acknowledgement() -> None:
            if any(message[0] == ACK and message[3] == index + 1 for message in follower.peers.queued("a")):
                steps.setdefault("acknowledged", sim.world.steps)

        before(follower.journal, "flush", note_entry)
        before(follower.journal_sync.syncer, "_sync", lambda *_: steps.setdefault("synced", sim.world.steps))
        before(follower.peers, "flush", note_acknowledgement)
        submit(sim, "a", [b"INCR", b"k" * (64 << 10)])
        sim.run_until(lambda: "acknowledged" in steps)
        assert list(steps) == ["written", "synced", "acknowledged"]
        assert len(set(steps.values())) == 1


def test_a_follower_acknowledges_an_entry_before_it_records_the_duration_of_the_sync() -> None:
    with Sim() as sim:
        sim.run(0.1)
        follower, unsent = sim["b"].core, []
        sync_inline(sim["b"])
        before(follower.journal_sync.syncer, "record", lambda _: unsent.append(follower.peers.queued("a")))
        submit(sim, "a", "INCR key")
        assert sim.run_until(lambda: unsent) == [[]]


def test_an_iteration_that_only_commits_does_not_involve_the_journal() -> None:
    with Sim() as sim:
        sim.run(0.1)
        leader, events = sim["a"].core, []
        record(events, flushed=(leader.journal_sync, "flush"), synced=(leader.journal_sync.syncer, "sync_inline"))
        assert sim.call("a", "INCR key") == 1
        assert events == ["flushed", "synced"]


# --- replies


def test_the_only_replica_responds_to_a_forwarded_write_in_the_iteration_that_syncs_it() -> None:
    with Sim(nodes=2, replicas=1) as sim:
        sim.call("b", "INCR key")
        sync_inline(sim["a"])
        journal, peers = sim["a"].journal, sim["a"].core.peers
        synced, client = journal.synced, sim.send("b", "INCR key")
        sim.run_until(lambda: journal.synced > synced)
        assert not peers.queued("b")
        assert client.reply() == 2


def test_a_put_is_acknowledged_after_the_sync_and_before_it_is_applied(sim: Sim) -> None:
    node, handle, caller, events = sim["a"].core, sim.handle("a"), RecordingCaller(), []
    record(
        events,
        synced=(node.journal_sync.syncer, "_sync"),
        sent=(node.server, "send_replies"),
        applied=(handle.attachment.applier, "apply"),
        answered=(caller, "done"),
    )
    sim.act("a", lambda: handle.batcher.set_all(caller, [0], [[b"SET", b"key", b"value"]]))
    run_iteration(sim)
    assert events == ["sent", "synced", "answered", "sent", "applied", "sent"]
    assert sim.act("a", lambda: handle.state.get_plain(bucket_of(b"key"), b"key")) == b"value"
    assert handle.leadership.group.lease_until > sim["a"].clock()  # the lease is valid after the apply


@pytest.mark.parametrize("own", [True, False])
def test_cache_invalidations_are_sent_no_later_than_the_write_is_acknowledged(sim: Sim, own: bool) -> None:
    invalidation, sent = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$3\r\nkey\r\n", []
    caching, writer = sim.send("a", "HELLO 3", "CLIENT TRACKING ON", "GET key"), sim["a"].server.writer
    assert caching.replies(3)[1:] == [b"OK", None]
    before(writer, "send_queued", lambda: sent.extend(data for _, data in writer.queued))
    assert (caching if own else sim.connect("a"))("SET key value") == b"OK"
    assert sent == ([b"+OK\r\n" + invalidation] if own else [invalidation, b"+OK\r\n"])


@pytest.mark.parametrize("is_suspended", [True, False])
def test_replies_are_sent_before_a_suspended_execution_resumes(sim: Sim, is_suspended: bool) -> None:
    node, replica, events = sim["a"].core, sim.replica("a"), []
    replica.pump = lambda: events.append("resumed")
    record(events, sent=(node.server, "send_queued"), flushed=(node.peers, "flush"))
    with patch.object(replica.leader_role.execution, "is_suspended", is_suspended):
        sim.act("a", replica.handle.wake)
        run_iteration(sim)
    assert events[:2] == (["sent", "resumed"] if is_suspended else ["resumed", "flushed"])


# --- batches and deadlines


def test_a_node_holds_the_batches_of_all_shards_until_an_iteration_adds_nothing() -> None:
    with Sim(nodes=1, shards=3) as sim:
        node, caller = sim["a"].core, RecordingCaller()
        del node.pace.poll  # the simulation disables pacing
        first = [handle.attachment.leader_role.proposer.proposed for handle in node.handles]
        for commands_per_iteration, proposed in (1, [0, 0, 0]), (2, [0, 0, 0]), (0, [1, 1, 0]):
            for shard in [0, 1] * commands_per_iteration:
                incr = [b"INCR", sim.keys_of_shard(shard)[0].encode()]
                sim.act("a", partial(node.handles[shard].write, caller, 0, incr))
            run_iteration(sim)
            assert [
                each.attachment.leader_role.proposer.proposed - first[each.shard] for each in node.handles
            ] == proposed
        sim.run_until(lambda: caller.is_done)
        assert caller.replies == [1, 2, 3] * 2


def test_a_large_write_completes_over_several_loop_iterations(sim: Sim) -> None:
    client = sim.client("a")
    for value_bytes in (1 << 10, 9 << 20, 1 << 10):
        assert client.set("key", b"v" * value_bytes)
        assert len(client.get("key")) == value_bytes


@pytest.mark.slow
def test_a_large_write_extends_its_deadline(sim: Sim) -> None:
    handle = sim.handle("a")
    client = sim.send("a", f"SETRANGE key {32 << 20} end")
    [proposal] = sim.run_until(lambda: handle.inflight.proposals).values()
    assert proposal.batches[0].deadline > sim["a"].clock() + handle.batcher.timeout_s + 2
    assert client.reply() == (32 << 20) + 3


def test_queued_commands_do_not_time_out_while_slow_commands_make_progress() -> None:
    with Sim(nodes=1, tunables=Tunables(slow_run_s=-1)) as sim:  # each entry takes only one command
        handle, began, replies = sim.handle("a"), sim.world.now, []
        sim.slow_disk("a", handle.batcher.timeout_s / 5)
        for _ in range(30):
            replies.append(submit(sim, "a", "INCR k"))
            sim.act("a", partial(handle.inflight.close, handle.batcher))
        sim.run_until(lambda: all(replies))
        assert replies == [[number] for number in range(1, 31)]
        assert sim.world.now - began > 3 * handle.batcher.timeout_s


def test_a_follower_decodes_an_entry_once() -> None:
    with (
        Sim() as sim,
        patch.object(validation, "decode_entry", wraps=decode_entry) as on_receipt,
        patch.object(applier, "decode_entry", wraps=decode_entry) as on_apply,
    ):
        sim.call("a", "INCR key")
        sim.wait_caught_up()
        command = sim.replica("a").group.log[-1][0]
        assert [call.args for call in on_receipt.call_args_list] == [(command,)] * 2
        assert not on_apply.called
