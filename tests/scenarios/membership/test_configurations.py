"""When a leader may append a configuration entry, and how replicas learn and keep it."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from tests.sim.executions import ENDLESS, slow_scripts
from tests.sim.members import (
    SHARD,
    WAIT_S,
    change_map,
    change_to,
    cluster,
    cut_off,
    drop,
    group,
    heal,
    set_target,
    wait_for_target,
    wait_for_voters,
    without_steps,
)
from tests.sim.mutations import finds
from tests.sim.storage import trim_logs

pytestmark = pytest.mark.slow


@finds("entry_during_suspended_command", "delayed_step_waits_for_a_tick")
def test_a_configuration_entry_waits_for_a_suspended_script_and_then_needs_no_tick():
    with cluster(2) as sim:
        replica = sim.replica("b", SHARD)
        tick = replica.membership.tick
        slow_scripts(sim)
        with patch.object(replica.membership, "tick", lambda: None):
            change_map(sim, "b")
            sim.send("b", ["EVAL", ENDLESS, 1, *sim.keys_of_shard(SHARD)])
            sim.run_until(lambda: replica.leader_role.execution.is_suspended)
            sim.act("b", tick)
            sim.run(0.2)
            assert replica.group.configuration_index == 0, "the entry precedes that of the script"
            assert sim.call("b", "SCRIPT KILL") == b"OK"
            sim.run_until(lambda: replica.progress().is_complete, "b takes the deferred step", WAIT_S)


@finds("entry_during_chunked_append")
def test_a_configuration_entry_does_not_split_the_chunks_of_a_command():
    with cluster(2, tunables=Tunables(log_chunk_bytes=100)) as sim:
        with without_steps(sim):
            change_map(sim, "b")
            sim.slow_disk("b", 0.2)
            large = sim.invoke("b", f"SET {sim.keys_of_shard(SHARD)[0]} {'v' * 5000}")
            sim.run_until(lambda: group(sim, "b").appending)
        sim.wait_applied(large)


@finds("entry_during_transfer")
def test_no_configuration_entry_is_appended_during_a_leadership_transfer():
    """The transferee would depose the leader, and then lose the election for lack of that entry."""
    with cluster(4) as sim:
        change_to(sim, "bcd")
        sim.wait_caught_up()
        with without_steps(sim):
            change_map(sim, "cbd")
        delayed = drop(sim, "b", "c")
        sim.begin_transfer("b", "c", SHARD)
        sim.run(0.1)
        delayed.release()
        sim.run_until(lambda: group(sim, "c").readable, "c takes over", 0.3)


@finds("epoch_not_checked")
def test_a_leader_with_an_old_map_does_not_undo_a_change():
    with cluster(5) as sim:
        change_to(sim, "bcd")
        with patch.object(sim["c"].core.maps, "offer", lambda _map: False):  # as on a full disk
            change_to(sim, "bce")
            sim.transfer(SHARD, "c")
            sim.run(1.0)


@finds("founders_not_stored")
def test_a_founder_that_restarts_before_the_first_configuration_entry_still_leads():
    with cluster(3) as sim:
        sim.replica("b", SHARD).membership.tick = lambda: None
        change_map(sim, "c")
        sim.restart("b")
        wait_for_voters(sim, "c")


def replace_the_peers_of_d(sim):
    change_to(sim, "bcd")
    cut_off(sim, "d")
    set_target(sim, "efd")
    wait_for_voters(sim, "efd")
    sim.run(1.0)


@finds("messages_of_non_members_are_dropped")
def test_a_voter_that_missed_a_change_follows_a_leader_that_it_does_not_know():
    with cluster(6) as sim:
        replace_the_peers_of_d(sim)
        heal(sim)
        wait_for_target(sim)


@finds("snapshot_without_configuration")
def test_a_voter_that_missed_a_change_learns_it_from_a_snapshot():
    with cluster(6) as sim:
        replace_the_peers_of_d(sim)
        trim_logs(sim, "ef", SHARD, force=True)
        heal(sim)
        sim.run_until("snapshot_installed", on="d")
        wait_for_target(sim)
