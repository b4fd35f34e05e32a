"""Nodes gain and lose replicas while they serve clients. The nodes run in this process and are given maps directly."""

from __future__ import annotations

import asyncio
import gc
import shutil
import threading
import weakref
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from respkv.cli import check
from respkv.cli.cluster import ClusterFlags
from respkv.cli.cluster import run as write_cluster
from respkv.cluster.map import MEMBERSHIP_VERSION, Change, ClusterMap
from respkv.config import Config, load
from respkv.node.core import NodeCore
from respkv.raft.configuration import Configuration
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INVITATION
from respkv.shard.replica.store import ReplicaStore
from respkv.storage.engine import Engine
from tests.support.cluster import free_ports
from tests.support.nodes import running_nodes
from tests.unit.cluster.test_peers import until

# A short log makes new replicas start from a snapshot. All nodes share one event loop, so timeouts are generous.
OPTIONS = {
    "journal-keep-bytes": "0",
    "journal-segment-bytes": "1mb",
    "election-timeout-ms": "1500",
    "cluster-timeout-ms": "30000",
    "appendfsync": "no",
    "notify-keyspace-events": "Kl",
}


def configs(directory: Path, nodes: int, replicas: int) -> list[Config]:
    flags = ClusterFlags(nodes=nodes, shards=1, replicas=replicas, port=free_ports(nodes), hosts=None)
    assert write_cluster(directory, flags, init_only=True) == 0
    return [load(directory / f"node-{i + 1}" / "respkv.toml", environ={}, flags=OPTIONS) for i in range(nodes)]


def connect(node: NodeCore, **options: Any) -> Redis:
    """Returns a client that reports every error instead of retrying."""
    return Redis(port=node.config.port, retry=Retry(NoBackoff(), 0), socket_timeout=60, **options)


def placed(node: NodeCore, names: tuple[str, ...]) -> ClusterMap:
    """Returns the successor of the node's map in which the shard is on the nodes `names`."""
    current = node.maps.current
    topology = replace(
        current.topology,
        epoch=current.topology.epoch + 1,
        shards=(replace(current.topology.shards[0], replicas=names),),
    )
    cluster = node.vetting.manifest.cluster
    return replace(
        current, revision=current.revision + 100, version=MEMBERSHIP_VERSION, cluster=cluster, topology=topology
    )


async def move(nodes: list[NodeCore], *names: str) -> None:
    """Moves the shard to the nodes `names`, and waits until the other nodes have deleted their replicas."""
    cluster_map = placed(nodes[0], names)
    for node in nodes:
        node.maps.offer(cluster_map)

    def is_done(node: NodeCore) -> bool:
        if node.config.node in names:
            return 0 in node.replicas and node.replicas[0].progress().is_complete
        return not node.replicas and not (node.config.dir / "shard-0").exists()

    await until(lambda: all(map(is_done, nodes)))


async def trim_log(nodes: list[NodeCore]) -> None:
    """Waits until every replica has trimmed its log, so that a new replica needs a snapshot."""
    async with connect(nodes[0]) as client:
        await client.set("filler", bytes(1000))
    await until(lambda: all(each.group.log.base_index > 1 for node in nodes for each in node.replicas.values()))


@asynccontextmanager
async def traffic(nodes: list[NodeCore]) -> AsyncIterator[None]:
    """Runs clients on every node, which fail on any error, lost or repeated write, or stale read."""
    is_running, acknowledged = True, 0

    async def run(node: NodeCore, key: str) -> None:
        nonlocal acknowledged
        async with connect(node) as client:
            count = int(await client.get(key) or 0)
            while is_running:
                pipeline = client.pipeline(transaction=count % 4 == 0)
                pipeline.incr(key).get(key).set(f"{key}:copy", count).incr("total")
                *replies, total = await pipeline.execute()
                count, acknowledged = count + 1, max(acknowledged, total)
                assert replies == [count, b"%d" % count, True]
                before = acknowledged
                assert int(await client.get("total")) >= before
                assert await client.eval_ro("return redis.call('GET', KEYS[1])", 1, key) == b"%d" % count

    async with asyncio.TaskGroup() as tasks:
        for node in nodes:
            for number in range(2):
                tasks.create_task(run(node, f"{node.config.node}:{number}"))
        yield
        is_running = False


