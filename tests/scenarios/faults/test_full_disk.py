"""Disks that really fill up, on a simulated cluster of three whose preferred leader is `a`."""

from __future__ import annotations

import errno
from unittest import mock

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import APPEND, SNAPSHOT_BEGIN, SNAPSHOT_CHUNK
from respkv.server.limits import degradation
from respkv.server.limits.degradation import CONFIRM_S
from respkv.shard.pipeline.batching.inflight import Proposal
from respkv.shard.protocol.messages import FORWARDED
from respkv.shard.replica.space import PROBE_EVERY_S
from tests.scenarios.faults.load import wait_for_progress, writing
from tests.scenarios.faults.small_disk import HEADROOM_BYTES, KIB, SMALL_DISK, VALUE, recover, write
from tests.sim.cluster import Sim
from tests.sim.faults.capacity import QUOTA_EXCEEDED, Capacity, refuse_opening, remove_limit
from tests.sim.faults.degraded import degrade, free_disk
from tests.sim.mutations import finds
from tests.sim.storage import SMALL_FILES, trim_logs
from tests.support.write_log import assert_no_errors, on_other_nodes

SMALL_WINDOW = Tunables(replication_window_bytes=64 * KIB, replication_message_bytes=16 * KIB)
FORWARDS_AFTER_S = CONFIRM_S + 0.5  # until then, a degraded node rejects writes


def is_halted(sim: Sim, name: str) -> bool:
    return all(replica.group.is_halted for replica in sim[name].replicas.values())


def halt(sim: Sim, name: str, **kind: bool) -> None:
    """Lets another program take all free space of a follower."""
    Capacity(sim[name].disk, 0, **kind)
    sim.run_until(lambda: is_halted(sim, name), f"{name} halts")
    sim.run(FORWARDS_AFTER_S)


def terms(sim: Sim) -> list[int]:
    return [sim.world.leader_of(shard).group.term for shard in sim.world.shards]


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 3])
def test_a_follower_whose_disk_fills_forwards_commands_and_catches_up_when_it_has_space(shards: int) -> None:
    with Sim(shards=shards, **SMALL_DISK) as sim:
        Capacity(sim["c"].disk, 2 * HEADROOM_BYTES)
        keys = write(sim, 10)
        with writing(sim, "ab"):
            for number in range(150):  # a leader rejects writes in the first second of its shortage
                sim.run_until(lambda key=f"more{number}": sim.call("a", ["SET", key, VALUE]) == b"OK")
                sim.run(0.03)
            assert is_halted(sim, "c")
            for restarts in (False, True):
                if restarts:
                    sim.restart("c", power=True)
                    sim.run_until(lambda: is_halted(sim, "c"), "c halts again")
                sim.run(FORWARDS_AFTER_S)
                assert sim.client("c").mget(keys) == [VALUE] * len(keys)
                assert sim.call("c", "INCR counter") == 1 + restarts
                assert sim["c"].server.readiness.problem() is None
            info = sim.info("c")
            assert (info["degraded"], "halted=1" in info["shard0"]) == ("disk", True)
            assert info["degraded_reason"].startswith("its disk is too full to store the writes of shard")
            recover(sim, "c")


