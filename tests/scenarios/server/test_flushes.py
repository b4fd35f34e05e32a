"""What a flush or a deletion does to the clients that wait for its keys."""

from __future__ import annotations

import pytest


@pytest.mark.parametrize("flush", ["FLUSHALL", "FLUSHDB"])
def test_a_flush_unblocks_the_readers_of_a_consumer_group_and_no_other_client(sim, wire, flush):
    wire.pipeline("SELECT 1", "SET other v", "SELECT 0", "XGROUP CREATE s g 0 MKSTREAM")
    reader, worker = sim.send("a", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"), sim.send("a", "BLPOP jobs 0")
    sim.run(0.05)
    wire(flush)
    assert reader.outcome(within_s=0.05) == "NOGROUP"
    wire("RPUSH jobs job")
    assert worker.reply() == [b"jobs", b"job"]


@pytest.mark.parametrize(
    ("version", "command", "error"),
    [
        ("7.4.0", "DEL s", "NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option"),
        (
            "7.2.0",
            "XGROUP DESTROY s g",
            "NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option",
        ),
        ("7.4.0", "SET s v", "WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("7.0.15", "DEL s", "UNBLOCKED the stream key no longer exists"),
        ("7.0.15", "XGROUP DESTROY s g", "NOGROUP the consumer group this client was blocked on no longer exists"),
    ],
)
def test_a_reader_that_loses_its_group_gets_the_error_of_the_reported_version(sim, wire, version, command, error):
    wire.pipeline(f"CONFIG SET redis-version {version}", "SELECT 1", "XGROUP CREATE s g 0 MKSTREAM")
    reader = sim.connect("a")
    reader("SELECT 1")
    reader.send("XREADGROUP GROUP g c BLOCK 0 STREAMS s >")
    sim.run(0.2)
    wire(command)
    assert str(reader.reply()) == error
