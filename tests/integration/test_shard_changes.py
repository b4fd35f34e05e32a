"""Shards are added and removed while in-process nodes run."""

from __future__ import annotations

import asyncio
import io
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from respkv.admin.client import Address
from respkv.admin.transfer.backup import write_backup
from respkv.cli import change, check, keyslot, status
from respkv.cli.cluster import ClusterFlags
from respkv.cli.cluster import run as write_cluster
from respkv.cluster import map_store, shard_planner
from respkv.cluster.map import ClusterMap
from respkv.config import load
from respkv.fileio.disk import Disk
from respkv.node.core import NodeCore
from respkv.node.recovery.start import prepare_directory
from tests.integration.test_replica_changes import OPTIONS, connect
from tests.support.cluster import free_ports
from tests.support.handovers import ADD, Handovers, operate, url
from tests.support.nodes import running_nodes, single_node_config
from tests.support.stalls import LONG_S, tolerate_stalls
from tests.unit.cluster.test_peers import until

ONE_SHARD = {
    "cluster-shards": "1",
    "appendfsync": "no",
    "notify-keyspace-events": "K$",
    "journal-segment-bytes": "1mb",
    "segment-bytes": "1mb",
}


@pytest.fixture(autouse=True)
def _tolerate_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    tolerate_stalls(monkeypatch)
    monkeypatch.setattr("respkv.shard.state.libraries.LOAD_S", LONG_S)


@pytest.fixture(autouse=True)
def handovers(monkeypatch: pytest.MonkeyPatch) -> Handovers:
    return Handovers(monkeypatch)


def key_on(node: NodeCore, shard: int) -> str:
    return next(key for key in map(str, range(1000)) if node.server.router.shard_of(key.encode()) == shard)


def has_no_files(nodes: list[NodeCore], shard: int) -> Callable[[], bool]:
    return lambda: not any((node.config.dir / f"shard-{shard}").exists() for node in nodes)


def test_a_single_node_grows_restarts_and_shrinks(
    tmp_path: Path, handovers: Handovers, capsys: pytest.CaptureFixture[str]
) -> None:
    config = single_node_config(tmp_path / "node", **ONE_SHARD)

    async def grow() -> None:
        async with running_nodes(config) as [node], connect(node) as client:
            await client.function_load("#!lua name=early\nredis.register_function('f', function() end)")
            await handovers.begin(node)
            assert "scripts become slower" in capsys.readouterr().out
            assert await operate(node, ADD) == 0
            assert "`shard add --id 1` is already running" in capsys.readouterr().out
            sha = await client.script_load("return redis.call('GET', KEYS[1])")  # the target has no slots yet
            assert len(await client.execute_command("CLUSTER", "SHARDS")) == 1
            assert await client.function_delete("early")
            await handovers.complete([node])
            first, second = key_on(node, 0), key_on(node, 1)
            async with client.pubsub(ignore_subscribe_messages=False) as events:
                await events.subscribe(f"__keyspace@0__:{second}")
                await events.get_message(timeout=60)
                await client.mset({first: "a", second: "b"})
                assert (await events.get_message(timeout=60))["data"] == b"set"
            assert await client.evalsha(sha, 1, second) == b"b"
            assert await client.eval(f"return redis.call('GET', '{second}')", 1, first) == b"b"
            assert [replica.machine.read([b"DBSIZE"]) for replica in node.replicas.values()] == [1, 1]
            assert node.live.config.cluster.shards == 2

    async def shrink() -> None:
        async with running_nodes(config) as [node], connect(node) as client:
            first, second = key_on(node, 0), key_on(node, 1)
            assert await client.mget(first, second) == [b"a", b"b"]
            await client.delete(second)
            assert await operate(node, ["REMOVE-SHARD", "1"]) == 0
            await handovers.complete([node])
            await until(has_no_files([node], 1))
            assert node.server.router.only_handle is node.handles[0]
            assert await client.set(second, "c")

    async def reopen(directory: Path, name: str) -> None:
        own = single_node_config(directory, node=name, **ONE_SHARD)
        prepare_directory(own)
        async with running_nodes(own) as [node], connect(node) as client:
            assert (list(node.replicas), await client.dbsize()) == ([0], 2)
            assert await client.flushall()

    asyncio.run(grow())
    asyncio.run(shrink())
    assert check.run(config.dir) == 0
    shutil.copytree(config.dir, tmp_path / "copy")
    asyncio.run(reopen(tmp_path / "copy", "detached"))
    asyncio.run(reopen(config.dir, config.node))


