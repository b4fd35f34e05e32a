"""Slow disks, disks without room, and wall clocks that jump."""

from __future__ import annotations

import re

import pytest

from tests.scenarios.faults.load import wait_for_progress, writing
from tests.sim.cluster import Sim
from tests.sim.storage import SMALL_FILES, trim_logs
from tests.support.write_log import assert_no_errors, on_other_nodes

HOUR_S = 3600


@pytest.fixture
def sim():
    with Sim(shards=3) as sim:
        yield sim


def one_key_per_shard(sim, prefix):
    return [sim.keys_of_shard(shard, prefix=prefix)[0] for shard in range(3)]


def shift_clocks(sim, names, seconds):
    for name in names:
        sim[name].wall_offset_s += seconds


@pytest.mark.slow
def test_a_slow_disk_on_one_node_does_not_affect_clients_of_others(sim):
    """The majority does not wait for the slow node."""
    with writing(sim, "abc") as writers:
        sim.slow_disk("c", 0.2)
        wait_for_progress(sim, on_other_nodes(writers, "c"), 50)
        sim.repair_disk("c")
        wait_for_progress(sim, writers)
        assert_no_errors(on_other_nodes(writers, "c"))


def test_a_paused_node_does_not_take_the_pings_that_waited_for_a_clock_jump():
    with Sim() as sim:
        sim.run(2)
        sim["c"].pause(7)
        sim.run(3)
        for name in "ab":  # real peers stop sending when they close their links to a silent node
            sim[name].pause(5)
        sim.run(4.1)
        assert sim.act("c", sim["c"].core.time_of_day.pending_jump) is None
        assert sim.events("clock_differs") + sim.events("clock_jumped") == []


def test_low_disk_space_rejects_writes_as_not_applied_and_serves_reads(sim):
    """All disks are nearly full, because any node may become the leader."""

    def report_free(size_bytes, writes_refused):
        for name in "abc":
            sim[name].disk.reported_free_bytes = size_bytes
        sim.run_until(lambda: all(sim.info(name, "respkv")["writes_refused"] == writes_refused for name in "abc"))

    (key,), ample_bytes = sim.keys_of_shard(0), sim["a"].disk.reported_free_bytes
    assert sim.call("a", f"SET {key} before") == b"OK"
    report_free(1000, writes_refused="1")
    for name in "ab":  # on the leader and through another node
        assert re.fullmatch("MISCONF .* the command was not applied", str(sim.call(name, f"SET {key} never")))
        assert sim.call(name, f"GET {key}") == b"before"
    report_free(ample_bytes, writes_refused="0")
    sim.run_until(lambda: sim.call("a", f"SET {key} after") == b"OK", "writes resume")
    assert sim.call("b", f"GET {key}") == b"after"
    sim.assert_replicas_equal()


def test_lowering_the_headroom_lets_a_waiting_replica_be_created_and_filled():
    """`CONFIG SET disk-headroom-bytes` takes effect for new replicas and for incoming snapshots."""
    with Sim(nodes=1, **SMALL_FILES) as sim:
        trim_logs(sim, "a")
        new = sim.join(disk_headroom_bytes=2 << 30)
        sim[new].disk.reported_free_bytes = 1 << 30
        sim.operate("REPLICAS 2", wait=False)
        sim.run_until(lambda: sim.events("invitation_postponed", on=new), "the new replica is postponed")
        assert sim.call(new, "CONFIG SET disk-headroom-bytes 1mb") == b"OK"
        sim.wait_for_change()
        assert sim.events("snapshot_installed", on=new)
        sim.assert_replicas_equal()


@pytest.mark.slow
def test_an_expired_key_stays_expired_when_clocks_jump_back_and_leaders_change(sim):
    keys = one_key_per_shard(sim, "gone")
    assert {sim.call("a", f"SET {key} x PX 200") for key in keys} == {b"OK"}
    sim.run(1)  # an expiry that is not in the log yet would be judged by the next leader's clock
    assert not any(len(replica.engine) for name in "abc" for replica in sim[name].replicas.values())
    shift_clocks(sim, "abc", -HOUR_S)
    for _ in range(2):
        sim.kill(leader := sim.leader())
        sim.rejoin(leader)
        assert {sim.call(name, f"GET {key}") for name in "abc" for key in keys} == {None}
    sim.assert_replicas_equal()


@pytest.mark.slow
def test_a_follower_whose_clock_is_ahead_expires_nothing(sim):
    """Only leaders read the clock, and the time they read is replicated."""
    client, keys = sim.client("c"), one_key_per_shard(sim, "ahead")[:2]  # c leads the third shard
    assert all(client.set(key, "x", ex=600) for key in keys)
    shift_clocks(sim, "c", HOUR_S)
    sim.run(2)
    assert [(client.get(key), client.ttl(key)) for key in keys] == [(b"x", 598)] * 2


@pytest.mark.slow
def test_backward_clock_jumps_do_not_shorten_or_undo_acknowledged_writes(sim):
    client, keys, later = sim.client("a"), one_key_per_shard(sim, "kept"), one_key_per_shard(sim, "later")
    assert all(client.set(key, "x", ex=600) for key in keys)
    shift_clocks(sim, "abc", -HOUR_S)
    for key in later:
        assert client.set(key, "y", ex=600)
        assert 0 < client.ttl(key) <= 600
    sim.kill("b")
    sim.rejoin("b")
    for client in map(sim.client, "abc"):
        assert all(590 < client.ttl(key) <= 600 for key in keys)
        assert client.mget(later) == [b"y"] * 3
    sim.assert_replicas_equal()
