"""The steps of a change keep the shard available."""

from __future__ import annotations

from functools import partial

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.log import NO_OP
from respkv.raft.messages import APPEND
from respkv.raft.snapshot import CHUNK_BYTES
from tests.sim.members import (
    SHARD,
    change_map,
    change_to,
    cluster,
    cut_off,
    drop,
    filled_non_voters,
    group,
    lose_data,
    set_target,
    wait_for_voters,
    write,
)
from tests.sim.mutations import finds
from tests.sim.storage import trim_logs

pytestmark = pytest.mark.slow


@finds("members_not_invited", "leader_removes_itself")
def test_a_leader_transfers_leadership_before_it_is_removed():
    with cluster(4) as sim:
        change_to(sim, "bcd")
        leader = group(sim, "b")
        sim.start_clients()
        set_target(sim, "cd")
        sim.run_until(lambda: not (leader.leader and leader.is_voter))
        assert leader.is_voter, "b has removed itself"


@finds("promoted_before_catching_up")
def test_a_replacement_that_gets_no_entries_leaves_a_failure_to_spare():
    with cluster(5) as sim:
        change_to(sim, "bcd")
        cut_off(sim, "e")
        change_map(sim, "bce")
        sim.run(1.0)
        cut_off(sim, "c")
        write(sim)


@finds("promotion_lag_ignored")
def test_writes_do_not_wait_for_a_healthy_non_voter_that_lags():
    small_window = Tunables(replication_window_bytes=1000, replication_message_bytes=1000)
    with cluster(3, tunables=small_window) as sim:
        leader = group(sim, "b")
        with filled_non_voters(sim, "c"):
            sim.slow_disk("c", 0.2)
            for _ in range(1200):
                sim.act("b", partial(leader.propose, NO_OP))
            sim.act("b", leader.feed)
            write(sim, "b")
        sim.run(0.25)
        write(sim, "b", 0.1)
        sim.repair_disk("c")
        wait_for_voters(sim, "bc")


@finds("snapshot_rate_ignored")
def test_a_snapshot_for_a_non_voter_keeps_to_the_rate_limit():
    rate = 2 * CHUNK_BYTES
    with cluster(3, snapshot_bytes_per_second=rate) as sim:
        for key in sim.keys_of_shard(SHARD, 16):
            sim.call("b", ["SET", key, bytes(CHUNK_BYTES // 4)])
        trim_logs(sim, shard=SHARD, force=True)
        set_target(sim, "bc")
        sender = sim.run_until(lambda: sim.replica("b", SHARD).snapshots.senders.get("c"))
        began = sim.world.now
        sim.run_until(lambda: sender.delivered)
        assert sender.total_bytes <= rate * (sim.world.now - began) + 2 * CHUNK_BYTES


@finds("quorum_not_checked")
def test_a_healthy_voter_stays_while_the_target_lacks_a_healthy_majority():
    with cluster(4) as sim:
        change_to(sim, "bcd")
        cut_off(sim, "c")
        sim.run(0.6)
        change_map(sim, "bc")
        sim.run(0.5)
        write(sim)


@finds("healthy_voters_removed_first")
def test_a_voter_that_is_down_is_removed_before_a_healthy_one():
    with cluster(4) as sim:
        change_to(sim, "bcd")
        cut_off(sim, "d")
        sim.run(0.6)
        set_target(sim, "b")
        wait_for_voters(sim, "b")


@finds("changes_during_repair")
def test_voters_are_not_removed_while_another_is_being_refilled():
    with cluster(6) as sim:
        change_to(sim, "bcdef")
        drop(sim, "", "d", APPEND)
        lose_data(sim, "d")
        sim.run(0.3)
        change_map(sim, "bcd")
        sim.run(1.0)
        cut_off(sim, "c")
        write(sim)
