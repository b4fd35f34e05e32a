"""Recovers and restores a directory whose cluster map shows a slot handover that its shards have not seen."""

from __future__ import annotations

import shutil
from dataclasses import replace as replace_fields
from pathlib import Path

import pytest
import redis
from msgspec.structs import replace

from respkv.cli import recover
from respkv.cluster import map_store
from respkv.cluster.topology import Node
from respkv.config import load
from respkv.fileio.disk import Disk
from respkv.keyspace.hash_slot import slot_of
from respkv.node.identity.manifest import WrongDirectory
from respkv.node.recovery.start import prepare_directory
from tests.support.cluster import CLUSTER_PORT_OFFSET, PEER_PORT_OFFSET, free_ports
from tests.support.running import embedded_server
from tests.support.wire import HOST

OPTIONS = {"cluster_shards": 2, "segment_bytes": "1mb"}
KEYS = [f"key {number}" for number in range(20)]
FLAGS = recover.Flags(save_summary=None, summaries=(), recreate_lost_shards=False, yes=True)


def write_directory(directory: Path) -> int:
    """Returns the port of the node, which is stopped."""
    port = free_ports(1)
    with embedded_server(directory, port=port, **OPTIONS), redis.Redis(port=port) as client:
        client.mset(dict.fromkeys(KEYS, "value"))
    stored = map_store.read(directory)
    topology = stored.map.topology
    slots = [slot for key in KEYS if topology.slots[slot := slot_of(key.encode())] == 1]
    topology = topology.with_slots_moved(slots, 1, 0)
    other = free_ports(1)
    topology = topology.with_nodes(
        [*topology.nodes, Node("second", HOST, other, other + CLUSTER_PORT_OFFSET, other + PEER_PORT_OFFSET)]
    )
    changed = replace(stored.map, revision=stored.map.revision + 1, topology=topology)
    map_store.write(directory, replace(stored, map=changed), Disk())
    return port


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_directory(directory := tmp_path_factory.mktemp("original"))
    return directory


def check_serves_all_keys(directory: Path, port: int) -> None:
    """A shard executes commands only if its slot epoch is that of the map."""
    with embedded_server(directory, port=port, **OPTIONS), redis.Redis(port=port) as client:
        assert [client.get(key) for key in KEYS] == [b"value"] * len(KEYS)
        assert client.mset(dict.fromkeys(KEYS, "new"))
        assert client.dbsize() == len(KEYS)
    assert any(shard.slot_epoch for shard in map_store.read(directory).map.topology.shards)


@pytest.mark.slow
def test_recover_returns_the_slots_to_the_shard_that_has_their_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)
    directory, summary = tmp_path / "node", tmp_path / "summary.json"
    port = write_directory(directory)
    assert recover.run([directory], replace_fields(FLAGS, save_summary=summary)) == 0
    assert recover.run([directory], replace_fields(FLAGS, summaries=[summary])) == 0
    output = capsys.readouterr().out
    assert "slots of shard 0 to shard 1" in output
    assert "shard 0 is from before a slot handover" in output
    check_serves_all_keys(directory, port)


def test_a_copy_that_runs_alone_is_reconciled(original: Path, tmp_path: Path) -> None:
    check_serves_all_keys(shutil.copytree(original, tmp_path / "copy"), free_ports(1))


def test_a_copy_is_not_restored_to_other_nodes(original: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(original, tmp_path / "copy")
    flags = {"dir": str(copy), "node": "second", "cluster-shards": "2", "cluster-secret": "s" * 32}
    with pytest.raises(WrongDirectory, match="Run `respkv recover` on one copy"):
        prepare_directory(load(environ={}, flags=flags))
