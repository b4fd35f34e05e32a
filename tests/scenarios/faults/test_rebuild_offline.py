"""`respkv recover --rebuild-corrupt-shards` is the way out if no replica can list the keys of a RocksDB block."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from respkv.cli import check, recover
from respkv.constants.tunables import Tunables
from respkv.keyspace.system import PAGES_BUCKET, load_mark_key, script_key
from respkv.storage import directory
from respkv.storage.engine import hash_of
from tests.sim.cluster import Sim
from tests.sim.faults.corruption import (
    break_metadata,
    corrupt,
    files_with,
    has_intact_copy,
    settle,
    shard_field,
    store,
    value_of,
    wait_intact,
)
from tests.sim.storage import SMALL_FILES, forget_history
from tests.support.replies import error

NAME = value_of("name")[:100]
DATA = {f"small:{number}".encode(): value_of(f"small:{number}")[:200] for number in range(200)} | {NAME: b"1"}
FLAGS = recover.Flags(
    save_summary=None, summaries=(), recreate_lost_shards=False, yes=True, rebuild_corrupt_shards=True
)


@pytest.fixture(autouse=True)
def _keep_logging_to_the_simulation(monkeypatch):
    monkeypatch.setattr(recover.log, "setup", lambda _level: None)


def cluster(nodes):
    return Sim(nodes, read_cache_bytes=0, engine="rocksdb", tunables=Tunables(page_items_max=8), **SMALL_FILES)


def corrupt_a_name(sim, names):
    sim.client("a").mset(DATA)
    settle(sim)
    corrupt(sim, names, NAME[20:80])


def run_recover(sim, flags=FLAGS):
    sim.kill(sim.running)
    return recover.run([node.disk.root for node in sim.world.nodes.values()], flags)


def restart(sim):
    forget_history(sim)
    for node in sim.world.nodes.values():
        node.disk.adopt_files()
        node.was_wiped = True
    sim.start(sim.world.names)
    sim.run_until(lambda: (leader := sim.world.leader_of(0)) and len(leader.group.other_voters) == len(sim.running) - 1)
    sim.wait_caught_up()


def reported_loss(output):
    return tuple(map(int, re.search(r"gives up (\d+) keys? .* has (\d+) lost key", output).groups()))


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_stopped_shard_returns_with_all_other_keys(nodes, capsys):
    with cluster(nodes) as sim:
        corrupt_a_name(sim, sim.running)
        old_files = {name: files_with(sim, name, NAME[21:80])[0].read_bytes() for name in sim.running}
        for replica in sim.world.replicas_of(0):
            replica.engine._database.drop_cache()
        sim.world.invariants.node_failed = lambda *_: None  # a single node exits
        sim.send("a", ["SET", NAME, "2"])
        assert "--rebuild-corrupt-shards" in sim.run_until("repair_impossible", seconds=120)["remedy"]
        assert run_recover(sim) == 0
        output = capsys.readouterr().out
        assert "need no recovery" not in output
        dropped, unreadable = reported_loss(output)
        assert check.run(sim["a"].disk.root) == 0
        restart(sim)
        sim.run_until(lambda: shard_field(sim, "a", "lost_keys") == unreadable)
        replies = {key: sim.call("a", ["GET", key]) for key in DATA.keys() - {NAME}}
        lost = [key for key, reply in replies.items() if reply != DATA[key]]
        assert all("corrupt on disk" in error(replies[key]) for key in lost)
        assert dropped == 1
        assert 0 < len(lost) <= unreadable <= len(lost) + 1 < 40  # the block may hold the key that `settle` writes
        sim.call("a", ["DEL", *lost, *sim.keys_of_shard(0, prefix="filler")])
        assert sim.call("a", ["SET", NAME, "3"]) == b"OK"
        wait_intact(sim)
        for name, content in old_files.items():
            assert files_with(sim, name, content, "shard-0.damaged-*")


@pytest.mark.slow
def test_an_intact_replica_is_kept_instead_of_an_equally_recent_corrupt_one(capsys):
    with cluster(3) as sim:
        corrupt_a_name(sim, "ab")
        assert run_recover(sim) == 0
        output = capsys.readouterr().out
        assert "keep the replica on c" in output
        assert "gives up" not in output
        restart(sim)
        assert sim.client("a").mget(list(DATA)) == list(DATA.values())


@pytest.mark.slow
def test_a_rebuild_can_follow_a_recovery_that_kept_the_corrupt_files(capsys):
    with cluster(1) as sim:
        corrupt_a_name(sim, "a")
        assert run_recover(sim, replace(FLAGS, rebuild_corrupt_shards=False)) == 0
        assert check.run(sim["a"].disk.root) == 1
        assert run_recover(sim) == 0
        assert reported_loss(capsys.readouterr().out)[0] == 1
        assert check.run(sim["a"].disk.root) == 0


@pytest.mark.slow
def test_an_interrupted_rebuild_is_resumed(monkeypatch):
    def fail(*_args):
        raise KeyboardInterrupt

    with cluster(1) as sim:
        corrupt_a_name(sim, "a")
        with monkeypatch.context() as patch:
            patch.setattr(directory, "install", fail)
            with pytest.raises(KeyboardInterrupt):
                run_recover(sim)
        assert run_recover(sim, replace(FLAGS, rebuild_corrupt_shards=False)) == 0
        assert check.run(sim["a"].disk.root) == 0


@pytest.mark.slow
def test_a_summary_that_lacks_the_corruption_is_refused(tmp_path, capsys):
    with cluster(1) as sim:
        corrupt_a_name(sim, "a")
        summary = tmp_path / "a.json"
        run_recover(sim, replace(FLAGS, save_summary=summary, rebuild_corrupt_shards=False))
        assert run_recover(sim, replace(FLAGS, summaries=[summary])) == 1
        run_recover(sim, replace(FLAGS, save_summary=summary))
        assert run_recover(sim, replace(FLAGS, summaries=[summary])) == 0
        assert reported_loss(capsys.readouterr().out)[0] == 1


def corrupt_hash(sim, key):
    """Corrupts two bytes of the hash in a row key. It then no longer confirms the key's name."""
    row_hash = hash_of(key).to_bytes(8)
    corrupt(sim, "a", row_hash[3:])
    corrupt(sim, "a", row_hash[4:])


