"""A node that starts empty follows the map, and an empty replica that is being added is not taken for a lost disk."""

from __future__ import annotations

from functools import partial

import pytest

from respkv.raft.messages import APPEND
from tests.sim.faults.data_loss import wipe
from tests.sim.members import WAIT_S, change_to, cluster, drop, has_replica, set_target, wait_for_voters, write
from tests.sim.mutations import finds

pytestmark = pytest.mark.slow


@finds("configured_replicas_kept")
def test_a_wiped_founder_drops_the_only_replica_of_its_configuration():
    with cluster(5) as sim:
        write(sim)
        change_to(sim, "cde")
        wipe(sim["b"])
        sim.start("b")
        sim.run(3)
        write(sim, "b")
        assert not has_replica(sim, "b")


@finds("invited_replica_taken_for_lost_disk")
def test_a_wiped_voter_that_restarts_is_refilled_after_its_shard_has_shrunk_to_two():
    with cluster(5) as sim:
        change_to(sim, "bcd")
        sim.kill("e")  # so not every member can confirm the new directory
        entries = drop(sim, "", "d", APPEND)
        wipe(sim["d"])
        sim.start("d")
        wait_for_voters(sim, "bc")
        set_target(sim, "bd")
        sim.run(1)
        sim.restart("d")
        entries.discard()
        wait_for_voters(sim, "bd")


@finds("new_replica_taken_for_lost_disk")
def test_a_joined_node_may_restart_with_and_without_its_disk_before_it_has_an_entry():
    for replicas in ("b", "bc"):
        with cluster(4) as sim:
            change_to(sim, replicas)
            sim.kill("d")  # so not every member can confirm the new directory
            node = sim[sim.join()]
            entries = drop(sim, "", "e", APPEND)
            sim.operate("MOVE 1 b e", wait=False)
            for stop in (node.kill, partial(wipe, node), node.kill):
                sim.run_until(lambda: has_replica(sim, "e"), "e is invited", WAIT_S)
                sim.run(0.3)
                stop()
                sim.start("e")
            entries.discard()
            wait_for_voters(sim, replicas.replace("b", "e"))
