"""A cluster that mixes both read modes and both versions, with a leader that is paused or cut off."""

from __future__ import annotations

import select
import time
from contextlib import ExitStack, closing
from pathlib import Path

from tests.crash.harness.inject import Injector
from tests.crash.harness.network import Mesh, separate
from tests.released.version import CURRENT, Program, cluster
from tests.support.cluster import STABLE_LEADERS, NodeProcess, TestCluster, wait_until
from tests.support.wire import Wire

FIRST, SECOND = "{a}", "{b}"  # on different shards
READS = (
    [f"GET {FIRST}"],
    [f"GET {FIRST}", f"GETRANGE {SECOND} 0 -1"],
    [f"MGET {FIRST} {SECOND}"],
    [f"EVAL_RO return(redis.call('GET',KEYS[1])) 1 {SECOND}"],
    [f"WATCH {FIRST}", f"GET {FIRST}"],
)
STALE_REPLY_S = 0.2  # the time that a deposed leader gets to answer before it hears of its successor


def test_no_node_of_a_mixed_cluster_serves_a_stale_read(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with (
        cluster(tmp_path / "data", released, start=False, **STABLE_LEADERS) as nodes,
        closing(Mesh(nodes.nodes)) as mesh,
    ):
        default, old, leased = nodes.nodes
        for node in (default, leased):
            CURRENT.run(node)
        old.options["READ_MODE"] = leased.options["READ_MODE"] = "lease"
        injector = Injector(default)
        nodes.start()
        assert nodes.shard_of(FIRST) != nodes.shard_of(SECOND)
        for leader in (old, leased, default):
            nodes.transfer_leadership(leader)
            check_deposed(nodes, mesh, leader, injector if leader is default else None)
        nodes.transfer_leadership(default)
        leased.kill()  # only the release can confirm reads now
        check_reads(nodes, b"last")
        for node in nodes.nodes:
            assert "peer_link_broken" not in node.log()


def write(node: NodeProcess, value: bytes) -> None:
    for key in (FIRST, SECOND):
        wait_until(lambda key=key: node.call("SET", key, value), f"{node.name} writes {key}")


def values_in(replies: list[object]) -> set[object]:
    flat = (each for reply in replies for each in (reply if isinstance(reply, list) else [reply]))
    return {each for each in flat if each != b"OK"}


def check_reads(nodes: TestCluster, value: bytes) -> None:
    write(nodes.nodes[0], value)
    for node in nodes.running:
        with Wire(node.port) as client:
            for commands in READS:
                assert values_in(client.pipeline(*commands)) == {value}, (node.name, commands)


def check_deposed(nodes: TestCluster, mesh: Mesh, leader: NodeProcess, injector: Injector | None) -> None:
    """Cuts off and pauses `leader`, and sends it reads once the others have written. `injector` stops its clocks."""
    others = [node for node in nodes.nodes if node is not leader]
    check_reads(nodes, b"old")
    with ExitStack() as stack:
        clients = [stack.enter_context(Wire(leader.port)) for _ in READS]
        assert [client("PING") for client in clients] == [b"PONG"] * len(READS)
        separate(mesh, [[leader], others])
        leader.freeze()
        frozen_at = time.monotonic()
        write(others[0], b"new")
        for client, commands in zip(clients, READS, strict=True):
            client.send(*commands)
        if injector is not None:
            injector.freeze_clocks(int((time.monotonic() - frozen_at) * 1000))
        leader.thaw()
        select.select([client.socket for client in clients[:-1]], [], [], STALE_REPLY_S)  # WATCH is answered anyway
        mesh.heal()
        for client, commands in zip(clients, READS, strict=True):
            assert b"old" not in values_in(client.replies(len(commands))), (leader.name, commands)
    nodes.wait_ready()