@pytest.mark.sample(1)
@pytest.mark.parametrize(("shards", "is_quota"), [(1, False), (3, False), (1, True)])
@pytest.mark.slow
def test_a_follower_that_the_data_has_outgrown_returns_after_keys_are_deleted(shards: int, is_quota: bool) -> None:
    """With three shards, the files of no single one make room for the headroom."""
    with Sim(shards=shards, **SMALL_DISK) as sim:
        Capacity(sim["c"].disk, 3 * HEADROOM_BYTES // 2, is_quota=is_quota)
        keys = [f"key{number}" for number in range(120)]
        for key in keys:
            sim.run_until(lambda key=key: sim.call("a", ["SET", key, VALUE]) == b"OK")
            sim.run(0.05)
        sim.run_until("snapshot_refused", on="c")
        assert not sim.events("damaged_files_removed") + sim.events("replica_files_removed")
        assert sim.call("c", ["DEL", *keys[5:]]) == len(keys) - 5
        sim.run_until(lambda: not sim["c"].server.resources.degradation.is_degraded, "c recovers", 300)
        sim.assert_replicas_equal()
        assert all(replica.group.votes for replica in sim["c"].replicas.values())


@pytest.mark.slow
def test_a_follower_without_room_for_a_snapshot_is_degraded_and_serves_no_stale_reads() -> None:
    with Sim(journal_keep_bytes=0, **SMALL_DISK) as sim:
        sim.kill("c")
        write(sim, 30, pause_s=0.1)
        Capacity(sim["c"].disk, HEADROOM_BYTES + 8 * len(VALUE))
        sim.start("c")
        sim.run_until("snapshot_refused", on="c")
        sim.run(FORWARDS_AFTER_S)
        assert sim.info("c", "respkv")["degraded"] == "disk"
        assert sim.send("c", "READONLY", "GET key29", cluster_view=True).replies(2)[1] == VALUE
        assert sim.call("c", "INCR counter") == 1
        recover(sim, "c")


@pytest.mark.slow
@finds("last_space_not_saved")
def test_a_follower_that_is_not_needed_leaves_some_space_free() -> None:
    with Sim(**SMALL_DISK) as sim:
        capacity = Capacity(sim["c"].disk, HEADROOM_BYTES)
        write(sim, 60, pause_s=0.1)
        assert is_halted(sim, "c")
        assert capacity.free_bytes() > HEADROOM_BYTES // 8
        assert {event["reason"] for event in sim.events("replica_halted")} == {"the disk is nearly full"}


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("victim", ["a", "c"], ids=["leader", "follower"])
@pytest.mark.parametrize("is_quota", [False, True], ids=["disk", "quota"])
def test_a_disk_that_fills_suddenly_under_load_loses_nothing(victim: str, is_quota: bool) -> None:
    with Sim(**SMALL_DISK) as sim, writing(sim, "abc") as writers:
        Capacity(sim[victim].disk, 0, is_contended=True, is_quota=is_quota)
        sim.send("b", *(["SET", f"large{number}", VALUE] for number in range(8)))
        sim.run_until(lambda: is_halted(sim, victim), "the replica halts")
        sim.run(FORWARDS_AFTER_S)
        wait_for_progress(sim, writers)
        assert sim.leader() != victim
        if victim == "c":
            assert_no_errors(on_other_nodes(writers, victim))
        sim.restart(victim)
        sim.run(FORWARDS_AFTER_S + 1)
        wait_for_progress(sim, writers)
        recover(sim, victim)


@pytest.mark.slow
@finds("halted_follower_rejects")
def test_a_halted_follower_costs_its_leader_one_window_and_a_few_offers_of_a_snapshot() -> None:
    with Sim(tunables=SMALL_WINDOW, **SMALL_DISK) as sim:
        write(sim, 20)
        halt(sim, "c", is_contended=True)
        before, sent = terms(sim), sim.record(APPEND, SNAPSHOT_BEGIN, SNAPSHOT_CHUNK, targets="c")
        write(sim, 2)
        for _ in range(60):
            sim.run(1)
            entries = [entry for message in sent if message[0] == APPEND for entry in message[-1]]
            assert sum(len(entry[0]) for entry in entries) < 2 * SMALL_WINDOW.replication_window_bytes
            write(sim, 1)
        assert [message[0] for message in sent if message[0] != APPEND] in ([SNAPSHOT_BEGIN] * n for n in range(1, 7))
        assert terms(sim) == before


@finds("skipped_entries_not_requested")
def test_a_follower_that_resumes_does_not_wait_for_the_leader_to_resend() -> None:
    with Sim(tunables=SMALL_WINDOW, **SMALL_DISK) as sim:
        halt(sim, "c")
        write(sim, 10)
        remove_limit(sim["c"].disk)
        sim.run(1)
        assert sim.replica("c").group.applied == sim.replica("a").group.applied


@pytest.mark.slow
@finds("halt_not_reported")
def test_a_halted_follower_is_offered_a_snapshot_although_the_log_has_its_entries() -> None:
    with Sim(**SMALL_DISK) as sim:
        halt(sim, "c")
        write(sim, 2)
        sim.run_until("snapshot_refused", on="c")
        assert sim.replica("a").group.successor() == "b"


@pytest.mark.slow
@finds("halted_log_followed")
def test_a_node_with_a_halted_replica_learns_outcomes_and_waiters_from_other_nodes() -> None:
    stays_halted = mock.patch.object(degradation, "_is_needed", return_value=False)  # also during the election
    with stays_halted, Sim(nodes=5, replicas=5, **SMALL_DISK) as sim:
        waiter = sim.send("e", "BLPOP jobs 0")
        halt(sim, "e")
        sim.hold(sources="a", targets="e", where=lambda message: message[0] != APPEND)
        counter = sim.send("e", "INCR counter")
        sim.run(0.1)
        pusher = sim.send("b", "RPUSH jobs job")
        assert pusher.reply() == 1
        sim.kill("a")
        assert (counter.reply(), waiter.reply()) == (1, [b"jobs", b"job"])
        assert (sim.call("e", "GET counter"), sim.call("e", "LLEN jobs")) == (b"1", 0)


@pytest.mark.slow
@finds("halted_log_awaited")
def test_a_write_in_flight_when_the_replica_halts_gets_its_reply() -> None:
    with Sim(nodes=5, replicas=5, **SMALL_DISK) as sim:
        sim.hold(APPEND, FORWARDED, sources="a", targets="e")
        counter = sim.send("e", "INCR counter")
        sim.run(0.05)
        Capacity(sim["e"].disk, 0)
        sim.run_until(lambda: is_halted(sim, "e"), "e halts")
        sim.kill("a")
        assert counter.reply() == 1


def test_a_halted_replica_serves_no_stale_reads() -> None:
    with Sim(**SMALL_DISK) as sim:
        assert sim.call("a", "SET key old") == b"OK"
        halt(sim, "c")
        assert sim.call("a", "SET key new") == b"OK"
        replies = sim.send("c", "READONLY", "GET key", cluster_view=True).replies(2)
        assert str(replies[1]).startswith("MOVED ")


@finds("full_disk_blocks_users")
def test_a_node_with_a_full_disk_enforces_and_confirms_changes_of_the_users() -> None:
    with Sim(**SMALL_DISK) as sim:
        sim.join()  # from now on, every node keeps the users in a file
        halt(sim, "c", is_contended=True)
        for name, user in (("a", "alice"), ("c", "carol")):
            assert sim.call(name, f"ACL SETUSER {user} on >secret +@all") == b"OK"
            assert sim.call("c", f"AUTH {user} secret") == b"OK"


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [0, HEADROOM_BYTES // 8])
def test_a_halted_replica_can_be_moved_to_another_node(free_bytes: int) -> None:
    with Sim(**SMALL_DISK) as sim:
        write(sim, 20)
        new = sim.join()
        Capacity(sim["c"].disk, free_bytes)
        sim.run_until(lambda: is_halted(sim, "c"), "c halts")
        write(sim, 2)
        sim.operate(f"MOVE 0 c {new}")
        sim.run_until(lambda: not sim["c"].replicas, "c drops its replica")
        assert sim.call("c", "GET key0") == VALUE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("then", "engine"), [("waits", "bitcask"), ("restarts", "bitcask"), ("cancels", "bitcask"), ("restarts", "rocksdb")]
)
def test_a_node_at_its_quota_postpones_a_new_replica(then: str, engine: str) -> None:
    with Sim(nodes=1, **SMALL_DISK) as sim:
        write(sim, 1)
        new = sim.join(engine=engine)
        sim.run(1)
        Capacity(sim[new].disk, 0, is_quota=True, is_contended=True)
        sim.operate("REPLICAS 2", wait=False)
        assert "quota" in sim.run_until("invitation_postponed", on=new)["reason"]
        if then == "restarts":
            sim.restart(new)
        elif then == "cancels":
            sim.operate("CANCEL ROLLBACK", wait=False)  # the full node cannot store the new map
            sim.run_until(lambda: not sim.world.cluster_map.change, "the change has ended")
        sim.run(3)
        assert (sim.call(new, "GET key0"), sim[new].replicas) == (VALUE, {})
        remove_limit(sim[new].disk)
        sim.verify()
        assert list(sim[new].journal.logs) == ([] if then == "cancels" else [0])


def test_a_postponed_replica_is_created_without_periodic_syncs() -> None:
    """The journal ends with an outline, which `appendfsync no` does not sync."""
    with Sim(nodes=1, appendfsync="no", **SMALL_DISK) as sim:
        new = sim.join()
        sim.operate("REPLICAS 2", wait=False)
        sim.run_until(lambda: 0 in sim[new].journal.logs, "the new replica has a log")
        Capacity(sim[new].disk, 0, is_quota=True, is_contended=True)
        sim.run_until("invitation_postponed", on=new)
        sim.call(new, "PING")  # its loop iteration writes the record that the failed attempt has buffered
        sim.run(1)
        remove_limit(sim[new].disk)
        sim.run(PROBE_EVERY_S + 1)
        assert sim.events("replica_created", on=new)
        sim.wait_for_change()


@pytest.mark.slow
def test_a_node_at_its_quota_postpones_founding_a_shard() -> None:
    with Sim(nodes=1, **SMALL_DISK) as sim:
        write(sim, 1)
        sim.send("a", "CLUSTER CHANGE ADD-SHARD 1")
        sim.run_until(lambda: 1 in sim["a"].journal.logs, "the new shard has a log")
        Capacity(sim["a"].disk, 0, is_quota=True, is_contended=True)
        sim.run_until("invitation_postponed")
        sim.restart("a")
        sim.run(3)
        remove_limit(sim["a"].disk)
        sim.wait_for_change()
        assert (sim.leaders, sim.call("a", "GET key0")) == ("aa", VALUE)


@pytest.mark.slow
def test_a_replica_stays_halted_while_only_its_own_directory_is_full() -> None:
    def refuse(call) -> None:
        if is_full and call.path.parent.name == "shard-0":
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    with Sim(engine="bitcask", **SMALL_DISK) as sim:
        write(sim, 1)
        is_full = True
        sim["c"].disk.before("write allocate", refuse)
        write(sim, 1)
        sim.run(5)
        assert (is_halted(sim, "c"), sim.call("c", "GET key0")) == (True, VALUE)
        is_full = False
        recover(sim, "c")


@pytest.mark.sample(4)
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize("action", ["restarts", "reopens", "deletes"])
@pytest.mark.parametrize("awaits_snapshot", [False, True])
def test_a_replica_without_space_to_open_its_files_halts(engine, action, awaits_snapshot, monkeypatch) -> None:
    with Sim(engine=engine, **SMALL_FILES) as sim:
        write(sim, 1)
        sim.call("a", "ACL SETUSER alice on >secret +@all")
        trim_logs(sim)
        replica = sim.replica("c")
        with monkeypatch.context() as patch:
            refuse_opening(sim["c"].disk, patch)
            if action == "restarts":
                sim.restart("c")
            elif action == "reopens":
                sim.act("c", lambda: replica.space.on_error(QUOTA_EXCEEDED))
            else:
                sim.act("c", replica._start_over)
            sim.run(FORWARDS_AFTER_S + 0.5)
            assert is_halted(sim, "c") or sim.events("snapshot_installed")
            assert sim.info("c")["degraded"] == "disk"
            assert sim.connect("c").pipeline("GET key0", "INCR counter", "AUTH alice secret") == [VALUE, 1, b"OK"]
            if awaits_snapshot:
                sim.run_until("snapshot_installed", on="c")
        recover(sim, "c")
        sim.kill("a")
        assert sim.call("c", "INCR counter") == 2


@pytest.mark.slow
def test_a_replica_that_cannot_open_its_files_is_not_taken_for_an_empty_one(sim: Sim, monkeypatch) -> None:
    write(sim, 1)
    sim.wait_caught_up()
    replica = sim.replica("c")
    sim.act("c", replica.engine.flush)
    refuse_opening(sim["c"].disk, monkeypatch)
    sim.act("c", lambda: replica.space.on_error(QUOTA_EXCEEDED))
    sim.run(3)
    sim.call("a", "CLUSTER VERIFY START")
    sim.run_until(lambda: b"no disk space to open" in sim.call("a", "CLUSTER VERIFY STATUS"), seconds=8)
    sim.act("c", lambda: replica.store.write_unreadable([b"key0"]))
    sim.restart("c")
    sim.run(2)
    assert sim.replica("c").store.read_unreadable() == [b"key0"]


def test_a_single_node_without_space_to_reopen_its_files_keeps_its_data_and_users(monkeypatch) -> None:
    with Sim(nodes=1, **SMALL_FILES) as sim:
        write(sim, 1)
        sim.call("a", "ACL SETUSER alice on >secret +@all")
        trim_logs(sim)
        with monkeypatch.context() as patch:
            refuse_opening(sim["a"].disk, patch)
            sim.act("a", lambda: sim.replica("a").space.on_error(QUOTA_EXCEEDED))
            sim.run(3)
            assert sim.send("a", "GET key0").outcome() == "CLUSTERDOWN"
            assert sim.call("a", "AUTH alice secret") == b"OK"
        recover(sim, "a")
        assert sim.call("a", "GET key0") == VALUE


@finds("needed_follower_halts")
def test_deletes_and_elections_work_while_two_followers_are_nearly_full() -> None:
    with Sim() as sim:
        keys = write(sim, 3)
        for name in "bc":
            degrade(sim[name], 0.1)
        sim.run(FORWARDS_AFTER_S)
        assert str(sim.call("a", "SET key value")).startswith("MISCONF")
        assert sim.call("b", ["DEL", keys[0]]) == 1
        free_disk(sim["b"])
        sim.run_until(lambda: is_halted(sim, "c"), "c halts")
        assert sim.call("c", ["DEL", keys[1]]) == 1
        sim.kill("a")
        assert sim.call("c", ["DEL", keys[2]]) == 1


def test_a_halted_follower_resumes_if_the_leader_cannot_reach_the_other_one(sim: Sim) -> None:
    keys = write(sim, 1)
    degrade(sim["c"], 0.1)
    sim.run_until(lambda: is_halted(sim, "c"), "c halts")
    sim.disconnect("a", "b")
    assert sim.call("a", ["DEL", *keys]) == 1


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("full", ["bc", "abc"])
def test_a_majority_of_full_disks_rejects_writes_loses_nothing_and_recovers(full: str) -> None:
    with Sim(**SMALL_DISK) as sim:
        keys = write(sim, 10)
        for name in full:
            Capacity(sim[name].disk, 0, is_contended=True)
        sim.send("a", *(["SET", f"large{number}", VALUE] for number in range(8)))
        sim.run(10)
        assert sim.running == "abc"
        assert [sim.send(name, "DEL key0").outcome() for name in "abc"] == ["MISCONF"] * 3
        if "a" not in full:  # otherwise no replica can apply the last entries
            assert sim.client("c").mget(keys) == [VALUE] * len(keys)
        sim.restart("abc", power=True)
        sim.run(5)
        recover(sim, full)
        assert sim.client("c").mget(keys) == [VALUE] * len(keys)


@finds("unwritten_entries_acknowledged", "full_journal_not_retried")
def test_an_entry_that_a_full_journal_could_not_write_counts_for_no_majority() -> None:
    with Sim(**SMALL_DISK) as sim:
        sim.kill("b")
        Capacity(sim["c"].disk, 0, is_contended=True)
        assert sim.send("a", ["SET", "key", 8 * VALUE]).outcome() == "TIMEOUT"  # it needs a new segment
        remove_limit(sim["c"].disk)
        sim.run_until(lambda: sim.call("a", "SET key value") == b"OK", "writes resume")


@finds("failed_engine_not_reopened")
def test_a_single_node_waits_for_space() -> None:
    with Sim(nodes=1, **SMALL_DISK) as sim:
        keys = write(sim, 1)
        Capacity(sim["a"].disk, 0, is_contended=True)
        assert sim.call("a", ["SET", "last", VALUE]) == b"OK"  # the journal has preallocated space
        sim.run(5)
        remove_limit(sim["a"].disk)
        sim.run_until(lambda: sim.call("a", "SET key value") == b"OK", "writes resume")
        assert sim.client("a").mget([*keys, "last"]) == [VALUE] * 2


def test_a_replica_that_has_led_while_it_was_halted_forwards_writes(sim: Sim) -> None:
    """A leader resumes at its next poll, but may lose its leadership before that."""
    degrade(sim["a"], 0.1)
    sim.run_until(lambda: is_halted(sim, "a"), "a halts")
    sim.run(FORWARDS_AFTER_S)
    group = sim.replica("a").group
    sim.handle("a").inflight.proposed(group.log.last_index + 1, Proposal(group.term - 1, 0, [], None, None))
    assert sim.call("a", "SET key value") == b"OK"
