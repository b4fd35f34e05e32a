"""What a flush does to the clients that wait for its keys."""

from __future__ import annotations

import pytest


@pytest.mark.parametrize("flush", ["FLUSHALL", "FLUSHDB"])
def test_a_flush_unblocks_the_readers_of_a_consumer_group_and_no_other_client(sim, wire, flush):
    wire.pipeline("SELECT 1", "SET other v", "SELECT 0", "XGROUP CREATE s g 0 MKSTREAM")
    reader, worker = sim.send("a", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"), sim.send("a", "BLPOP jobs 0")
    sim.run(0.05)
    wire(flush)
    assert reader.outcome(within_s=0.05) == "UNBLOCKED"
    wire("RPUSH jobs job")
    assert worker.reply() == [b"jobs", b"job"]
