"""Configuration entries in real nodes: their record, their durability, and their place among a leader's entries."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

from respkv.shard.replica.store import read_configuration
from tests.integration.test_replica_changes import configs, connect, move, placed, trim_log
from tests.support.nodes import running_nodes
from tests.unit.cluster.test_peers import until


def test_the_configuration_is_no_key_and_survives_flushall_a_snapshot_and_a_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = configs(tmp_path, 2, 1)
        async with running_nodes(*settings) as nodes, connect(nodes[0]) as client:
            await client.set("key", "value")
            await move(list(nodes), "n1")
            assert (await client.dbsize(), await client.keys()) == (1, [b"key"])
            await client.flushall()
            assert read_configuration(nodes[0].replicas[0].engine).configuration.voters.keys() == {"n1"}
            await trim_log(list(nodes))
            await move(list(nodes), "n2")
            await trim_log(list(nodes))
        async with running_nodes(*settings) as nodes, connect(nodes[0]) as client:
            assert await client.keys() == [b"filler"]
            assert nodes[1].replicas[0].group.configuration.members == ("n2",)
            assert nodes[1].replicas[0].store.is_only_replica

    asyncio.run(scenario())


def test_a_configuration_entry_is_synced_before_it_commits_whatever_appendfsync_says(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 1, 1)) as (node,), connect(node) as client:
            await client.set("key", "value")
            written = node.journal.sequence
            assert node.journal.synced < written
            await move([node], "n1")
            assert node.journal.synced > written

    asyncio.run(scenario())


def test_a_configuration_entry_waits_for_a_suspended_script_and_then_needs_no_tick(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running_nodes(*configs(tmp_path, 1, 1)) as (node,), connect(node) as client, connect(node) as other:
            await other.set("key", "value")
            replica = node.replicas[0]
            tick = replica.membership.tick
            replica.membership.tick = lambda: None  # type: ignore[method-assign]
            script = asyncio.ensure_future(client.eval("while true do end", 0))
            await until(lambda: replica.leader_role.is_suspended)
            node.maps.offer(placed(node, ("n1",)))
            tick()
            assert replica.group.configuration_index == 0
            await other.script_kill()
            await asyncio.gather(script, return_exceptions=True)
            await until(lambda: replica.progress().is_complete)

    asyncio.run(scenario())


def test_a_former_only_replica_whose_data_is_lost_is_refilled(tmp_path: Path) -> None:
    async def scenario() -> None:
        settings = configs(tmp_path, 3, 1)
        async with running_nodes(*settings) as nodes:
            await move(list(nodes), "n1", "n2", "n3")
            await trim_log(list(nodes))
        shutil.rmtree(settings[0].dir / "shard-0")
        async with running_nodes(*settings) as nodes, connect(nodes[0]) as client:
            await until(lambda: 0 in nodes[0].replicas and nodes[0].replicas[0].group.votes)
            assert await client.strlen("filler") == 1000

    asyncio.run(scenario())
