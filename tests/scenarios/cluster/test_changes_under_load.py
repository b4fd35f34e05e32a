"""Clients see no error, no lost or repeated write and no stale read while slots and replicas move."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count

import pytest

from respkv.cli import check
from respkv.keyspace.hash_slot import SLOTS
from respkv.raft.log import VoterStatus
from tests.scenarios.cluster.changes import SHORT_LOG, Workload, is_placed, offer_placement, request, run_workloads
from tests.sim.cluster import Sim
from tests.sim.storage import trim_logs
from tests.support.wire import Wire

KEYS = [f"key:{number}" for number in range(6)]
UNDECLARED = "redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1])"


def pipelined(wire: Wire, turn: int) -> Workload:
    commands = [each for key in KEYS for each in (f"SET plain{key} {turn}", f"INCR count{key}", f"GET plain{key}")]
    assert (yield from request(wire, *commands)) == [b"OK", turn, b"%d" % turn] * len(KEYS)


def unpipelined(wire: Wire, turn: int) -> Workload:
    for key in KEYS:
        assert (yield from request(wire, f"RPUSH list{key} {turn}")) == [turn]
        assert (yield from request(wire, ["EVAL", "return redis.call('INCR', KEYS[1])", 1, f"script{key}"])) == [turn]


def cross_shard(wire: Wire, turn: int) -> Workload:
    assert (yield from request(wire, "MSET " + " ".join(f"{key} {turn}" for key in KEYS))) == [b"OK"]
    assert (yield from request(wire, ["MGET", *KEYS])) == [[b"%d" % turn] * len(KEYS)]
    assert (yield from request(wire, "MULTI", *(f"INCR multi{key}" for key in KEYS), "EXEC"))[-1] == [turn] * len(KEYS)
    for key in KEYS[:3]:
        assert (yield from request(wire, ["EVAL", UNDECLARED, 1, f"declared{key}", f"undeclared{key}"])) == [turn]


def queued(pusher: Wire, wire: Wire, turn: int) -> Workload:
    queues = [f"queue{key}" for key in KEYS]
    queue = queues[turn % len(queues)]
    for keys in ([queue], queues):
        wire.send(["BLPOP", *keys, 0])
        yield
        assert (yield from request(pusher, f"RPUSH {queue} {turn}")) == [1]
        assert wire.reply() == [queue.encode(), b"%d" % turn]


def scanning(wire: Wire, _turn: int) -> Workload:
    cursor, found = None, set()
    while cursor != b"0":
        [[cursor, keys]] = yield from request(wire, ["SCAN", cursor or 0, "COUNT", 40])
        found.update(keys)
    assert (yield from request(wire, "DBSIZE")) == [len(found)] == [200]


@pytest.mark.slow
def test_a_cluster_grows_and_shrinks_under_load() -> None:
    turns: Counter[object] = Counter()

    def repeat(workload: Callable[[Wire, int], Workload], wire: Wire) -> Workload:
        for turns[workload] in count(1):
            yield from workload(wire, turns[workload])

    with Sim(nodes=3, replicas=2) as sim:
        world, scanner = sim.world, sim.connect("c")
        scanner("SELECT 1")
        scanner("MSET " + " ".join(f"present{number} {number}" for number in range(200)))
        kinds = (pipelined, unpipelined, cross_shard, partial(queued, sim.connect("a")))
        workloads = [*map(repeat, kinds, map(sim.connect, "abca")), repeat(scanning, scanner)]
        for change in ("ADD-SHARD 1", "ADD-SHARD 2", "REMOVE-SHARD 1"):
            sim.operate(change, wait=False)
            run_workloads(sim, workloads, lambda: world.cluster_map.change is None)
        before = turns.copy()
        run_workloads(sim, workloads, lambda: all(turns[each] > turn + 1 for each, turn in before.items()))
        assert world.shards == [0, 2]
        assert not any(replica.machine.db.hidden for node in world.up() for replica in node.replicas.values())
        assert sum(node.server.migration_stats.slots_moved for node in world.up()) > SLOTS


@pytest.mark.campaign
@pytest.mark.slow
def test_a_shard_moves_to_other_nodes_and_back_without_a_failed_command() -> None:
    acknowledged = 0

    def count_up(wire: Wire, key: str) -> Workload:
        nonlocal acknowledged
        for turn in count(1):
            commands = [f"INCR {key}", f"GET {key}", f"SET {key}:copy {turn}", "INCR total"]
            if turn % 4:
                *replies, total = yield from request(wire, *commands)
            else:
                *replies, total = (yield from request(wire, "MULTI", *commands, "EXEC"))[-1]
            assert replies == [turn, b"%d" % turn, b"OK"]
            before = acknowledged = max(acknowledged, total)
            assert int((yield from request(wire, "GET total"))[0]) >= before
            assert (yield from request(wire, ["EVAL_RO", "return redis.call('GET', KEYS[1])", 1, key])) == [
                b"%d" % turn
            ]

    with Sim(nodes=6, **SHORT_LOG) as sim:
        workloads = [count_up(sim.connect(name), f"{name}:{number}") for name in sim.running for number in range(2)]
        trim_logs(sim)
        for names in ("def", "b", "ace"):
            offer_placement(sim, names)
            run_workloads(sim, workloads, partial(is_placed, sim, names))
            if names == "def":
                assert all(sim[name].journal.tombstones[0].voter_status is VoterStatus.LEARNER for name in "abc")
        sim.kill("abcdef")
        assert [check.run(sim[name].disk.root) for name in "abcdef"] == [0] * 6
