"""Settings that reach the shards while a node runs."""

from __future__ import annotations


def test_a_new_size_limit_changes_the_encoding_of_the_next_collection(wire):
    assert wire.pipeline("HSET before a 1 b 2", "OBJECT ENCODING before") == [2, b"listpack"]
    wire("CONFIG SET hash-max-listpack-entries 1")
    assert wire.pipeline("HSET after a 1 b 2", "OBJECT ENCODING after") == [2, b"hashtable"]


def test_a_miss_raises_its_event_although_its_write_changes_nothing(sim, wire):
    listener = sim.connect("a")
    listener.pipeline("CONFIG SET notify-keyspace-events Em", "SUBSCRIBE __keyevent@0__:keymiss")
    assert wire("GETDEL absent") is None
    assert listener.outcome(within_s=0.05) == [b"message", b"__keyevent@0__:keymiss", b"absent"]
