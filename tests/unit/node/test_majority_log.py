"""The log event `no_majority`."""

from __future__ import annotations

from structlog.testing import capture_logs

from respkv.cluster.topology import Node, Topology
from respkv.node.majority_log import FIRST_S, REPEAT_S, MajorityLog

TOPOLOGY = Topology.build([Node(f"n{i}", f"10.0.0.{i}", 1, 2, 3) for i in (1, 2, 3)], shards=1, replicas=3)


def test_only_a_lasting_loss_is_logged_and_it_is_repeated_rarely() -> None:
    watcher = MajorityLog("n1")

    def events(now: float, *peers: str) -> list[object]:
        with capture_logs() as logs:
            watcher.poll(TOPOLOGY, {}, peers, now)
        return [(each["shards"], each["unreachable"]) for each in logs]

    assert events(0) == events(1, "n2") == events(100) == events(99 + FIRST_S) == []
    assert events(100 + FIRST_S) == [([0], ["n2", "n3"])]
    assert events(101 + FIRST_S) == []
    assert events(100 + FIRST_S + REPEAT_S) == [([0], ["n2", "n3"])]
