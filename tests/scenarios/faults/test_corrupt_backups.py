"""Corruption on a node never enters a base copy, and a restore never takes a corrupt one for intact."""

from __future__ import annotations

import io
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from respkv.admin.backup import bases
from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.objects import ArchiveError, deflate
from respkv.admin.backup.points import Point
from respkv.admin.backup.restoring import Restore, RestoreScope
from respkv.admin.backup.verifying import check_objects
from respkv.admin.client import ClientError
from respkv.admin.transfer import files
from respkv.admin.transfer.export.snapshots import RemoteSnapshot
from respkv.storage import opening
from respkv.storage.engine import LogPosition
from respkv.storage.unreadable import mark
from tests.sim.archiver import SimArchiver, period_of
from tests.sim.cluster import Sim
from tests.sim.faults.corruption import corrupt_value, files_with, store, value_of, wait_intact
from tests.sim.storage import SMALL_FILES
from tests.support.replies import error

pytestmark = pytest.mark.slow

KEYS = [f"key:{number}" for number in range(5)]
on_both_engines = pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])


def cluster(engine, nodes=3, **options):
    if engine == "rocksdb":
        pytest.importorskip("rocksdict")
    return Sim(nodes, engine=engine, read_cache_bytes=0, **SMALL_FILES | options)


def archived(sim):
    """Stores `KEYS`, and returns an archiver whose first base copy has them."""
    store(sim, KEYS)
    return SimArchiver(sim)


def restore(archiver, pattern=b"[kno]*"):
    """Restores the present, and returns the keys and the warnings. By default, only the filler keys are left out."""
    archiver.catch_up()
    scope = RestoreScope(pattern=pattern)
    catalog, output, warnings = Catalog.read(archiver.archive), io.BytesIO(), []
    (period,) = catalog.periods()
    Restore(catalog, Point(period, period.until_us), scope, warnings.append).write(output, Mock())
    found = files.read(output.getvalue(), files.Position())
    return sorted(item.name.decode() for item in found if isinstance(item, files.Key)), warnings


def base_names(archiver):
    return {name for name in archiver.destination.sizes() if "/base/" in name}


def rewrite_base(archiver, number, change=lambda data: data, **fields):
    """Changes the data or the index entry of shard 0 in a base copy. Its objects keep valid checksums."""
    archiver.catch_up()
    archive, (folder, index) = archiver.archive, period_of(archiver.archive).bases[number]
    data = change(archive.read_piece(folder.piece_name(0, 0)))
    for name in folder.sizes:
        archive.destination.delete(name)
    size = archive.write(folder.piece_name(0, 0), None, deflate(data))
    archive.write(folder.index_name, replace(index, shards={0: replace(index.shards[0], pieces=[size], **fields)}))
    return folder.index_name


def flipping(key):
    def change(data):
        at = data.index(value_of(key)[2000:2100])
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]

    return change


# -- taking a base copy


@on_both_engines
def test_a_corrupt_snapshot_is_discarded_and_the_node_repairs_itself(engine):
    with cluster(engine) as sim:
        archiver = archived(sim)
        before = base_names(archiver)
        corrupt_value(sim, "a", "key:3")
        assert not archiver.take_base()
        assert base_names(archiver) == before
        sim.run_until(archiver.take_base, "an intact base copy is stored")
        assert restore(archiver) == (KEYS, [])
        assert not check_objects(archiver.archive, Mock())[0].bad


@pytest.mark.parametrize("is_dead", [False, True])
def test_corruption_in_the_last_writes_is_not_a_torn_tail(is_dead):
    with Sim(nodes=1, engine="bitcask") as sim:
        archiver = SimArchiver(sim)
        sim.call("a", ["MSET", "new", value_of("new"), "other", "value"])
        if is_dead:
            sim.call("a", "SET new value")
        archiver.catch_up()
        corrupt_value(sim, "a", "new")
        assert not archiver.take_base()
        sim.run_until(archiver.take_base, "an intact base copy is stored")
        assert restore(archiver) == (["new", "other"], [])


@pytest.mark.sample(2)
@on_both_engines
@pytest.mark.parametrize("nodes", [1, 3])
def test_no_base_copy_is_taken_while_a_key_is_lost(engine, nodes):
    with cluster(engine, nodes, journal_keep_bytes=8000) as sim:
        archiver = archived(sim)
        corrupt_value(sim, sim.running, "key:3")
        assert not archiver.take_base()
        assert sim.call("a", "SET unarchived 1") == b"OK"
        for _ in range(3):
            sim.run(5)
            assert not archiver.take_base()
        archiver.restart()
        archiver.catch_up()  # the timeline survives the rebuild of RocksDB's files
        assert sim.call("a", ["SET", "key:3", value_of("key:3")]) == b"OK"
        wait_intact(sim)
        sim.run_until(archiver.take_base, "an intact base copy is stored")
        assert restore(archiver) == (KEYS, [])


@on_both_engines
def test_a_marker_that_the_node_has_not_noticed_is_refused(engine):
    with cluster(engine, nodes=1) as sim:
        store(sim, KEYS)
        data = sim.replica("a").engine
        on_damage, data.on_damage = data.on_damage, Mock()
        mark(data, [b"key:3"])
        store(sim, ["later"])
        data.on_damage = on_damage
        sim.replica("a").repair.keys.unreadable.clear()
        with sim.connect("a") as wire:
            assert type(wire("BACKUP BEGIN 0")) is list
            while (reply := wire("BACKUP VERIFY")) is None:
                pass
        assert "a key is lost" in error(reply)