def test_a_shard_moves_to_other_nodes_and_back_without_a_failed_command(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 6, 3)) as nodes, traffic(nodes):
            await trim_log(nodes)
            await move(nodes, "n4", "n5", "n6")
            assert all(node.journal.tombstones[0].voter_status is VoterStatus.LEARNER for node in nodes[:3])
            await move(nodes, "n2")
            await move(nodes, "n1", "n3", "n5")

    asyncio.run(scenario())
    assert [check.run(path) for path in sorted(tmp_path.glob("node-*"))] == [0] * 6


def test_blocked_subscribed_and_caching_clients_follow_a_move(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 3, 1)) as nodes:
            clients = [connect(node) for node in nodes]
            blocked = [asyncio.create_task(client.blpop([f"queue{i}"])) for i, client in enumerate(clients)]
            events = clients[2].pubsub()
            await events.subscribe("__keyspace@0__:queue0")
            await until(lambda: len(nodes[0].replicas[0].machine.wait_queues.of_key) == 3)
            caching = connect(nodes[0], protocol=3, single_connection_client=True)
            await caching.client_tracking(on=True)
            await trim_log(nodes)
            backup = connect(nodes[0], single_connection_client=True)
            files = await backup.execute_command("BACKUP", "BEGIN", 0)

            await move(nodes, "n2")

            assert len(await backup.execute_command("BACKUP", "READ", 0, 0)) == files[0][1]
            for i, task in enumerate(blocked):
                await clients[i].rpush(f"queue{i}", "job")
                assert tuple(await task) == (b"queue%d" % i, b"job")
            while (event := await events.get_message(timeout=60)) and event["type"] != "message":
                pass
            assert event["data"] == b"rpush"
            await until(lambda: nodes[0].server.feed._sources[0] is not None)
            assert nodes[0].server.feed._sources[0][0] == "n2"
            assert await clients[1].eval("return redis.call('PUBLISH', 'channel', 'text')", 0) == 0
            infos = [await client.info("respkv") for client in clients]
            assert [(info["replicas_held"], info["epoch"]) for info in infos] == [(0, 2), (1, 2), (0, 2)]
            await until(lambda: all(node.server.readiness.problem() is None for node in nodes))
            for each in (events, caching, backup, *clients):
                await each.aclose()

    asyncio.run(scenario())


def test_replicas_and_users_survive_a_restart_after_a_move(tmp_path: Path) -> None:
    all_configs = configs(tmp_path, 2, 1)

    async def before() -> None:
        async with running_nodes(*all_configs) as nodes, connect(nodes[0]) as client:
            await client.execute_command("ACL", "SETUSER", "alice", "on", ">secret", "+@all", "~*")
            await client.set("key", "value")
            await move(nodes, "n2")

    async def after() -> None:
        async with running_nodes(*all_configs) as nodes:
            assert [list(node.replicas) for node in nodes] == [[], [0]]
            assert not leftover.exists()
            async with connect(nodes[0], username="alice", password="secret") as client:
                assert await client.get("key") == b"value"

    asyncio.run(before())
    assert b"alice" in (all_configs[0].dir / "users").read_bytes()
    leftover = all_configs[0].dir / "shard-0"  # as after a crash during the deletion
    leftover.mkdir()
    (leftover / "000002.0.data").write_bytes(b"rest")
    asyncio.run(after())


