"""Contention neither lowers a node's capacity nor blocks its remedy. Node a leads, and d has no replica."""

import pytest

from respkv.shard.pipeline.throttling import turns
from respkv.shard.protocol.messages import FORWARD, READ
from tests.bench.counts import counting
from tests.sim.cluster import Sim
from tests.sim.costs import charge

COSTS_S = {"sort_ro": 0.03, "lrem": 0.004, "lpos": 0.0005, "lindex": 0.00015}
SLOW_READ = "SORT_RO big"

pytestmark = pytest.mark.slow


def charged(sim, costs_s=COSTS_S):
    charge(sim.world, lambda spec, _args: costs_s.get(spec.name, 0.0))
    return sim


def exchange(wires, *commands):
    for wire in wires:
        wire.send(*commands)
    return [wire.outcomes() for wire in wires]


@pytest.mark.parametrize("node", "ab")
@pytest.mark.parametrize(
    "commands",
    [["INCR count"] * 64, ["INCR count", "LRANGE list 0 2"] * 32, ["LRANGE list 0 -1"]],
    ids=["writes", "mixed", "read"],
)
def test_a_slow_read_does_not_make_ordinary_requests_dearer(node, commands):
    with Sim(follow_clients=False) as sim:
        charged(sim).call(node, ["RPUSH", "list", *range(300)])
        wires, totals = [sim.connect(node) for _ in range(max(3, 20 // len(commands)))], []
        for first in ("PING", SLOW_READ):
            sim.call(node, first)
            exchange(wires, *commands)
            with counting(sim, node) as (_, instructions):
                exchange(wires, *commands)
            totals.append(instructions.total())
        assert sim.handle(node).budget.is_contended
        assert totals[1] < 1.25 * totals[0]


@pytest.mark.parametrize("node", "ab")
def test_costly_reads_that_fit_into_the_budget_do_not_prolong_contention(node):
    with Sim(follow_clients=False) as sim:
        charged(sim).call(node, ["RPUSH", "list", *range(3000)])
        wires = [sim.connect(node) for _ in range(8)]
        sim.call(node, SLOW_READ)
        batches = sim.record(FORWARD)
        for _ in range(14):
            exchange(wires, "LRANGE list 0 -1")
            sim.run(0.5)
        assert batches == []
        assert not any(sim.handle(name).budget.is_contended for name in "ab")


def test_a_follower_does_not_send_all_waiting_reads_with_each_request():
    with Sim(follow_clients=False, cluster_timeout_ms=300) as sim:
        charged(sim)
        wires = [sim.connect("b") for _ in range(100)]
        requests = sim.record(READ, sources="b")
        assert exchange(wires, *["LINDEX list 0"] * 40) == [[None] * 40] * 100
        assert sum(len(request[4]) for request in requests) < 8 * 4000


@pytest.mark.parametrize("node", "ab")
def test_slow_reads_are_answered_as_fast_as_their_client_receives_them(node):
    with Sim(cluster_timeout_ms=1000) as sim:
        charged(sim, {"lrange": 0.03}).call(node, [b"RPUSH", b"list", bytes(1 << 20)])
        sim.call(node, "LRANGE list 0 -1")
        client = sim.connect(node)
        client.socket.stop_reading()
        client.send(*["LRANGE list 0 -1"] * 30)
        sim.run(3)
        assert client.socket.protocol.undelivered_bytes < 5 << 20
        assert int(sim.info(node, "respkv")["queue_delay_ms"]) < 200
        client.socket.resume_reading()
        assert client.outcomes() == [[bytes(1 << 20)]] * 30


@pytest.mark.parametrize(
    ("node", "interruption"),
    [("b", "kill"), ("b", "hang"), ("b", "pause"), pytest.param("d", "kill", marks=pytest.mark.campaign)],
)
def test_the_commands_of_departed_clients_survive_a_wait_that_is_no_overload(node, interruption):
    with Sim(nodes=4 if node == "d" else 3, cluster_timeout_ms=10_000) as sim:
        charged(sim).call(node, SLOW_READ)
        sim.call(node, "LREM big 0 x")
        if interruption == "kill":
            sim.kill("a")
        elif interruption == "hang":
            sim["a"].pause(60)
        wires = [sim.send(node, *["LREM big 0 x", "INCR done"] * 3) for _ in range(20)]
        sim.run(0.01)
        if interruption == "pause":
            sim.call(node, "CLIENT PAUSE 2000 WRITE")
        for wire in wires:
            wire.socket.close()
        sim.run(6)
        assert sim.call(node, "GET done") == b"60"


@pytest.mark.parametrize("node", "ab")
def test_slots_move_while_costly_commands_keep_waiting(node):
    with Sim() as sim:
        charged(sim, {"lrem": 0.02})
        wires = [sim.send(node, "LREM big 0 x") for _ in range(40)]
        sim.run(0.3)
        sim.operate("ADD-SHARD 1", wait=False)
        ends_at = sim.world.now + 30
        while not sim.events("handover_committed"):
            assert sim.world.now < ends_at
            for wire in wires:
                assert wire.outcome() == 0
                wire.send("LREM big 0 x")


@pytest.mark.parametrize("node", "ab")
def test_a_write_overtakes_the_pipelines_that_wait_for_a_window(node):
    with Sim(follow_clients=False) as sim:
        charged(sim, {"incr": 0.00005})
        wires = [sim.send(node, *["INCR count"] * 500) for _ in range(40)]
        sim.run(0.1)
        assert sim.call(node, "INCR count") < 15_000
        assert max(wire.outcomes()[-1] for wire in wires) == 20_001


def test_a_follower_does_not_send_all_waiting_writes_with_each_batch():
    with Sim(follow_clients=False) as sim:
        charged(sim, {"del": 0.00005})
        wires, batches = [sim.connect("b") for _ in range(40)], sim.record(FORWARD)
        assert exchange(wires, *["DEL key"] * 400) == [[0] * 400] * 40
        assert sum(batch[4].count(b"DEL") for batch in batches) < 3 * 16_000


@pytest.mark.parametrize(("pause_s", "is_preempted"), [(0.004, False), (0.03, True)], ids=["collection", "preemption"])
def test_a_pause_during_a_command_does_not_make_it_costly(pause_s, is_preempted):
    with Sim(nodes=1) as sim:
        budget, off_cpu_s = sim.handle("a").budget, [0.0]
        budget.off_cpu_s = lambda: off_cpu_s[0]

        def cost_s(spec, _args):
            off_cpu_s[0] += pause_s * is_preempted
            return pause_s * (spec.name == "del")

        charge(sim.world, cost_s)
        budget.note_slow_read([b"KEYS", b"*"])
        sim.connect("a").pipeline("MULTI", "DEL key", "EXEC")
        assert budget.costs.of([b"DEL", b"key"]) == 0


@pytest.mark.parametrize("is_contended", [False, True])
def test_large_values_do_not_starve_other_forwarded_reads(is_contended):
    with Sim(follow_clients=False) as sim:
        sim.call("a", [b"SET", b"page", bytes(60_000)])
        if is_contended:
            sim.handle("b").budget.note_contention()
        wires = [sim.send("b", *["GET page"] * 20) for _ in range(10)]
        other = sim.send("b", "HGETALL hash")
        for wire in wires * 2:
            wire.outcomes()
            wire.send(*["GET page"] * 20)
        assert other.has_reply


def test_one_tick_drops_a_limited_number_of_commands(monkeypatch):
    monkeypatch.setattr(turns, "_DROPS_PER_TICK_MAX", 100)
    with Sim(nodes=1) as sim:
        charged(sim)
        for _ in range(20):
            sim.send("a", *["LREM big 0 x"] * 100).socket.close()
        stats = sim.handle("a").budget.stats
        sim.run_until(lambda: stats.dropped)
        assert stats.dropped <= 200
        sim.run(3)
        assert stats.dropped > 1000
