"""Crashes, disk errors, corruption and misplaced directories lose no acknowledged write and return no wrong one."""

from __future__ import annotations

from tests.sim.cluster import Sim
from tests.sim.faults.operator_mistakes import misplace
from tests.sim.mutations import finds
from tests.sim.storage import trim_logs

SHORT_LOG = {"journal_keep_bytes": 0, "journal_segment_bytes": 4096}
VALUE = b"<value>" * 100


def find(directory, content):
    """Returns the file below `directory` that holds `content`, and its offset."""
    (path,) = [path for path in directory.rglob("*") if path.is_file() and content in path.read_bytes()]
    return path, path.read_bytes().index(content)


@finds("index_behind_data")
def test_a_restart_applies_no_entry_twice():
    with Sim(nodes=1) as sim:
        sim.call("a", "INCR key")
        applied = sim.replica("a").engine.applied
        sim.run_until(lambda: sim.replica("a").engine.synced == applied)
        sim.restart("a")
        assert sim.replica("a").engine.applied == applied


@finds("trimmed_too_far")
def test_the_log_keeps_the_entries_that_storage_has_not_synced():
    with Sim(nodes=1, **SHORT_LOG) as sim:
        sim.slow_disk("a", 0.05)
        client, replica = sim.connect("a"), sim.replica("a")
        while replica.group.log.base_index < 20:
            client([b"APPEND", b"key", VALUE])
            assert replica.group.log.base_index <= max(1, replica.engine.synced)


@finds("torn_tail_accepted")
def test_a_torn_entry_at_the_end_of_the_journal_is_dropped():
    with Sim(nodes=1) as sim:
        sim.slow_disk("a", 1)
        sim.connect("a").send([b"SET", b"key", VALUE])
        sim.run(0.1)
        sim.kill("a")
        sim.repair_disk("a")
        path, offset = find(sim["a"].disk.root / "journal", VALUE)
        sim["a"].disk.flip_bit(path, offset)
        sim.start("a")
        assert sim.call(sim.leader(), "GET key") is None


@finds("sync_error_ignored")
def test_a_node_stops_when_a_sync_fails():
    with Sim(nodes=1) as sim:
        client = sim.connect("a")
        sim["a"].disk.fails["sync"] = 1
        client.send("SET key value")
        assert (client.rest(), sim.running) == (b"", "")


@finds("tail_not_written_again")
def test_data_whose_sync_failed_is_written_again_after_the_restart():
    """Linux keeps such data readable, but no later sync writes it."""
    with Sim(nodes=1, **SHORT_LOG) as sim:
        sim.run(1)  # a new replica syncs further files
        sim["a"].journal.receipt.sync = lambda: None
        sim.call("a", [b"SET", b"key", VALUE])
        sim.run(0.01)  # the journal is synced, so the next sync is that of the data file
        sim["a"].disk.fails["sync"] = 1
        sim.run_until(lambda: not sim.running)
        sim.start("a")
        trim_logs(sim, sim.leader())
        sim.run(1)
        sim.restart("a", power=True)
        assert sim.call(sim.leader(), "GET key") == VALUE
        assert not sim.events("replica_damaged")


@finds("match_index_kept")
def test_a_follower_that_has_lost_unsynced_entries_receives_them_again():
    with Sim(appendfsync="no") as sim:
        for number in range(5):
            sim.call("a", f"SET key{number} value")
        sim.wait_caught_up()
        sim.restart("c", power=True)
        follower, leader = sim.replica("c").group, sim.replica("a").group
        assert follower.log.last_index < leader.log.last_index
        sim.run_until(lambda: follower.applied == leader.applied, "c has caught up", 1)
        sim.assert_replicas_equal()


@finds("checksum_not_verified")
def test_a_corrupt_record_is_repaired_instead_of_returned():
    with Sim(read_cache_bytes=0) as sim:
        sim.call("a", [b"SET", b"key", VALUE])
        sim.wait_caught_up()
        sim.restart("b")  # it no longer has the record in memory
        sim.transfer(0, "b")
        sim["b"].disk.flip_bit(*find(sim["b"].disk.root / "shard-0", VALUE))
        assert sim.call("b", "GET key") == VALUE
        assert sim.events("replica_damaged", on="b")


# -- misplaced directories. The simulation checks that such a node exchanges no Raft message.


@finds("old_copies_accepted")
def test_an_old_copy_of_a_directory_is_refused():
    with Sim() as sim:
        sim.kill("c")
        backup = sim["c"].disk.image()
        sim.start("c")
        sim.run(2)
        sim.kill("c")
        misplace(sim["c"], sim["c"].disk.image(), backup)
        sim.run_until(lambda: sim.running == "ab", seconds=10)


@finds("owner_ignored")
def test_the_directory_of_another_node_is_refused():
    with Sim() as sim:
        sim.call("a", "SET key value")
        sim.kill("bc")
        misplace(sim["c"], sim["c"].disk.image(), sim["b"].disk.image())
        sim.start("b")
        sim.run_until(lambda: sim.running == "ab", seconds=10)
