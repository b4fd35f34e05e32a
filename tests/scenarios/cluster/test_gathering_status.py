"""What `respkv status` says about leaders that have gathered, or cannot."""

from __future__ import annotations

import pytest

from respkv.admin.client import parse_shards
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import Summary, summarize
from tests.scenarios.cluster.gathering import EAGER, QUICK, Scripting, Transacting
from tests.scenarios.faults.load import running
from tests.sim.cluster import Sim


def status(sim: Sim) -> Summary:
    infos = {name: sim.info(name, "everything") for name in sim.running}
    summary = summarize([NodeStatus(name, name, info=info, shards=parse_shards(info)) for name, info in infos.items()])
    assert summary.healthy
    return summary


def about_scripts(summary: Summary) -> list[str]:
    return [warning for warning in summary.warnings if "scripts" in warning]


def test_a_note_explains_the_leaders_before_and_after_they_gather():
    with Sim(shards=3, tunables=QUICK) as sim:
        assert status(sim).notes == ()
        with running(sim, [Scripting(sim, "b", "s")], acks=1):
            sim.run(0.5)
            [note] = status(sim).notes
            assert "scripts on a wait for a round trip at each call to shards 1, 2; leadership moves to a if" in note
            assert "hash tag" in note
            sim.wait_for_leaders("aaa")
            sim.run(0.5)
            summary = status(sim)
            [note] = summary.notes
            assert note.startswith("a leads shards 1, 2 together with shard 0, because")
            assert about_scripts(summary) == []
        sim.wait_for_leaders("abc")
        assert status(sim).notes == ()


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "shards"), [(1, "shards 1, 2"), (2, "shard 1")])
def test_a_warning_names_the_shards_of_which_the_coordinator_has_no_replica(replicas, shards):
    with Sim(shards=3, replicas=replicas, tunables=QUICK) as sim, running(sim, [Scripting(sim, "a", "s")], acks=1):
        sim.run(1)
        [warning] = about_scripts(status(sim))
        assert f"each call to {shards}, of which it has no replica: give each script's keys one hash tag" in warning
        assert ("move a replica to a with `respkv shard move`" in warning) == (replicas > 1)


@pytest.mark.slow
def test_a_warning_names_the_nodes_that_do_not_follow_clients():
    with Sim(shards=3, tunables=QUICK) as sim:
        sim.call("b", "CONFIG SET cluster-follow-clients no")
        with running(sim, [Scripting(sim, "a", "s")], acks=1):
            sim.wait_for_leaders("aba")
            sim.run(0.5)
            summary = status(sim)
        [warning], [note] = about_scripts(summary), summary.notes
        assert "each call to shard 1, because cluster-follow-clients is off on b: turn it on" in warning
        assert note.startswith("a leads shard 2 together with shard 0")


@pytest.mark.slow
def test_transactions_without_scripts_cause_no_warning():
    with (
        Sim(shards=3, replicas=1, tunables=EAGER) as sim,
        running(sim, [Transacting(sim, "a", "t")], acks=1) as (client,),
    ):
        client.burst(float("inf"))
        sim.run_until(lambda: sim.info("a")["gathering_shards"] == "1+2", "the rounds attract the leaders")
        summary = status(sim)
        assert (summary.notes, about_scripts(summary)) == ((), [])
        assert sim.info("b")["gathering_shards"] == ""  # it only receives the requests
