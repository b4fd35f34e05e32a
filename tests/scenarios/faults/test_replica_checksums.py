"""Comparisons of replicas find the one that was altered, and equal replicas never differ."""

from __future__ import annotations

import json
import shutil
from functools import partial

import pytest

from tests.scenarios.faults.load import Client, Round, running
from tests.sim.cluster import Sim
from tests.sim.storage import edited, files_of
from tests.support.alterations import ALTERATIONS, LARGE, alter, fill


def status(sim):
    (shard,) = json.loads(sim.call("a", "CLUSTER VERIFY STATUS"))
    return shard


def compare(sim):
    """Returns the report of the first comparison that has skipped no replica, as one may that is still catching up."""

    def complete_report():
        sim.call("a", "CLUSTER VERIFY START")
        sim.run_until(lambda: not status(sim)["is_pending"], "the comparison has ended")
        report = status(sim)["report"]
        return report if report["last"] and not report["last"]["skipped"] else None

    return sim.run_until(complete_report, "all replicas are compared")


@pytest.mark.sample(3)
@pytest.mark.slow
@pytest.mark.parametrize("alteration", ALTERATIONS)
def test_every_kind_of_difference_is_attributed_to_its_replica(alteration):
    with Sim(engine="bitcask") as sim:
        fill(partial(sim.client, "a"))
        assert compare(sim)["mismatch"] is None
        with edited(sim, "c") as root:
            intact = files_of(sim, "c")
            alter(root, *ALTERATIONS[alteration])
        sim.rejoin("c")
        mismatch = compare(sim)["last"]["mismatch"]
        assert (mismatch["suspects"], mismatch["has_majority"]) == (["c"], True)
        assert not sim.events("replica_damaged")
        with edited(sim, "c") as root:
            shutil.rmtree(root / "shard-0")
            (root / "shard-0").mkdir()
            for name in (name for name in intact if name.startswith("shard-0/")):
                (root / name).write_bytes(intact[name])
        sim.rejoin("c")
        assert compare(sim)["last"]["mismatch"] is None


def alter_preferred_leader(sim):
    """Makes node a lead with a wrong value of the key `plain`, and then compares the replicas."""
    assert sim.call("a", "SET plain value") == b"OK"
    sim.wait_caught_up()
    with edited(sim, "a") as root:
        alter(root, *ALTERATIONS["value"])
    sim.rejoin("a")
    sim.wait_for_leaders("a")
    assert sim.call("b", "GET plain") == b"wrong"
    assert compare(sim)["mismatch"]["suspects"] == ["a"]
    sim.run(1)


def test_a_replica_that_differs_does_not_lead_until_it_is_refilled():
    with Sim(engine="bitcask") as sim:
        alter_preferred_leader(sim)
        assert [sim.call(name, "GET plain") for name in "abc"] == [b"value"] * 3
        sim.run(30)
        assert len(sim.events("leadership_given_up", reason="this replica may hold wrong data")) == 1
        assert sim.leader() != "a"
        with edited(sim, "a") as root:
            shutil.rmtree(root / "shard-0")
        sim.rejoin("a")
        assert compare(sim)["mismatch"] is None
        sim.wait_for_leaders("a")
        assert sim.call("b", "GET plain") == b"value"


def test_a_replica_that_differs_does_not_lead_while_no_majority_can_confirm_that():
    with Sim(engine="bitcask") as sim:
        alter_preferred_leader(sim)
        sim.kill(sim.leader())
        sim.run(5)
        sim.call("a", "CLUSTER VERIFY START")
        sim.run(30)
        assert not status(sim)["report"]["mismatch"]["has_majority"]
        assert sim.call("a", "GET plain") == b"value"


def test_a_replica_that_differs_serves_no_stale_reads():
    with Sim(engine="bitcask") as sim:
        alter_preferred_leader(sim)
        with sim.connect("a", cluster_view=True) as wire:
            assert wire("READONLY") == b"OK"
            assert wire("GET plain") == b"value"


def test_comparisons_of_an_idle_cluster_write_nothing():
    with Sim(verify_interval_s=1) as sim:
        fill(partial(sim.client, "a"))
        log = sim.replica("a").group.log
        last_index, compared_ms = log.last_index, status(sim)["report"]["compared_ms"]
        sim.run_until(lambda: status(sim)["report"]["compared_ms"] > compared_ms, "a background comparison has ended")
        compare(sim)
        assert log.last_index == last_index


class MixedWriter(Client):
    def round(self) -> Round:
        rng, n = self.random, self.random.randrange(50)
        commands = [
            ("INCR", "counter"),
            ("SET", f"volatile{n}", "value", "PX", rng.randrange(1, 300)),
            ("DEL", f"filler{n}"),
            ("HSET", "hash", f"field{rng.randrange(3000)}", rng.random()),
            ("EXPIRE", "hash", 100_000 + n),
            ("SETRANGE", "large", rng.randrange(len(LARGE)), rng.randbytes(100)),
            ("APPEND", "log", rng.randbytes(50)),
            ("LPUSH", "list", rng.randbytes(200)),
            ("LTRIM", "list", 0, 20),
            ("XADD", "stream", "MAXLEN", 20, "*", "n", n),
            ("ZADD", "scores", n, f"member{rng.randrange(900)}"),
            ("SET", f"churn{n}", rng.randbytes(5000)),
            ("EVAL", "redis.call('select', 2); redis.call('set', KEYS[1], 1)", 1, f"other{n}"),
        ]
        if self.acks % 50 == 5:
            commands += [("SET", "chunked", LARGE * 2), ("EVAL", "redis.call('select', 2); redis.call('flushdb')", 0)]
        self.burst(1 if self.acks % 5 else 0)
        yield commands
        self.acks += 1


@pytest.mark.campaign
@pytest.mark.slow
def test_equal_replicas_never_differ_under_writes_failovers_snapshots_and_membership_changes():
    with Sim(verify_interval_s=1, journal_keep_bytes=0) as sim:
        fill(partial(sim.client, "a"))
        sim.client("a").mset({f"filler{n}": n for n in range(25_000)})  # more than one range
        with running(sim, [writer := MixedWriter(sim, "a", "writer")]):

            def assert_all_match(names):
                writer.burst(0.1)
                assert compare(sim)["last"]["replicas"] == list(names)
                assert not sim.events("replicas_differ")

            assert_all_match("abc")
            sim.call("a", "CLUSTER VERIFY START")
            assert sim.call("a", "FAILOVER") == b"OK"
            sim.kill("b")
            sim.rejoin("b")
            assert_all_match("abc")
            with edited(sim, "c") as root:
                shutil.rmtree(root / "shard-0")
            sim.rejoin("c")
            assert_all_match("abc")
            sim.operate(f"MOVE 0 b {sim.join()}")
            assert_all_match("acd")
        assert sim.events("snapshot_installed", on="d")
