"""A command on part of a large, uncached string fetches only that part, and never blocks the event loop."""

import pytest

from tests.sim import cold
from tests.sim.cluster import Sim

LENGTH = 6 << 20
STEP = LENGTH // 24


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "can_probe"), [("bitcask", True), ("bitcask", False), ("rocksdb", True)])
def test_only_the_needed_parts_are_fetched(engine, can_probe):
    with Sim(nodes=1, engine=engine, segment_bytes=4 * LENGTH) as sim:
        client = sim.connect("a")
        client.pipeline("SELECT 2", f"SETRANGE k {LENGTH - 1} x", f"SETRANGE plain {LENGTH // 2} x")
        for size in (1, 200, 5000, 70_000, 200):
            client.pipeline(["APPEND", "k", b"a" * size])
        if not can_probe:
            cold.refuse_probes(sim)
        for commands, expected in (
            (["GETBIT k 9", "GETBIT k 9000000", "STRLEN k"], [0, 0, LENGTH + 75_401]),
            ([f"GETRANGE k {LENGTH - 1} -1"], [b"x" + b"a" * 75_401]),
            (["SETBIT k 9 1", "BITFIELD k INCRBY u8 #2000000 3", "BITCOUNT k 0 9"], [0, [3], 1]),
            (["WATCH k plain", "MULTI", "APPEND k z", "EXEC"], [b"OK", b"OK", b"QUEUED", [LENGTH + 75_402]]),
        ):
            cold.evict(sim)
            assert client.pipeline(*commands) == expected
            counts = cold.counts(sim, "a")
            assert 0 < counts.requests < 20
            assert counts.size_bytes < 1 << 20
            assert not counts.blocking

        cold.evict(sim)
        cold.set_latency(sim, 0.05)
        began_at = sim.world.now
        assert client.pipeline(*(f"SETBIT k {8 * at} 1" for at in range(0, LENGTH, STEP))) == [0] * 24
        assert sim.world.now - began_at < 12 * 0.05  # the fetches overlap
        assert not cold.counts(sim, "a").blocking