@pytest.mark.slow
def test_a_collection_with_a_dropped_page_becomes_a_lost_key():
    with cluster(1) as sim:
        client = sim.client("a")
        client.rpush("list", *(value_of(str(number))[:20] for number in range(2000)))
        settle(sim)
        store(sim, [f"key:{number}" for number in range(30)])  # or the journal's files could supply the pages
        pages = [key for key in sim.replica("a").engine.keys_in(PAGES_BUCKET) if any(key[-4:])]
        corrupt_hash(sim, pages[len(pages) // 2])
        assert run_recover(sim) == 0
        restart(sim)
        replies = [sim.call("a", ["LINDEX", "list", at]) for at in range(0, 2000, 4)]
        assert any("corrupt on disk" in str(reply) for reply in replies)
        assert sim.events("replica_rebuilding") == []
        assert not sim.replica("a").repair.replacement.is_required
        assert sim.call("a", "DEL list") == 1
        wait_intact(sim)


def test_no_system_record_is_dropped(capsys):
    with cluster(1) as sim:
        scripts = [b"return 1 -- " + value_of(str(number))[:1500].hex().encode() for number in range(30)]
        shas = [sim.call("a", ["SCRIPT", "LOAD", script]) for script in scripts]
        keys = {*map(script_key, shas), *map(load_mark_key, shas)}
        settle(sim)
        stored = sim.replica("a").engine.keys_in(sim.replica("a").engine.bucket_of(min(keys)))
        at = next(at for at in range(len(stored)) if keys.issuperset(stored[at : at + 7]))
        corrupt_hash(sim, stored[at + 3])  # in a block without the records that the replica needs to open
        assert run_recover(sim) == 1
        assert "has hit its internal records" in capsys.readouterr().err


@pytest.mark.slow
def test_the_replicas_are_equal_after_a_rebuild_with_an_untrimmed_log():
    with Sim(3, read_cache_bytes=0, engine="rocksdb") as sim:
        sim.client("a").mset(DATA)
        sim.run(60)
        corrupt(sim, "abc", NAME[20:80])
        assert run_recover(sim) == 0
        restart(sim)
        sim.run(30)
        for name in "abc":
            sim.transfer(0, name)
            assert sim.call(name, ["GET", NAME]) is None


@pytest.mark.slow
def test_no_node_deletes_the_writes_that_a_recovery_has_given_up():
    with Sim(3, engine="bitcask", **SMALL_FILES) as sim:
        store(sim, ["old"])
        sim.kill("c")
        store(sim, ["new"])
        break_metadata(sim, "ab")
        sim.start("abc")
        sim.run_until("repair_impossible")
        assert run_recover(sim) == 0
        restart(sim)
        sim.run(30)
        sim.restart("a")
        sim.restart("b")
        sim.run(30)
        assert (sim.call("a", "EXISTS old"), sim.call("a", "EXISTS new")) == (1, 0)
        assert [has_intact_copy(sim, name, "new") for name in "ab"] == [True, True]
