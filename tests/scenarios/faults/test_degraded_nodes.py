"""Degraded nodes, on a simulated cluster of three whose preferred leader is `a`."""

from __future__ import annotations

import pytest

from respkv.commands.core.table import Growth
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.replies import errors
from respkv.server.limits.degradation import CONFIRM_S, RECOVERY_S
from respkv.shard.pipeline.batching.admission import Restriction
from tests.sim.cluster import Sim
from tests.sim.faults.degraded import degrade, free_disk
from tests.sim.mutations import finds

HANDOVER_S = CONFIRM_S + 0.5
# Long enough for placement to move the leader.
PLACEMENT_S = RECOVERY_S + DEFAULT_TUNABLES.placement_backoff_s + DEFAULT_TUNABLES.placement_tenure_min_s


def run_short(sim: Sim, name: str, resource: str, *, is_short: bool = True) -> None:
    node = sim[name]
    if resource == "disk":
        (degrade if is_short else free_disk)(node)
    elif resource == "files":
        node.core.handles[0].admission.refuse(
            "files", Restriction(errors.misconf("files"), Growth.ADDS) if is_short else None
        )
    else:
        policy = "volatile-lru" if resource == "no victims" else "noeviction"
        assert sim.call(name, f"CONFIG SET maxmemory {100 * is_short} maxmemory-policy {policy}") == b"OK"


def leader_and_term(sim: Sim) -> tuple[str, int]:
    leader = sim.world.leader_of(0)
    return leader.node, leader.group.term


def writable(sim: Sim) -> str:
    """Returns the nodes through which a write succeeds."""
    return "".join(name for name in sim.running if sim.call(name, "SET probe value") == b"OK")


@pytest.fixture
def sim(sim: Sim) -> Sim:
    sim.run(0.5)  # the nodes exchange their first reports
    assert writable(sim) == "abc"
    return sim


@finds("degraded_leader_stays", "restrictions_never_waived")
def test_all_nodes_accept_writes_after_the_leader_has_become_degraded() -> None:
    with Sim() as sim:
        run_short(sim, "a", "disk")
        sim.run(HANDOVER_S + 0.5)
        assert (sim.leader(), writable(sim)) == ("b", "abc")


@pytest.mark.slow
@pytest.mark.parametrize("resource", ["disk", "memory", "no victims", "files"])
def test_a_degraded_leader_hands_over_until_the_cause_ends(sim: Sim, resource: str) -> None:
    run_short(sim, "a", resource)
    sim.run(HANDOVER_S)
    leadership = leader_and_term(sim)
    assert (leader_and_term(sim)[0], writable(sim)) == ("b", "abc")
    sim.run(PLACEMENT_S)
    assert leader_and_term(sim) == leadership
    assert sim["a"].server.readiness.problem() is None
    assert [node.name for node in sim.world.up() if node.server.readiness.defers_to_healthy_node] == ["a"]

    run_short(sim, "a", resource, is_short=False)
    sim.run_until("leader_elected", seconds=PLACEMENT_S, on="a")
    assert writable(sim) == "abc"


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("resource", ["disk", "memory", "no victims"])
def test_the_leader_stays_if_all_nodes_are_degraded(sim: Sim, resource: str) -> None:
    leadership = leader_and_term(sim)
    for name in "abc":
        run_short(sim, name, resource)
        sim.run(0.2)
    sim.run(PLACEMENT_S)
    assert (leader_and_term(sim), writable(sim)) == (leadership, "")
    assert sim.call("b", "DEL key") == 0
    assert not any(node.server.readiness.defers_to_healthy_node for node in sim.world.up())


@pytest.mark.slow
def test_leadership_does_not_return_to_a_node_that_hovers_around_its_limit(sim: Sim) -> None:
    run_short(sim, "a", "disk")
    sim.run(HANDOVER_S)
    leadership = leader_and_term(sim)
    for second in range(int(PLACEMENT_S)):
        run_short(sim, "a", "disk", is_short=second % 2 == 1)
        sim.run(1.0)
        assert writable(sim) == "abc"
    assert leader_and_term(sim) == leadership


def test_a_degraded_leader_skips_a_degraded_follower(sim: Sim) -> None:
    for name in "ab":
        run_short(sim, name, "disk")
    term = sim["a"].replicas[0].group.term
    sim.run(HANDOVER_S)
    assert (leader_and_term(sim), writable(sim)) == (("c", term + 1), "abc")