def test_every_node_follows_an_added_and_a_removed_shard(
    tmp_path: Path, handovers: Handovers, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ClusterFlags(nodes=4, shards=2, replicas=3, port=free_ports(4), hosts=None)
    assert write_cluster(tmp_path, flags, init_only=True) == 0
    configs = [load(tmp_path / f"node-{i + 1}" / "respkv.toml", environ={}, flags=OPTIONS) for i in range(4)]

    async def scenario() -> None:
        async with running_nodes(*configs) as nodes:
            for words in (ADD, ["REMOVE-SHARD", "1"]):
                assert await operate(nodes[0], words) == 0
                await handovers.complete(nodes)
            await until(has_no_files(nodes, 1))
            assert sum(2 in node.replicas for node in nodes) == 3
            first, second = key_on(nodes[0], 0), key_on(nodes[0], 2)
            for count, node in enumerate(nodes, 1):
                await until(lambda node=node: node.server.readiness.problem() is None)  # type: ignore[misc]
                async with connect(node) as client:
                    assert await client.pipeline().incr(first).incr(second).execute() == [count, count]
                    assert (await client.dbsize(), len(await client.keys())) == (2, 2)
                    assert (await client.info("respkv"))["shards"] == 2
                assert [each.shard for each in node.server.verifier.status()] == [0, 2]
            capsys.readouterr()
            assert await asyncio.to_thread(keyslot.run, second, url(nodes[3])) == 0
            assert ", shard 2, leader" in capsys.readouterr().out
            await asyncio.to_thread(status.run, url(nodes[3]), as_json=True)
            output = capsys.readouterr().out  # it includes the nodes' log lines
            document = json.JSONDecoder().raw_decode(output, output.index('{\n  "healthy"'))[0]
            assert [each["shard"] for each in document["shards"]] == [0, 2]

    asyncio.run(scenario())


def test_a_full_target_ends_the_command_and_cancel_removes_the_new_shard(
    tmp_path: Path, handovers: Handovers, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change, "BLOCKED_S", 0)

    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path, **ONE_SHARD)) as [node], connect(node) as client:
            await client.set("key", "value")
            await handovers.begin(node)
            address = Address.parse(url(node))
            assert await asyncio.to_thread(write_backup, address, io.BytesIO(), Mock(), Mock()) == 1
            await client.config_set("maxmemory", 1)
            assert await operate(node, ADD, wait=True) == 1
            assert "is blocked: shard 1 has no room on" in capsys.readouterr().err
            assert await operate(node, ["CANCEL"], wait=True) == 0
            await until(has_no_files([node], 1))
            assert await client.get("key") == b"value"

    asyncio.run(scenario())


def founding_map(node: NodeCore) -> ClusterMap:
    """Returns the map with which `shard add` would begin on a single node."""
    current, view = node.server.changes._state()
    changed = shard_planner.add(current, view, shard=1).map
    return replace(changed, revision=current.revision + 1, cluster=node.vetting.manifest.cluster)


def test_only_the_journal_that_the_map_names_founds_a_shard_and_only_once(tmp_path: Path, handovers: Handovers) -> None:
    handovers.is_postponed = True

    async def scenario() -> None:
        async with running_nodes(single_node_config(tmp_path, **ONE_SHARD)) as [node]:
            await until(lambda: 0 in node.server.changes._state()[1].leaders)
            begun: Any = founding_map(node)

            def is_founded_by(cluster_map: ClusterMap) -> bool:
                node.replica_set.follow(cluster_map)
                node.replica_set.tick()
                return 1 in node.journal.logs

            node.maps.offer(begun)
            assert not is_founded_by(replace(begun, change=replace(begun.change, founder="a lost journal")))
            assert is_founded_by(begun)
            await until(lambda: node.handles[1].leads)
            assert await operate(node, ["CANCEL"], wait=True) == 0
            await until(lambda: has_no_files([node], 1)() and not node.replica_set._deleting)
            assert not is_founded_by(begun)
            node.replica_set.follow(node.maps.current)

    asyncio.run(scenario())


def test_a_shard_that_was_removed_while_the_node_was_down_is_deleted_at_startup(
    tmp_path: Path, handovers: Handovers
) -> None:
    config = single_node_config(tmp_path, **ONE_SHARD)

    async def begin() -> ClusterMap:
        async with running_nodes(config) as [node]:
            await handovers.begin(node)
            return node.maps.current

    async def restart() -> None:
        async with running_nodes(config) as [node]:
            assert (list(node.journal.logs), has_no_files([node], 1)()) == ([0], True)

    before = asyncio.run(begin())
    removed = replace(before, revision=before.revision + 1, topology=before.topology.with_replicas(1, ()), change=None)
    map_store.write(tmp_path, map_store.StoredMap(map=removed), Disk())
    asyncio.run(restart())
