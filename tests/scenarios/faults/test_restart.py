"""A node that was down catches up from the log or from a snapshot."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.sim.storage import SMALL_FILES, trim_logs


def test_a_node_that_missed_a_few_writes_catches_up_from_the_log():
    with Sim(shards=3) as sim:
        sim.kill("c")
        assert {sim.call("a", f"SET few:{number} {number}") for number in range(50)} == {b"OK"}
        sim.rejoin("c")
        sim.assert_replicas_equal()
        assert not sim.events("snapshot_installed")


@pytest.mark.slow
def test_a_node_killed_while_installing_a_snapshot_still_catches_up():
    with Sim(**SMALL_FILES) as sim:
        sim.kill("b")
        assert {sim.call("a", ["SET", f"key:{number}", bytes(20_000)]) for number in range(20)} == {b"OK"}
        trim_logs(sim, "a")
        for seconds in (0.0, 0.002, 0.005):
            sim.start("b")
            sim.run_until(lambda: sim.replica("b").installer.receiver.busy, "the transfer has begun")
            sim.run(seconds)
            sim.kill("b")
        assert not sim.events("snapshot_installed")
        sim.rejoin("b")
        assert sim.events("snapshot_installed", on="b")
        sim.assert_replicas_equal()