@pytest.mark.parametrize("command", ["FAILOVER", "shutdown"])
def test_a_voluntary_transfer_avoids_a_degraded_node(sim: Sim, command: str) -> None:
    run_short(sim, "b", "disk")
    sim.run(HANDOVER_S)
    node = sim["a"]
    term = node.replicas[0].group.term
    if command == "shutdown":
        sim.act("a", node.replicas[0].transfers.prepare_shutdown)
    else:
        assert sim.call("a", command) == b"OK"
    sim.run(0.5)
    assert leader_and_term(sim) == ("c", term + 1)


def test_failover_to_a_degraded_node_is_refused(sim: Sim) -> None:
    leadership = leader_and_term(sim)
    run_short(sim, "b", "disk")
    sim.run(HANDOVER_S)
    assert "b is degraded" in str(sim.call("a", "FAILOVER TO host-b 1"))
    sim["c"].kill()
    sim.run(0.1)
    assert "b is degraded" in str(sim.call("a", "FAILOVER"))
    assert leader_and_term(sim) == leadership


def test_failover_works_if_all_nodes_are_degraded(sim: Sim) -> None:
    for name in "abc":
        run_short(sim, name, "disk")
    sim.run(HANDOVER_S)
    assert sim.call("a", "FAILOVER TO host-b 1") == b"OK"
    sim.run(0.5)
    assert leader_and_term(sim)[0] == "b"


@pytest.mark.parametrize(("degraded", "healthy"), ["bc", "cb"])
def test_a_healthy_node_wins_the_election(sim: Sim, degraded: str, healthy: str) -> None:
    run_short(sim, degraded, "disk")
    sim.run(HANDOVER_S)
    term = sim["a"].replicas[0].group.term
    sim["a"].kill()
    assert writable(sim) == "bc"
    assert leader_and_term(sim) == (healthy, term + 1)


def test_a_degraded_node_that_alone_has_the_whole_log_is_elected_and_hands_over(sim: Sim) -> None:
    run_short(sim, "b", "disk")
    sim.run(HANDOVER_S)
    sim.disconnect("a", "c")
    assert sim.call("a", "SET key value") == b"OK"
    sim["a"].kill()
    assert writable(sim) == "bc"
    sim.run(0.5)
    assert leader_and_term(sim)[0] == "c"


@pytest.mark.slow
@pytest.mark.parametrize("other_fault", ["disk", "down"])
def test_writes_stop_before_the_disk_of_a_needed_follower_is_full(sim: Sim, other_fault: str) -> None:
    degrade(sim["b"], 0.4)
    sim.run(HANDOVER_S)
    assert writable(sim) == "abc"
    if other_fault == "down":
        sim["c"].kill()
    else:
        degrade(sim["c"], 0.4)
    sim.run(HANDOVER_S)
    assert writable(sim) == ""
    assert "half of disk-headroom-bytes is free on b" in str(sim.call("b", "SET key value"))
    assert sim.call("b", "DEL key") == 0
    free_disk(sim["b"])
    sim.run(0.3)
    assert writable(sim).startswith("ab")


@pytest.mark.slow
def test_a_healthy_leader_enforces_the_memory_limit_of_the_majority(sim: Sim) -> None:
    for name in "bc":
        run_short(sim, name, "memory")
    sim.run(HANDOVER_S)
    assert [sim.send(name, "SET key value").outcome() for name in "abc"] == ["OOM"] * 3
    run_short(sim, "c", "memory", is_short=False)
    sim.run(0.5)
    assert writable(sim) == "abc"


@pytest.mark.slow
@pytest.mark.parametrize("command", [b"DBSIZE", b"FLUSHALL"])
def test_a_transaction_without_keys_fails_as_a_whole_without_a_majority(sim: Sim, command: bytes) -> None:
    sim.kill("ab")
    sim.run(2)
    client = sim.connect("c")
    client.send("MULTI", [command], "PING", "EXEC")
    *queued, result = client.replies(4)
    assert queued == [b"OK", b"QUEUED", b"QUEUED"]
    assert isinstance(result, Exception)
    assert str(result).startswith("CLUSTERDOWN ")
