"""What `respkv status`, `respkv top` and the slow log say about a script that blocks the writes of a shard."""

from __future__ import annotations

import re

import pytest

from respkv.admin.busiest import busiest
from respkv.admin.client import parse_info, parse_shards
from respkv.admin.client_name import CLIENT_NAME
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import Summary, summarize
from tests.sim.cluster import Sim
from tests.sim.executions import ENDLESS, slow_down, slow_scripts

LIBRARY = f"#!lua name=l\nredis.register_function('f', function() {ENDLESS} end)"


def reports(sim: Sim, user: str = "default") -> list[NodeStatus]:
    found = []
    for name in sim.running:
        with sim.connect(name) as wire:
            login = f"HELLO 2 AUTH {user} any SETNAME {CLIENT_NAME}"
            info = parse_info(wire.pipeline(login, "INFO everything busiest")[1].decode())
        found.append(NodeStatus(f"{name}:1", name, info=info, shards=parse_shards(info)))
    return found


def summary_of(sim: Sim, user: str = "default") -> Summary:
    return summarize(reports(sim, user))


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


@pytest.mark.parametrize("node", ["a", "c"])
@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("EVAL", ["EVAL SPIN 1 #0"]),
        ("EVAL_RO", ["EVAL_RO SPIN 1 #0"]),
        ("EVAL", ["EVAL SPIN 2 #0 #1"]),
        ("EXEC", ["MULTI", "INCR #0", "EVAL SPIN 1 #0", "EXEC"]),
        ("EVAL", ["INCR #1", "INCR #0"] * 5 + ["EVAL SPIN 1 #0", "INCR #1"]),
    ],
    ids=["write", "read", "cross-shard", "transaction", "merged"],
)
def test_an_endless_script_has_its_client_before_and_after_the_kill(node: str, name: str, lines: list[str]) -> None:
    def counted_s() -> float:
        [row] = [row for row in busiest(reports(sim))["clients"] if row["name"] == "looper"]
        return row["slow_ms_per_s"] * int(sim.info(node, "busiest")["busiest_window_ms"]) / 1e6

    with Sim(shards=2) as sim:
        sim.call("a", "ACL SETUSER watcher on nopass +info")
        sim.call("a", "CONFIG SET busy-reply-threshold 100")
        words = {"SPIN": ENDLESS, "#0": sim.keys_of_shard(0)[0], "#1": sim.keys_of_shard(1)[0]}
        client = sim.connect(node)
        client("CLIENT SETNAME looper")
        slow_scripts(sim)
        if name == "EVAL_RO":
            slow_down(sim.replica("a"), lambda: True)
        client.send(*([words.get(word, word) for word in line.split()] for line in lines))
        sim.run(1.5)
        assert re.search(rf"; its client is looper default@127.0.0.1:\d+ on {node}$", summary_of(sim).warnings[0])
        assert summary_of(sim, "watcher").warnings[0].endswith("discards its writes")
        assert counted_s() == pytest.approx(1.5, rel=0.4)
        assert sim.call("b", "SCRIPT KILL") == b"OK"
        assert "killed" in str(client.replies(len(lines)))
        [entry] = [entry for entry in sim.call(node, "SLOWLOG GET") if entry[3][0] in (b"EVAL", b"EVAL_RO", b"EXEC")]
        assert (entry[3][0], entry[5], entry[2] > 1_400_000) == (name.encode(), b"looper", True)
        assert counted_s() == pytest.approx(entry[2] / 1e6, rel=0.05)
        assert int(re.search(r"usec=(\d+)", sim.info(node)[f"cmdstat_{name.lower()}"])[1]) >= entry[2]
        assert "script_client0" not in sim.info(node, "busiest")
