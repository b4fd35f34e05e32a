"""A merged pipeline holds the shards only briefly, wherever its slow commands run, and cheap ones do not pay for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from unittest.mock import patch

import pytest

from respkv.shard.cross_shard.round import Round
from tests.sim.cluster import Sim
from tests.sim.costs import charge

COST_S = 0.01
UNITS = 100
HELD_COMMANDS_MAX = 30  # a write waits for one round, and shares its entry with the next
FIELDS = " ".join(f"f{n} v" for n in range(40))
LREM = "return redis.call('LREM', KEYS[2], 0, 'x')"
SLOW_UNITS: dict[str, Callable[[str, str], list]] = {
    "writes": lambda key, _other: [f"LREM {key} 0 x"],
    "reads": lambda key, _other: [f"LPOS {key} x"],
    "reads and writes": lambda key, _other: [f"SET {{{key}}}last 1", f"LPOS {key} x"],
    "many arguments": lambda key, _other: [f"HSET {key} {FIELDS}"],
    "whole strings": lambda key, _other: [f"MOVE {key} 1"],
    "several keys": lambda key, other: [f"DEL {key} {other}"],
    "transactions": lambda key, _other: ["MULTI", f"LREM {key} 0 x", f"LLEN {key}", "EXEC"],
    "scripts": lambda key, other: [["EVAL", LREM, 2, other, key]],
}


def slow_down(sim: Sim) -> list[bytes]:
    """Makes some commands slow. Returns the list to which each of their executions adds its key."""
    executed: list[bytes] = []

    def cost_s(spec, args) -> float:
        if spec.name not in ("lrem", "lpos", "hset", "move", "del"):
            return 0.0
        executed.append(args[1])
        return COST_S

    charge(sim.world, cost_s)
    return executed


def pipeline_of(sim: Sim, unit: Callable[[str, str], list], count: int = UNITS, shards: int = 3) -> list:
    """Returns `count` units that take turns on all shards but shard 0."""
    keys = [sim.keys_of_shard(shard)[0] for shard in range(1, shards)]
    return [each for n in range(count) for each in unit(keys[n % len(keys)], keys[(n + 1) % len(keys)])]


def most_executed_during_a_write(sim: Sim, executed: list[bytes], total: int) -> int:
    """Writes to shard 0 until `total` slow commands have run. Returns the most that one write has waited for."""
    most = 0
    with sim.connect("a") as writer:
        while (before := len(executed)) < total:
            assert writer(f"SET {sim.keys_of_shard(0)[0]} 1") == b"OK"
            most = max(most, len(executed) - before)
            sim.run(0.001)
    return most


def assert_no_errors(replies: list) -> None:
    assert [reply for reply in replies if isinstance(reply, Exception)] == []


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", SLOW_UNITS)
def test_slow_commands_on_two_shards_let_the_writes_of_a_third_in(kind, nodes):
    with Sim(nodes=nodes, shards=3) as sim:
        executed, commands = slow_down(sim), pipeline_of(sim, SLOW_UNITS[kind])
        client = sim.send(sim.running[-1], *commands)
        total = UNITS * (2 if kind == "several keys" else 1)
        assert most_executed_during_a_write(sim, executed, total) <= HELD_COMMANDS_MAX
        assert_no_errors(client.replies(len(commands)))


def test_quick_commands_do_not_vouch_for_slow_ones_of_another_name():
    with Sim(shards=3) as sim:
        executed, quick = slow_down(sim), pipeline_of(sim, lambda key, _other: [f"LTRIM {key} 0 -1"])
        sim.send("c", *quick, *pipeline_of(sim, SLOW_UNITS["writes"]))
        assert most_executed_during_a_write(sim, executed, UNITS) <= HELD_COMMANDS_MAX


def test_the_short_pipelines_of_many_clients_do_not_add_up():
    with Sim(nodes=1, shards=3) as sim:
        executed = slow_down(sim)
        commands = pipeline_of(sim, lambda key, other: [f"MSET {{{key}}}s 1 {{{other}}}s 1", f"LREM {key} 0 x"], 2)
        clients = [sim.connect("a") for _ in range(UNITS // 2)]
        for client in clients:
            client.send(*commands)
        sim.run_until(lambda: executed)
        held = sim.log_entries()
        sim.run_until(lambda: sim.log_entries() > held)
        assert len(executed) <= HELD_COMMANDS_MAX
        assert all(client.replies(4) == [b"OK", 0] * 2 for client in clients)


@pytest.mark.slow
def test_shards_that_the_pipeline_reaches_late_do_not_extend_its_time():
    with Sim(nodes=1, shards=12) as sim:
        executed, keys = slow_down(sim), [sim.keys_of_shard(shard)[0] for shard in range(1, 12)]
        sim.send("a", *(f"LREM {key} 0 x" for key in keys for _ in range(4)))
        assert most_executed_during_a_write(sim, executed, 44) <= HELD_COMMANDS_MAX


def test_a_pipeline_that_is_cut_keeps_its_order_and_the_slow_log_blames_no_neighbor():
    with Sim(shards=3, slowlog_slower_than_us=5000) as sim, sim.connect("c") as client:
        slow_down(sim)
        (home,) = sim.keys_of_shard(0)
        commands = pipeline_of(sim, lambda key, _other: [f"LREM {key} 0 x", f"INCR {home}", f"RPUSH {key} y"], 30)
        assert client.pipeline(*commands) == [reply for n in range(30) for reply in (0, n + 1, n // 2 + 1)]
        assert {entry[3][0] for name in "abc" for entry in sim.call(name, "SLOWLOG GET 100")} == {b"LREM"}


@pytest.mark.parametrize(
    ("command", "round_trip_s", "sync_s", "waits_max"),
    [("INCR", 0.001, 0.001, 0), ("DEL", 0.001, 0.001, 3), ("DEL", 0.06, 0.001, 4), ("DEL", 0.001, 0.08, 4)],
    ids=["cheap", "quick", "slow links", "slow disks"],
)
def test_quick_commands_take_one_round_and_few_round_trips(command, round_trip_s, sync_s, waits_max):
    sim = Sim(shards=3, start=False)
    sim.world.parameters = replace(sim.world.parameters, latency_s=(round_trip_s / 2,) * 2, sync_s=(sync_s,) * 2)
    with sim, patch.object(Round, "wait", autospec=True, side_effect=Round.wait) as wait:
        sim.world.start()
        sim.wait_ready()
        sim.run(1)
        wait.reset_mock()
        before = sim.log_entries()
        sim.send("b", f"SET {sim.keys_of_shard(1, 2)[1]} 1")  # the round waits for this entry
        assert_no_errors(sim.connect("a").pipeline(*pipeline_of(sim, lambda key, _other: [f"{command} {key}"], 200)))
        sim.run(1)
        assert sim.log_entries() - before == 6
        assert wait.call_count <= waits_max