@on_both_engines
def test_bytes_that_change_on_the_way_are_refused(engine, monkeypatch):
    read = RemoteSnapshot.read

    def faulty(snapshot, number):
        parts = read(snapshot, number)
        return (flipping("key:3")(part) if value_of("key:3")[2000:2100] in part else part for part in parts)

    with cluster(engine, nodes=1) as sim:
        archiver = archived(sim)
        monkeypatch.setattr(RemoteSnapshot, "read", faulty)
        assert not archiver.take_base()


@on_both_engines
def test_a_truncated_file_is_refused(engine):
    with cluster(engine) as sim:
        store(sim, KEYS)
        with sim.connect("a") as wire:
            names = [name.decode() for name, _ in wire("BACKUP BEGIN 0")]
            file = files_with(sim, "a", value_of("key:3")[2000:2100])[0]
            with file.open("r+b") as opened:
                opened.truncate(100)
            assert "has corrupt data" in error(wire(f"BACKUP READ {names.index(file.name)} 0"))
        sim.run_until(lambda: not sim.replica("a").is_healthy, "the node has found the corruption")


@on_both_engines
def test_the_archiver_verifies_the_snapshot_of_a_node_that_cannot(engine, monkeypatch):
    monkeypatch.setattr(RemoteSnapshot, "verify_on_node", lambda _snapshot: None)
    with cluster(engine) as sim:
        archiver = archived(sim)
        corrupt_value(sim, "a", "key:3")
        with pytest.raises(ClientError, match=r"shard 0 has corrupt data .* run `respkv verify`"):
            bases.take_base(archiver.archive, archiver.nodes, lambda: sim.run(0.1) or archiver.poll())


@on_both_engines
@pytest.mark.parametrize("is_node_older", [False, True])
def test_the_archiver_needs_neither_temporary_files_nor_rocksdb(engine, is_node_older, monkeypatch):
    with cluster(engine, nodes=1) as sim:
        archiver = archived(sim)
        monkeypatch.setattr("respkv.admin.transfer.export.verification.tempfile", Mock(spec=[]))
        monkeypatch.setattr(
            "respkv.admin.transfer.export.verification.require_available",
            Mock(side_effect=opening.EngineUnavailable("rocksdb", "rocksdict")),
        )
        if is_node_older:
            monkeypatch.setattr(RemoteSnapshot, "verify_on_node", lambda _snapshot: None)
        monkeypatch.setattr(bases, "log", log := Mock())
        assert archiver.take_base()
        assert log.warning.call_count == (engine == "rocksdb" and is_node_older)


# -- restoring


@on_both_engines
@pytest.mark.parametrize("fields", [{}, {"position": None}], ids=["with position", "without position"])
def test_an_older_base_copy_stands_in_for_one_with_corrupt_data(engine, fields):
    with cluster(engine, nodes=1) as sim:
        archiver = archived(sim)
        sim.call("a", ["MSET", "new", value_of("new"), "other", "value"])
        archiver.catch_up()
        assert archiver.take_base()
        name = rewrite_base(archiver, -1, flipping("new"), **fields)
        keys, (warning,) = restore(archiver)
        assert keys == [*KEYS, "new", "other"]
        assert f"{name} lists a corrupt copy of shard 0" in warning


@on_both_engines
def test_verify_reports_corrupt_data_in_an_older_base_copy(engine):
    with cluster(engine, nodes=1) as sim:
        archiver = archived(sim)
        assert archiver.take_base()
        name = rewrite_base(archiver, 0, flipping("key:3"))
        assert list(check_objects(archiver.archive, Mock())[0].bad) == [name]


@on_both_engines
def test_the_only_base_copy_serves_the_keys_that_are_intact(engine):
    with cluster(engine, nodes=1) as sim:
        store(sim, KEYS)
        if engine == "bitcask":  # a file without a hint cannot be opened if it is corrupt
            sim.call("a", ["SET", "filler", bytes(sim.replica("a").engine.segment_bytes)])
            sim.call("a", "DEL filler")
            sim.run_until(lambda: any(sim["a"].disk.root.glob("shard-0/*[0-9].hint")), "the file has a hint")
        archiver = SimArchiver(sim)
        rewrite_base(archiver, 0, flipping("key:3"))
        with pytest.raises(ArchiveError, match="corrupt"):
            restore(archiver)
        keys, (warning,) = restore(archiver, b"key:1")
        assert (keys, "no base copy passes verification" in warning) == (["key:1"], True)


@on_both_engines
@pytest.mark.parametrize("fields", [{}, {"position": None}], ids=["with position", "without position"])
def test_corrupt_last_writes_in_the_only_base_copy_fail_the_restore(engine, fields):
    with cluster(engine, nodes=1) as sim:
        sim.call("a", ["MSET", "new", value_of("new"), "other", "value"])
        archiver = SimArchiver(sim)
        rewrite_base(archiver, 0, flipping("new"), **fields)
        with pytest.raises(ArchiveError, match="corrupt"):
            restore(archiver)


@on_both_engines
@pytest.mark.parametrize("is_recorded", [True, False])
def test_an_intact_copy_of_an_earlier_index_is_not_restored(engine, is_recorded):
    with cluster(engine, nodes=1) as sim:
        archiver = archived(sim)
        sim.call("a", "SET new value")
        archiver.catch_up()
        assert archiver.take_base()
        archiver.catch_up()
        (folder, older), (_, newer) = period_of(archiver.archive).bases
        data, position = archiver.archive.read_piece(folder.piece_name(0, 0)), newer.shards[0].position
        assert position == LogPosition(sim.replica("a").engine.applied, sim.replica("a").engine.applied_term)
        rewrite_base(
            archiver, 1, lambda _: data, files=older.shards[0].files, position=position if is_recorded else None
        )
        if is_recorded:
            assert restore(archiver)[0] == [*KEYS, "new"]
        else:
            with pytest.raises(ArchiveError, match="but the log begins after"):
                restore(archiver)
