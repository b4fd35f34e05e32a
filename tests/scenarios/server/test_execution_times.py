"""The client's node reports the real time and the real client of a slow command, wherever it was executed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from respkv.server.metrics.forwarded_times import CommandTimed
from tests.sim import costs
from tests.sim.cluster import Sim

SLOW = (b"LTRIM", b"LRANGE")


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(shards=2) as sim:
        sim.call("a", "ACL SETUSER app on nopass ~* +@all -flushall")
        yield sim


def run(sim: Sim, node: str, cost_s: float, *lines: str) -> None:
    """Sends a pipeline. In it, `#0` and `#1` are keys of those shards."""
    costs.charge(sim.world, lambda _, args: cost_s * (args[0] in SLOW))
    (first,), (second,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
    wire = sim.connect(node)
    wire.pipeline("AUTH app any", "CLIENT SETNAME billing", "SELECT 1")
    wire.pipeline(*(line.replace("#0", first).replace("#1", second) for line in lines))


def logged(sim: Sim) -> list[tuple[str, bytes, bytes]]:
    """Returns the node, command and client of all slow log entries, other than those of a script's calls."""
    entries = [(node, entry) for node in sim.running for entry in sim.call(node, "SLOWLOG GET")]
    return [(node, entry[3][0], entry[5] or entry[4]) for node, entry in entries if entry[4] != b"?:0"]


def values(sim: Sim, node: str, field: str) -> dict[str, float]:
    return {name: float(value) for name, value in (part.split("=") for part in sim.info(node)[field].split(","))}


@pytest.mark.parametrize("node", ["a", "c"])
@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("ltrim", ["LTRIM #0 0 1"]),
        ("lrange", ["LRANGE #0 0 1"]),
        ("eval", ["EVAL return(redis.call('LTRIM',KEYS[1],0,1)) 1 #0"]),
        ("exec", ["MULTI", "INCR #0", "LTRIM #0 0 1", "EXEC"]),
        ("exec", ["MULTI", "INCR #1", "LTRIM #0 0 1", "EXEC"]),
        ("ltrim", ["MULTI", "INCR #0", "LTRIM #1 0 1", "EXEC"]),
        ("eval", ["EVAL redis.call('GET',KEYS[2]);redis.call('LTRIM',KEYS[2],0,1) 2 #0 #1"]),
        ("ltrim", ["INCR #1", "INCR #0"] * 5 + ["LTRIM #0 0 1"]),
        ("ltrim", ["INCR #1", "INCR #0"] * 5 + ["LTRIM #1 0 1", "INCR #0"]),
    ],
)
def test_a_slow_command_has_its_client_and_its_time(sim: Sim, node: str, name: str, lines: list[str]) -> None:
    run(sim, node, 0.14, *lines)
    assert logged(sim) == [(node, name.upper().encode(), b"billing")]
    assert values(sim, node, f"cmdstat_{name}")["usec_per_call"] == pytest.approx(140_000, rel=0.15)
    assert values(sim, node, f"latency_percentiles_usec_{name}")["p50"] == pytest.approx(140_000, rel=0.2)
    assert not any(f"cmdstat_{name}" in sim.info(other) for other in "abc" if other != node and name == "eval")


@pytest.mark.parametrize("node", ["a", "c"])
@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("ltrim", ["LTRIM #0 0 1"]),
        ("lrange", ["LRANGE #0 0 1"]),
        ("eval_ro", ["EVAL_RO return(redis.call('LRANGE',KEYS[1],0,1)) 1 #0"]),
        ("exec", ["MULTI", "LRANGE #0 0 1", "EXEC"]),
    ],
)
def test_percentiles_include_commands_below_the_slow_log(sim: Sim, node: str, name: str, lines: list[str]) -> None:
    run(sim, node, 0.002, *lines * 2)
    assert logged(sim) == []
    assert values(sim, node, f"cmdstat_{name}")["usec_per_call"] == pytest.approx(2000, rel=0.2)
    assert values(sim, node, f"latency_percentiles_usec_{name}")["p50"] == pytest.approx(2000, rel=0.2)
    histogram: Any = sim.call(node, f"LATENCY HISTOGRAM {name}")
    assert histogram[1][:2] == [b"calls", 2]


def test_a_forwarded_command_has_one_entry_if_every_command_is_logged(sim: Sim) -> None:
    sim.call("c", "CONFIG SET slowlog-log-slower-than 0")
    run(sim, "c", 0.002, "LTRIM #0 0 1", "LTRIM #0 0 1")
    entries = [entry for entry in sim.call("c", "SLOWLOG GET") if entry[3][0] == b"LTRIM"]
    assert [entry[2] for entry in entries] == pytest.approx([2000, 2000], rel=0.1)


def test_the_leader_logs_the_command_of_a_node_that_it_cannot_tell(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    """As if that node ran the previous release."""
    monkeypatch.setattr(sim["a"].server.peers, "knows", lambda _node, kind: kind is not CommandTimed)
    run(sim, "c", 0.14, "LTRIM #0 0 1")
    assert logged(sim) == [("a", b"LTRIM", b"node c")]


def test_a_script_that_is_submitted_again_for_an_undeclared_key_is_logged_once(sim: Sim) -> None:
    run(sim, "c", 0.14, "EVAL redis.call('LTRIM',KEYS[1],0,1);redis.call('INCR','#1') 1 #0")
    assert logged(sim) == [("c", b"EVAL", b"billing")]