def test_a_node_serves_while_its_new_replica_loads_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loading, may_finish, open_incoming = threading.Event(), threading.Event(), ReplicaStore.open_incoming

    def slowly(store: ReplicaStore, index: int, term: int, pause: Callable[[], None]) -> Engine:
        assert threading.current_thread() is not threading.main_thread()
        loading.set()
        assert may_finish.wait(60)
        return open_incoming(store, index, term, pause)

    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 2, 1)) as nodes, connect(nodes[1]) as client:
            await trim_log(nodes)
            moving = asyncio.create_task(move(nodes, "n2"))
            await until(loading.is_set)
            assert await client.incr("counter") == 1
            assert (await client.info("everything"))["replicas_held"] == 1
            await until(lambda: nodes[1].server.readiness.problem() is None)
            async with connect(nodes[0], protocol=3, decode_responses=True) as asking:
                (shard,) = await asking.execute_command("CLUSTER", "SHARDS")
            roles = [(each["role"], each["health"]) for each in shard["nodes"]]
            assert roles == [("replica", "loading"), ("master", "online")]
            may_finish.set()
            await moving
            assert await client.incr("counter") == 2

    monkeypatch.setattr(ReplicaStore, "open_incoming", slowly)
    asyncio.run(scenario())


def test_a_dropped_replica_frees_its_keys_and_keeps_its_counters(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 2, 1)) as nodes, connect(nodes[0]) as client:
            await client.set("key", "value")
            await client.get("missing")
            engine = weakref.ref(nodes[0].replicas[0].engine)
            await move(nodes, "n2")
            await until(lambda: engine() is None)
            assert (await client.info("stats"))["keyspace_misses"] == 1

    gc.disable()  # only the node's own collection may free the engine
    try:
        asyncio.run(scenario())
    finally:
        gc.enable()


def test_a_wiped_founding_node_holds_only_the_replicas_to_which_it_is_invited(tmp_path: Path) -> None:
    all_configs = configs(tmp_path, 4, 3)

    async def before() -> None:
        async with running_nodes(*all_configs) as nodes:
            await move(nodes, "n2", "n3", "n4")

    async def after() -> None:
        async with running_nodes(*all_configs) as nodes, connect(nodes[0]) as client:
            assert not nodes[0].replicas
            assert nodes[0].journal.tombstones[0].voter_status > VoterStatus.LEARNER, "it has lost its term and vote"
            assert await client.incr("counter") == 1
            await move(nodes, "n1", "n2", "n3")
            assert await client.incr("counter") == 2

    asyncio.run(before())
    shutil.rmtree(all_configs[0].dir)
    asyncio.run(after())


def test_an_invitation_is_postponed_while_the_disk_is_nearly_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 2, 1)) as nodes:
            with monkeypatch.context() as patch:
                patch.setattr(nodes[1].replica_set._disk, "free_bytes", lambda _directory: 1 << 20)
                moving = asyncio.create_task(move(nodes, "n2"))
                await until(lambda: nodes[1].replica_set._is_short_of_space)
                assert not nodes[1].journal.logs
            await moving

    asyncio.run(scenario())


def test_outdated_and_premature_invitations_create_no_replica(tmp_path: Path) -> None:
    def invite(node: NodeCore, index: int) -> None:
        members = Configuration(voters={"n2": ""}, non_voters={node.config.node: ""})
        node.deliver("n2", [INVITATION, 0, 1, index, members])

    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 3, 1)) as nodes:
            invite(nodes[2], 5)
            assert not nodes[2].journal.logs
            await move(nodes, "n2")
            await until(lambda: not nodes[0].replica_set._deleting)
            removed_at = nodes[0].journal.tombstones[0].removed_at
            assert removed_at == nodes[1].replicas[0].group.configuration_index
            invite(nodes[0], removed_at - 1)
            assert not nodes[0].journal.logs

    asyncio.run(scenario())


@pytest.mark.parametrize("has_change", [True, False])
def test_every_write_is_synced_while_a_change_runs(tmp_path: Path, has_change: bool) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 1, 1)) as (node,), connect(node) as client:
            placement = (("n1",),)
            running = replace(node.maps.current, change=Change(title="test", previous=placement, goal=placement))
            node.journal_sync.follow(running)
            if not has_change:
                node.journal_sync.follow(node.maps.current)
            await client.set("key", "value")
            assert (node.journal.synced == node.journal.sequence) == has_change

    asyncio.run(scenario())
