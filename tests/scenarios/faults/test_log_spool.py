"""A member that was away catches up from the log spool. `a` leads at first, and `c` is the one that falls behind."""

from __future__ import annotations

import errno
from itertools import count
from unittest import mock

import pytest

from respkv.constants.tunables import Tunables
from respkv.control.log_holds import Holds
from respkv.raft.follower import UNAPPLIED_WINDOWS_MAX
from respkv.raft.messages import APPEND, SNAPSHOT_CHUNK
from tests.sim.cluster import Sim
from tests.sim.faults import spools
from tests.sim.faults.capacity import Capacity
from tests.sim.faults.corruption import VALUE_BYTES, break_metadata, shard_field, value_of, wait_intact
from tests.sim.faults.degraded import degrade, free_disk
from tests.sim.mutations import finds

KIB = 1 << 10
WINDOW_BYTES = 16 * KIB
HEADROOM_BYTES = 256 * KIB
MISSED = 40  # values, which are twelve times the log in memory
OPTIONS = {"journal_keep_bytes": 16 * KIB, "journal_segment_bytes": 64 * KIB, "segment_bytes": 64 * KIB}
TUNABLES = {"replication_window_bytes": WINDOW_BYTES, "replication_message_bytes": 4 * KIB, "members_connected_s": 1.0}
_numbers = count()


def cluster(tunables: dict | None = None, **options) -> Sim:
    return Sim(tunables=Tunables(**TUNABLES, **(tunables or {})), **(OPTIONS | options))


def write(sim: Sim, values: int, key: str = "", pause_s: float = 0.02) -> list[str]:
    """Writes new keys, or overwrites `key`. Returns the names from which the values derive."""
    names = [f"key{next(_numbers)}" for _ in range(values)]
    with sim.connect(sim.leader()) as client:
        for name in names:
            assert client(["SET", key or name, value_of(name)]) == b"OK"
            sim.run(pause_s)
    return names


