"""What clients see of one slot handover: the gate holds their commands, and they continue on the new shard."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.control.migration.messages import CLOSE_GATE
from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.shard.pipeline.callers import Caller, finish
from respkv.shard.protocol.messages import FORWARDED
from tests.scenarios.cluster.changes import progress, waiters
from tests.sim.cluster import Sim
from tests.sim.slot_moves import Handovers, begin_move


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1) as sim:
        yield sim


@pytest.fixture
def two_shards() -> Iterator[Sim]:
    with Sim(nodes=1, shards=2) as sim:
        yield sim


def held(sim: Sim, name: str = "a") -> int:
    return len(sim[name].server.gate._held)


@contextmanager
def delaying_outcomes(handle: Any, *methods: str) -> Iterator[list[Caller]]:
    """Yields the callers of the requests that are submitted meanwhile. Each waits for a call of `finish`."""
    delayed: list[Caller] = []

    def delay(submit: Any, caller: Caller, *request: Any) -> None:
        caller.pending += 1
        submit(caller, *request)
        delayed.append(caller)

    with patch.multiple(handle, **{name: partial(delay, getattr(handle, name)) for name in methods}):
        yield delayed


def test_the_gate_holds_only_routed_commands_and_is_independent_of_client_pause(sim: Sim) -> None:
    admin, handovers = sim.client("a"), Handovers(sim)
    (moving, other), [staying] = handovers.keys(2), handovers.keys(1, moving=False)
    admin.mset({moving: 1, other: "value"})
    sim.run_until(lambda: progress(sim).keys_copied == 2)
    queuer = sim.send("a", "MULTI", f"INCR {staying}", "ECHO queued")
    handovers.close_gates()
    assert "handing over 1024 slots from shard 0" in sim.info("a", "membership")["change_waiting_for"]
    writer = sim.send("a", "ECHO before", f"INCR {moving}", f"INCR {moving}", "ECHO after")
    reader = sim.send("a", f"GET {other}")
    queuer.send(f"GET {other}", "EXEC")
    assert (writer.reply(), queuer.replies(4)) == (b"before", [b"OK", b"QUEUED", b"QUEUED", b"QUEUED"])
    assert held(sim) == 3
    admin.client_pause(60_000, all=False)
    admin.client_unpause()
    assert held(sim) == 3
    admin.client_pause(60_000, all=False)
    handovers.hand_over()
    assert reader.reply() == b"value"
    assert len(sim["a"].server.pause.held) == 2
    admin.client_unpause()
    assert writer.replies(3) == [2, 3, b"after"]
    assert queuer.reply() == [1, b"queued", b"value"]
    info = admin.info("respkv")
    counters = [info[f"migration_{name}"] for name in ("handovers", "slots_moved", "keys_moved", "gate_closures")]
    assert counters == [1, 1024, 2, 1]
    assert info["migration_gate_seconds"] > 0


def test_debug_populate_waits_at_the_gate(sim: Sim) -> None:
    handovers, gate = Handovers(sim), sim["a"].server.gate
    handovers.close_gates()
    client = sim.send("a", "DEBUG POPULATE 20", "DBSIZE")
    assert not client.socket.wait(0.1)
    assert gate._deferred
    assert not gate._held  # DBSIZE would be held if POPULATE had finished
    handovers.hand_over()
    assert client.replies(2) == [b"OK", 20]


def test_blocked_clients_keep_their_order_stream_ids_and_deadline(sim: Sim) -> None:
    admin, handovers = sim.client("a"), Handovers(sim)
    (queue, stream, other_queue, retyped_key), [staying] = handovers.keys(4), handovers.keys(1, moving=False)
    admin.xadd(stream, {"old": 1}, id="1-1")
    second, first, streamer, spanning, retyped, unblocked = (sim.connect("a") for _ in range(6))
    unblocked_id = unblocked("CLIENT ID")
    commands = [
        (first, f"BLPOP {queue} 0"),
        (second, f"BLPOP {queue} 0"),
        (streamer, f"XREAD BLOCK 0 STREAMS {stream} $"),
        (spanning, f"BRPOP {staying} {other_queue} 0"),
        (retyped, f"BLPOP {retyped_key} 0"),
        (unblocked, f"BLPOP {queue} 3600"),
    ]
    for number, (client, command) in enumerate(commands, 1):
        client.send(command)
        sim.run_until(lambda number=number: waiters(sim, "a", 0) == number)
    admin.set(retyped_key, "not a list")
    handovers.close_gates()
    assert not len(sim.handle("a").blocked)
    assert unblocked.socket.protocol.blocked._timer
    assert admin.client_unblock(unblocked_id)
    assert unblocked.reply() is None
    pusher = sim.send("a", f"RPUSH {queue} a b c", f"RPUSH {other_queue} d", f"XADD {stream} 2-2 new value")
    pusher.send(f"DEL {retyped_key}", f"RPUSH {retyped_key} e")
    sim.run_until(lambda: held(sim) == 1)
    handovers.hand_over()
    assert (first.reply(), second.reply()) == ([queue.encode(), b"a"], [queue.encode(), b"b"])
    assert spanning.reply() == [other_queue.encode(), b"d"]
    assert retyped.reply() == [retyped_key.encode(), b"e"]
    assert streamer.reply() == [[stream.encode(), [[b"2-2", [b"new", b"value"]]]]]
    assert admin.lrange(queue, 0, -1) == [b"c"]


def test_watches_caches_notifications_and_scans_follow_the_move(sim: Sim) -> None:
    client, handovers = sim.client("a", decode_responses=True), Handovers(sim)
    client.config_set("notify-keyspace-events", "K$g")
    keys = handovers.keys(50) + handovers.keys(50, moving=False)
    moving, staying = keys[0], keys[-1]
    client.mset(dict.fromkeys(keys, "value"))
    moved_watch, other_watch = sim.send("a", f"WATCH {moving}"), sim.send("a", f"WATCH {staying}")
    cache = sim.send("a", "HELLO 3", "CLIENT TRACKING ON", f"GET {moving}")
    listener = sim.send("a", "PSUBSCRIBE __keyspace@0__:*")
    assert (moved_watch.reply(), other_watch.reply()) == (b"OK", b"OK")
    assert (cache.replies(3)[-1], listener.reply()[-1]) == (b"value", 1)
    cursor, found = client.scan(count=50)
    assert cursor
    handovers.hand_over()
    while cursor:
        cursor, more = client.scan(cursor, count=10)
        found += more
    assert sorted(found) == sorted(keys)
    other_watch.send("MULTI", f"GET {staying}", "EXEC")
    moved_watch.send("MULTI", f"SET {moving} lost", "EXEC")
    assert (other_watch.replies(3)[-1], moved_watch.replies(3)[-1]) == ([b"value"], None)
    assert cache.reply() == [b"invalidate", None]
    assert cache(f"GET {moving}") == b"value"
    client.set(moving, "new")
    assert cache.reply() == [b"invalidate", [moving.encode()]]
    assert listener.reply()[2:] == [f"__keyspace@0__:{moving}".encode(), b"set"]


def test_commands_between_two_steps_continue_on_the_new_shard(two_shards: Sim) -> None:
    sim, script = two_shards, "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])"
    admin, handovers, source = sim.client("a"), Handovers(sim, "REMOVE-SHARD 1"), sim.handle("a", 1)
    (moving, counter, queue), [staying] = handovers.keys(3), sim.keys_of_shard(0)
    admin.mset({moving: "moved", staying: "stayed"})
    admin.config_set(
        "slowlog-log-slower-than", 999
    )  # so that the read takes the general route, as it does on a follower
    sim.run(0.1)
    with delaying_outcomes(source, "read", "write") as delayed:
        reader = sim.send("a", f"MGET {staying} {moving}")
        scripter = sim.send("a", ["EVAL", script, 1, counter, f"{{{staying}}}n"])
        sim.run_until(lambda: len(delayed) == 2)
    handovers.close_gates()
    for caller in delayed:
        sim.act("a", partial(finish, caller))
    sim.act("a", lambda: source.blocked.restore([b"RPUSH", queue.encode(), b"undelivered"]))
    assert len(sim["a"].server.gate._deferred) == 3
    handovers.hand_over()
    assert (reader.reply(), scripter.reply()) == ([b"stayed", b"moved"], 1)
    assert (admin.get(counter), admin.lpop(queue)) == (b"1", b"undelivered")


@pytest.mark.parametrize("misses_gate", [False, True])
def test_dbsize_in_a_cluster_view_transaction_misses_no_moving_key(two_shards: Sim, misses_gate: bool) -> None:
    sim, handovers, gate = two_shards, Handovers(two_shards, "REMOVE-SHARD 1"), two_shards["a"].server.gate
    sim.client("a").mset(dict.fromkeys(handovers.keys(3), "moving"))
    with delaying_outcomes(sim.handle("a"), "read") as delayed:
        client = sim.send("a", "MULTI", f"EXISTS {sim.keys_of_shard(0)[0]}", "DBSIZE", "EXEC", cluster_view=True)
        sim.run_until(lambda: delayed)
    if misses_gate:
        gate.unsubmitted = set()
        handovers.hand_over()
    else:
        handovers.hold()
        sim.run_until("gate_closed")
        sim.run(0.1)
        assert not handovers.held
    sim.act("a", partial(finish, delayed[0]))
    handovers.hand_over()
    exists, size = client.replies(4)[-1]
    assert exists == 0
    assert str(size).startswith("CLUSTERDOWN slots have moved") if misses_gate else size == 3


def test_cluster_clients_are_redirected() -> None:
    with Sim(nodes=2, replicas=1) as sim:
        handovers = Handovers(sim)
        [moving], [staying] = handovers.keys(1), handovers.keys(1, moving=False)
        new = sim.world.topology.node(sim.leader(1))
        assert new.id == "b"
        blocked = sim.send("a", f"BLPOP {moving} 0", cluster_view=True)
        queuer = sim.send("a", "MULTI", f"INCR {moving}", cluster_view=True)
        subscriber = sim.send("a", f"SSUBSCRIBE {moving}", f"SSUBSCRIBE {staying}", cluster_view=True)
        assert (queuer.replies(2)[-1], subscriber.replies(2)[-1][-1]) == (b"QUEUED", 2)
        sim.run_until(lambda: waiters(sim, "a", 0))
        handovers.close_gates()
        writer = sim.send("a", f"SET {moving} 1", f"SET {staying} 1", cluster_view=True)
        sim.run_until(lambda: held(sim) == 1)
        handovers.hand_over()
        redirection = f"MOVED {slot_of(moving.encode())} {new.host}:{new.cluster_port}"
        assert [str(reply) for reply in (writer.reply(), blocked.reply(), queuer("EXEC"))] == [redirection] * 3
        assert writer.reply() == b"OK"
        assert subscriber.reply() == [b"sunsubscribe", moving.encode(), 1]


@pytest.mark.slow
def test_a_client_that_does_not_read_its_replies_does_not_block_the_handover() -> None:
    value, count = b"v" * 50_000, 500
    with Sim(nodes=2, replicas=1) as sim:
        handovers, client = Handovers(sim), sim.connect("b")
        [key] = handovers.keys(1)
        client(["SET", key, value])
        client.socket.stop_reading()
        client.send(*[f"GET {key}"] * count)
        sim.run_until(lambda: client.socket.protocol.is_write_blocked)
        handovers.hand_over()
        client.socket.resume_reading()
        assert all(client.reply() == value for _ in range(count))


def test_the_waiting_reads_of_a_slow_client_are_forwarded_as_soon_as_the_gate_closes() -> None:
    with Sim(nodes=2, replicas=1) as sim:
        handovers, client, reads = Handovers(sim), sim.connect("b"), sim.handle("b").reads
        [key] = handovers.keys(1, moving=False)
        client(["SET", key, bytes(2 << 20)])
        client.socket.stop_reading()
        client.send(*[f"GET {key}"] * 4)
        sim.run(0.5)
        request = sim.hold(CLOSE_GATE, targets="b")
        handovers.release()
        sim.run_until("gate_closed")
        sim.run(0.02)  # past b's tick, which would forward them too
        assert reads.waiting
        request.release()
        sim.run(0.005)
        assert not reads.waiting


def test_a_node_that_misses_the_gate_reroutes_its_blocked_clients() -> None:
    with Sim(nodes=2, replicas=1) as sim:
        sim["a"].server.migrations._coordinator._nodes = lambda: {"a"}
        sim.hold(CLOSE_GATE, targets="b")
        handovers = Handovers(sim)
        [queue] = handovers.keys(1)
        client = sim.send("b", f"BLPOP {queue} 0")
        sim.run_until(lambda: waiters(sim, "b", 0) == 1)
        handovers.hand_over()
        sim.call("a", f"RPUSH {queue} job")
        assert client.reply() == [queue.encode(), b"job"]
        assert not sim.events("gate_closed", on="b")


@pytest.mark.slow
def test_a_removed_shard_gets_no_more_withdrawals_or_probes(two_shards: Sim) -> None:
    sim, handovers, node = two_shards, Handovers(two_shards, "REMOVE-SHARD 1"), two_shards["a"].core
    client = sim.send("a", f"BLPOP {handovers.keys(1)[0]} 0", "PING")
    sim.run_until(lambda: waiters(sim, "a", 1) == 1)
    # A node that is cut off learns of the move only after the removal.
    with patch.object(node.server.gate, "reroute_blocked"), patch.object(node.handles[1].blocked, "_register"):
        handovers.complete()
        sim.run_until(lambda: node.handles[1].leadership.group is None)
    sim.act("a", lambda: node.server.gate.reroute_blocked(range(SLOTS)))
    assert str(client.reply()).startswith("TIMEOUT")
    assert (client.reply(), len(node.handles[1].blocked)) == (b"PONG", 0)

    coordinator = node.server.cross_shard.coordinator
    coordinator._unavailable[1] = "has not responded"
    sim.act("a", coordinator.tick)
    assert not coordinator._unavailable


@pytest.mark.parametrize("withdrawal_s", [0.01, 0.2], ids=["timeout at the gate", "timeout during the withdrawal"])
def test_a_pop_on_several_shards_checks_all_its_keys_before_it_times_out(withdrawal_s: float) -> None:
    with Sim(nodes=2, shards=2, replicas=1, tunables=Tunables(handover_first_limit_s=2)) as sim:
        (empty,), (full,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        sim.call("a", f"RPUSH {full} element")
        begin_move(sim, empty, target=0)
        sim.run(0.5)
        responses = sim.hold(FORWARDED)
        client = sim.send("a", f"BLPOP {empty} {full} 0.15")
        sim.world.delays_handover = False
        sim.run_until("gate_closed", seconds=0.14, on="a")
        sim.slow_disk("b", 0.3)  # the gate stays closed past the timeout
        sim.run(withdrawal_s)
        responses.release()
        assert client.reply() == [full.encode(), b"element"]
        assert sim.events("gate_opened", on="a")
