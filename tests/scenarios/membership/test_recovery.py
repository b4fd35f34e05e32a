"""`respkv recover` keeps the most recent log, lets the other survivors be refilled, and fences off the old members."""

from __future__ import annotations

import pytest

from respkv.fileio.disk import Disk
from respkv.node.recovery import plan, rewrite, survey
from respkv.raft.messages import APPEND
from tests.sim.members import WAIT_S, change_to, cluster, drop, group, has_replica, wait_for_voters, write
from tests.sim.mutations import finds
from tests.sim.storage import files_of

pytestmark = pytest.mark.slow


def recover_with_d_behind(sim, survivors):
    """Writes while `d` gets no entries, kills all nodes, and rewrites the survivors' directories."""
    entries = drop(sim, "", "d", APPEND)
    write(sim)
    sim.run(0.1)
    sim.kill(sim.running)
    entries.discard()
    summaries = {name: survey.survey(sim[name].disk.root, sim[name].config()) for name in survivors}
    recovered = plan.make_plan(list(summaries.values()))
    for name, summary in summaries.items():
        disk, pending = sim[name].disk, rewrite.Pending(recovered, name)
        rewrite.begin(disk.root, pending, Disk())
        rewrite.finish(disk.root, pending, summary.contents, Disk())
        disk.install(files_of(sim, name))  # the rewrite has bypassed the simulated disk


def retire(sim, names):
    for name in names:
        sim.world.retire(sim[name])


def lose_the_majority(sim):
    """Of five voters, only `c` and `d` survive. Node `c` has every entry, but has not applied the last one."""
    change_to(sim, "bcdef")
    group(sim, "c").apply_committed = lambda: None
    recover_with_d_behind(sim, "acd")
    sim.start("acd")
    wait_for_voters(sim, "cd")


@finds("oldest_log_recovered", "unapplied_entries_not_recovered", "lost_voters_kept", "recovered_in_old_term")
def test_a_recovery_keeps_every_entry_of_the_most_recent_log():
    with cluster(6) as sim:
        lose_the_majority(sim)
        retire(sim, "bef")


@finds("old_members_not_fenced")
def test_a_majority_of_the_old_members_stops_when_it_returns():
    with cluster(6) as sim:
        lose_the_majority(sim)
        sim.start("bef")
        sim.run_until(lambda: sim.running == "acd", "the old members have stopped", WAIT_S)
        retire(sim, "bef")


@finds("invited_survivor_suspended")
def test_a_survivor_that_restarts_before_it_is_refilled_does_not_wait_for_every_node():
    with cluster(5) as sim:
        change_to(sim, "bcd")
        recover_with_d_behind(sim, "acde")
        retire(sim, "b")
        entries = drop(sim, "", "d", APPEND)
        sim.start("acd")
        sim.run_until(lambda: has_replica(sim, "d"), "d is invited")
        sim.run(0.3)
        sim.restart("d")
        entries.discard()
        wait_for_voters(sim, "cd")
