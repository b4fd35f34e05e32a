"""Recovers and restores directories that were copied around a slot handover."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from respkv.cli import recover
from respkv.cluster import map_store
from respkv.cluster.slots import slot_of
from respkv.cluster.topology import Node
from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.node.core import NodeCore
from respkv.node.manifest import WrongDirectory
from respkv.node.recovery.start import prepare_directory
from respkv.reply import RespError
from respkv.server.migration import coordinator
from respkv.shard.cross_shard.exclusive import Done
from respkv.shard.migration.handover import hand_over
from tests.integration.test_replica_changes import connect
from tests.support.handovers import Handovers, operate
from tests.support.nodes import running_nodes, single_node_config
from tests.support.stalls import tolerate_stalls

OPTIONS = {"cluster-shards": "2", "appendfsync": "no", "journal-segment-bytes": "1mb", "segment-bytes": "1mb"}
KEYS = [f"key {number}" for number in range(20)]
FLAGS = recover.Flags(save_summary=None, summaries=(), recreate_lost_shards=False, yes=True)


@pytest.fixture(autouse=True)
def _tolerate_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    tolerate_stalls(monkeypatch)


@pytest.fixture(autouse=True)
def keep_logging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    """A stopped node whose cluster map shows a handover that its shards have not seen."""
    config = single_node_config(tmp_path / "node", **OPTIONS)

    async def fill() -> None:
        async with running_nodes(config) as [node], connect(node) as client:
            await client.mset(dict.fromkeys(KEYS, "value"))

    asyncio.run(fill())
    stored = map_store.read(config.dir)
    topology = stored.map.topology
    slots = [slot for key in KEYS if topology.slots[slot := slot_of(key.encode())] == 1]
    topology = topology.with_slots_moved(slots, 1, 0)
    topology = topology.with_nodes([*topology.nodes, Node("second", "127.0.0.1", 1, 2, 3)])
    changed = replace(stored.map, revision=stored.map.revision + 1, topology=topology)
    map_store.write(config.dir, replace(stored, map=changed), Disk())
    return config


def copy_running(node: NodeCore, target: Path) -> None:
    """Copies a running node's directory once its worker thread, which renames and deletes files, is idle.

    The event loop is blocked meanwhile, so no new job starts.
    """
    wait = node._environment.worker.submit(lambda: None, lambda _error: None)
    wait()
    shutil.copytree(node.config.dir, target)


async def check_serves_all_keys(config: Config) -> None:
    async with running_nodes(config) as [node], connect(node) as client:
        epochs = [shard.slot_epoch for shard in node.topology.shards]
        assert [handle.state.slot_epoch for handle in node.handles] == epochs != [0, 0]
        assert [await client.get(key) for key in KEYS] == [b"value"] * len(KEYS)
        assert await client.mset(dict.fromkeys(KEYS, "new"))
        assert await client.dbsize() == len(KEYS)


def test_recover_returns_the_slots_to_the_shard_that_has_their_keys(
    config: Config, capsys: pytest.CaptureFixture[str]
) -> None:
    summary = config.dir.with_name("summary.json")
    assert recover.run([config.dir], recover.Flags(**vars(FLAGS) | {"save_summary": summary})) == 0
    assert recover.run([config.dir], recover.Flags(**vars(FLAGS) | {"summaries": [summary]})) == 0
    output = capsys.readouterr().out
    assert "slots of shard 0 to shard 1" in output
    assert "shard 0 is from before a slot handover" in output
    asyncio.run(check_serves_all_keys(config))


def test_a_copy_that_runs_alone_is_reconciled(config: Config, tmp_path: Path) -> None:
    shutil.copytree(config.dir, tmp_path / "copy")
    own = single_node_config(tmp_path / "copy", **OPTIONS)
    prepare_directory(own)
    asyncio.run(check_serves_all_keys(own))


def test_a_copy_is_not_restored_to_other_nodes(config: Config, tmp_path: Path) -> None:
    shutil.copytree(config.dir, tmp_path / "copy")
    member = single_node_config(tmp_path / "copy", node="second", **OPTIONS, **{"cluster-secret": "s" * 32})
    with pytest.raises(WrongDirectory, match="Run `respkv recover` on one copy"):
        prepare_directory(member)


def test_slots_can_move_again_after_a_recovery_in_the_middle_of_a_migration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    options = OPTIONS | {"cluster-shards": "1"}
    config = single_node_config(tmp_path / "node", **options)
    running: list[NodeCore] = []

    def copy_when_committed(done: Done, error: RespError | None) -> None:
        """Copies the directory when shard 0 has handed over, the target has only prepared, and no node has the map."""
        if error is None and not (tmp_path / "committed").exists():
            copy_running(running[0], tmp_path / "committed")
        done(error)

    monkeypatch.setattr(
        coordinator, "hand_over", lambda *args: hand_over(*args[:-1], partial(copy_when_committed, args[-1]))
    )
    handovers = Handovers(monkeypatch)

    async def copy_around_handover() -> None:
        async with running_nodes(config) as [node], connect(node) as client:
            running.append(node)
            await client.mset(dict.fromkeys(KEYS, "value"))
            await handovers.begin(node)
            await handovers.close_gates()
            copy_running(node, tmp_path / "staged")
            await handovers.complete([node])

    async def rebalance(own: Config) -> None:
        async with running_nodes(own) as [node], connect(node) as client:
            assert (await client.dbsize(), await client.mget(KEYS)) == (len(KEYS), [b"value"] * len(KEYS))
            for words in (["REBALANCE"], ["REMOVE-SHARD", "1"]):
                assert await operate(node, words) == 0
                await handovers.complete([node])
                assert (await client.dbsize(), await client.mget(KEYS)) == (len(KEYS), [b"value"] * len(KEYS))
            assert len(node.topology.live_shards) == 1

    asyncio.run(copy_around_handover())
    for name in ("staged", "committed"):
        capsys.readouterr()
        assert recover.run([tmp_path / name], FLAGS) == 0
        assert "no survivor has a complete copy" not in capsys.readouterr().out
        asyncio.run(rebalance(single_node_config(tmp_path / name, port=str(config.port), **options)))
