"""Tests how the CLUSTER replies show dead nodes, broken links and partitions."""

from __future__ import annotations

from respkv.admin.client import parse_info
from respkv.cluster.topology import redis_id
from tests.sim.cluster import Sim
from tests.support.replies import pairs

UP, SUSPECTED, FAILED = (b"", b"online", True), (b"fail?", b"fail", False), (b"fail", b"fail", False)


def state(sim: Sim, observer: str, name: str) -> tuple[bytes, bytes, bool]:
    """Returns a node's failure flag in NODES, its health in SHARDS, and whether SLOTS lists it."""
    id_ = redis_id("sim", name).encode()
    with sim.connect(observer, cluster_view=True) as wire:
        line = next(line for line in wire("CLUSTER NODES").splitlines() if line.startswith(id_))
        flags, master = line.split()[2:4]
        assert master == b"-" or line in wire([b"CLUSTER", b"REPLICAS", master])
        health = {node[b"id"]: node[b"health"] for node in map(pairs, pairs(wire("CLUSTER SHARDS")[0])[b"nodes"])}
        return flags.partition(b",")[2], health[id_], id_ in wire.raw("CLUSTER SLOTS")


def slots(sim: Sim, name: str) -> list[int]:
    info = parse_info(sim.connect(name, cluster_view=True)("CLUSTER INFO").decode())
    return [int(info[f"cluster_slots_{each}"]) for each in ("ok", "pfail", "fail")]


def test_a_dead_node_is_failed_until_it_returns() -> None:
    with Sim() as sim:
        sim.kill("a")
        sim.run_until(lambda: state(sim, "b", "a") == state(sim, "c", "a") == FAILED, "a has failed")
        sim.rejoin("a")
        assert state(sim, "b", "a") == UP


def test_a_node_that_a_peer_reaches_is_only_suspected() -> None:
    with Sim() as sim:
        sim.disconnect("b", "c")
        sim.run(5)
        assert (state(sim, "b", "c"), state(sim, "c", "b"), state(sim, "a", "c")) == (SUSPECTED, SUSPECTED, UP)


def test_only_the_majority_of_a_partition_declares_failures() -> None:
    with Sim() as sim:
        sim.isolate("c", notice=True)
        sim.run(5)
        assert (state(sim, "a", "c"), state(sim, "c", "a")) == (FAILED, SUSPECTED)
        assert (slots(sim, "a"), slots(sim, "c")) == ([16384, 0, 0], [0, 0, 16384])


def test_a_minority_of_nodes_that_serves_all_keys_declares_failures() -> None:
    with Sim(nodes=4) as sim:
        sim.kill("cd")
        sim.run_until(lambda: state(sim, "a", "c") == FAILED, "c has failed")