def enlarge(sim: Sim) -> None:
    """Makes the shard large enough that a spool is cheaper than a snapshot."""
    write(sim, MISSED // 2)
    sim.run(1.5)


def leave_behind(sim: Sim, values: int = MISSED) -> list[str]:
    enlarge(sim)
    sim.kill("c")
    keys = write(sim, values)
    sim.run(1.5)
    return keys


def spooled(sim: Sim, name: str) -> int:
    return shard_field(sim, name, "log_spool_bytes")


def set_rate(sim: Sim, rate: int, names: str = "ab") -> None:
    for name in names:
        assert sim.call(name, f"CONFIG SET snapshot-bytes-per-second {rate}") == b"OK"


def finish(sim: Sim, *, snapshots: int) -> None:
    sim.assert_replicas_equal()
    assert len(sim.events("snapshot_installed")) == snapshots
    spools.check_released(sim.world)


def test_a_healthy_cluster_spools_and_announces_nothing():
    with cluster(journal_keep_bytes=64 * KIB) as sim:
        sim.run(3)
        announced = sim.record(Holds.__struct_config__.tag)
        write(sim, 2 * MISSED)
        sim.run(1.5)
        assert all(sim.replica(name).group.log.base_index > MISSED for name in "abc")
        assert ([sim.replica(name).spool.written_bytes for name in "abc"], announced) == ([0] * 3, [])


def test_a_restarted_member_gets_only_what_it_missed():
    with cluster() as sim:
        leave_behind(sim)
        assert min(spooled(sim, "a"), spooled(sim, "b")) > (MISSED - 5) * VALUE_BYTES
        sent = sim.record(APPEND, targets="c")
        sim.rejoin("c")
        assert sum(len(entry[0]) for message in sent for entry in message[-1]) < 1.3 * MISSED * VALUE_BYTES
        finish(sim, snapshots=0)


@finds("spool_forgets_terms")
def test_the_spool_spans_terms_and_replaces_the_uncommitted_entries_of_a_former_leader():
    with cluster() as sim:
        enlarge(sim)
        sim.isolate("a", notice=True)
        sim.send("a", "SET uncommitted 1")
        sim.elect("b")
        sim.kill("a")
        write(sim, MISSED // 2)
        sim.transfer(0, "c")
        write(sim, MISSED // 2)
        sim.run(1.5)
        sim.heal()
        sim.rejoin("a")
        assert sim.call("a", "GET uncommitted") is None
        finish(sim, snapshots=0)


@finds("holds_not_adopted")
def test_a_new_leader_continues_a_long_catch_up():
    with cluster() as sim:
        leave_behind(sim)
        set_rate(sim, 20 * KIB)
        sim.start("c")
        sim.run(5)
        assert sim.replica("a").group.needs_spool == {"c"}
        assert shard_field(sim, "a", "lag_c") > 0
        sim.kill("a")
        sim.elect("b")
        assert sim.call("b", "SET key value") == b"OK"  # needs c, which is therefore exempt from the rate limit
        sim.rejoin("a")
        finish(sim, snapshots=0)


def test_a_follower_frees_its_spool_under_a_leader_that_announces_no_holds():
    with cluster() as sim:
        sim.hold(Holds.__struct_config__.tag)
        leave_behind(sim)
        assert spooled(sim, "b")
        sim.rejoin("c")
        finish(sim, snapshots=0)


def test_large_commands_are_caught_up_through_a_restart_between_their_chunks():
    with cluster({"log_chunk_bytes": 700, "large_value_bytes": 700, "value_chunk_bytes": 700}) as sim:
        leave_behind(sim)
        set_rate(sim, 50 * KIB)
        sim.start("c")
        group, last = sim.replica("c").group, sim.replica("c").group.log.last_index
        sim.run_until(lambda: group.log.durable > last + 30 and len(group.log[-1][0]) == 701, "c has some chunks")
        sim.kill("c")
        sim.rejoin("c")
        finish(sim, snapshots=0)


@pytest.mark.slow
def test_a_member_catches_up_although_writes_are_faster_than_the_rate_limit():
    with cluster() as sim:
        leave_behind(sim)
        set_rate(sim, 80 * KIB)
        sim.start("c")
        write(sim, 5 * MISSED)  # about 200 KiB a second
        assert shard_field(sim, "a", "lag_c") < 5
        finish(sim, snapshots=0)


@finds("apply_backlog_unbounded")
def test_a_member_that_applies_slowly_is_not_sent_the_whole_spool():
    with cluster() as sim:
        leave_behind(sim, 2 * MISSED)
        sim.start("c")
        group = sim.replica("c").group
        with mock.patch.object(group._apply_loop, "_may_apply", return_value=False):
            sim.run(3)
            assert WINDOW_BYTES < group.log.bytes < (UNAPPLIED_WINDOWS_MAX + 3) * WINDOW_BYTES
        finish(sim, snapshots=0)


def test_a_member_without_data_gets_a_snapshot_and_not_the_spool():
    with cluster(engine="bitcask") as sim:
        leave_behind(sim, 2 * MISSED)
        break_metadata(sim, "c")
        sent = sim.record(APPEND, targets="c")
        sim.start("c")
        wait_intact(sim)
        assert sum(len(message[-1]) for message in sent) < MISSED
        finish(sim, snapshots=1)


# -- snapshots under writes


def outrun_snapshot(sim: Sim, target: str) -> None:
    """Writes many times the shard's size while a snapshot is on its way."""
    chunks = sim.hold(SNAPSHOT_CHUNK, targets=target)
    sim.run_until("snapshot_sending")
    write(sim, 3 * MISSED, key="hot")
    sim.run(1.5)
    chunks.release()
    write(sim, MISSED, key="hot")


@finds("snapshot_hold_lapses")
def test_one_snapshot_is_enough_however_much_is_written_meanwhile():
    with cluster(engine="bitcask") as sim:
        sim.kill("c")
        write(sim, 3 * MISSED, key="hot")
        sim.run(1.5)
        assert sim.events("log_spool_limit_reached", on="a", peer="c")
        assert (spooled(sim, "a"), spooled(sim, "b")) == (0, 0)
        sim.start("c")
        outrun_snapshot(sim, "c")
        assert len(sim.events("snapshot_sending")) == 1
        finish(sim, snapshots=1)


@pytest.mark.slow
@pytest.mark.parametrize("keep_bytes", [0, 16 * KIB])
@pytest.mark.sample(1)
def test_one_snapshot_is_enough_for_a_new_node(keep_bytes: int):
    with cluster(journal_keep_bytes=keep_bytes) as sim:
        write(sim, MISSED)
        name = sim.join()
        sim.operate(f"MOVE 0 c {name}", wait=False)
        outrun_snapshot(sim, name)
        sim.wait_for_change()
        assert len(sim.events("snapshot_sending")) == 1
        finish(sim, snapshots=1)


# -- faults of the spool


@finds("spool_checksum_ignored")
def test_a_corrupt_block_leads_to_a_snapshot():
    with cluster() as sim:
        value = value_of(leave_behind(sim)[MISSED // 2])
        spools.overwrite(sim["a"].disk, value[:50], bytes(50))
        sim.rejoin("c")
        assert "corrupt" in sim.events("log_spool_dropped", on="a")[0]["reason"]
        finish(sim, snapshots=1)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "code"), [("read", errno.EIO), ("write", errno.EIO), ("write", errno.EDQUOT)])
def test_a_disk_error_of_the_spool_leads_to_a_snapshot(method: str, code: int):
    with cluster() as sim:
        leave_behind(sim)
        fault = spools.fail_next(sim["a"].disk, method, code)
        write(sim, MISSED)
        sim.rejoin("c")
        assert (fault.hits, len(sim.events("log_spool_dropped")), sim.running) == (1, 1, "abc")
        finish(sim, snapshots=1)


@finds("spool_keeps_its_space")
def test_the_spool_gives_its_space_back_before_a_write_is_refused():
    with cluster(disk_headroom_bytes=HEADROOM_BYTES) as sim:
        leave_behind(sim, 2 * MISSED)
        Capacity(sim["a"].disk, HEADROOM_BYTES - 10 * KIB)  # another program has taken the rest
        sim.run(0.5)
        write(sim, 10)
        assert (spooled(sim, "a"), sim["a"].disk.unnamed, sim.events("disk_nearly_full")) == (0, set(), [])
        sim.rejoin("c")
        finish(sim, snapshots=1)


def test_a_halted_member_resumes_from_the_spool():
    with cluster() as sim:
        enlarge(sim)
        degrade(sim["c"], 0.1)
        sim.run_until("replica_halted")
        write(sim, MISSED)
        sim.run(1.5)
        free_disk(sim["c"])
        finish(sim, snapshots=0)
