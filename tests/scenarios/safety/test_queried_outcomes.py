"""A node that has no response from the leader asks the replicas for the outcome. Node a leads."""

from __future__ import annotations

from unittest.mock import patch

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim


def test_an_outcome_is_not_reported_before_the_leaders_reads_can_see_it():
    with Sim(tunables=Tunables(large_value_bytes=20_000), cluster_timeout_ms=500) as sim:
        client, leader = sim.connect("b"), sim.handle("a")
        assert client("SET key old") == b"OK"
        with patch.object(leader.attachment.applier._chunked_applier, "advance", return_value=False):
            client.send("GETDEL key", ["APPEND", "large", bytes(100_000)])
            sim.run_until(lambda: any(each.is_overdue for each in leader.inflight.proposals.values()))
            is_answered = client.socket.wait(0.3) and client.reply() == b"old"
            assert (is_answered, sim.call("a", "GET key")) == (False, b"old")
