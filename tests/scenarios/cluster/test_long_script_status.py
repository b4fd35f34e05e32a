"""What `respkv status` says while a script blocks the writes of a shard."""

from __future__ import annotations

import pytest

from respkv.admin.client import parse_info, parse_shards
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import Summary, summarize
from tests.sim.cluster import Sim
from tests.sim.executions import ENDLESS, slow_scripts

LIBRARY = f"#!lua name=l\nredis.register_function('f', function() {ENDLESS} end)"


def summary_of(sim: Sim) -> Summary:
    info = parse_info(sim.call("a", "INFO everything").decode())
    return summarize([NodeStatus("a:1", "a", info=info, shards=parse_shards(info))])


@pytest.mark.parametrize(
    ("command", "kind", "threshold_ms"),
    [(["EVAL", ENDLESS], "SCRIPT", 100), (["FCALL", "f"], "FUNCTION", 0)],
)
def test_a_long_script_makes_the_cluster_unhealthy(command: list[str], kind: str, threshold_ms: int) -> None:
    with Sim(nodes=1) as sim:
        admin = sim.client("a")
        admin.function_load(LIBRARY)
        admin.config_set("busy-reply-threshold", threshold_ms)
        slow_scripts(sim)
        assert summary_of(sim).healthy
        client = sim.send("a", [*command, "0"])
        sim.run_until(lambda: sim.replica("a").leader_role.execution.is_slow)
        sim.run(0.5 if threshold_ms else 5.5)
        summary = summary_of(sim)
        assert not summary.healthy
        assert f"`respkv shell {kind} KILL`" in summary.warnings[0]
        sim.call("a", f"{kind} KILL")
        assert "killed" in str(client.reply())
        assert summary_of(sim).healthy
