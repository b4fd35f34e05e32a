"""INFO reports the memory of a node's cursors."""

from __future__ import annotations

from tests.sim.cluster import Sim


def test_a_cursor_counts_until_it_is_deleted() -> None:
    with Sim(nodes=1) as sim:
        for line in ("FT.CREATE i SCHEMA n NUMERIC", "HSET a n 1", "HSET b n 2"):
            sim.call("a", line)
        _, cursor = sim.call("a", "FT.AGGREGATE i * LOAD 1 @n WITHCURSOR COUNT 1")
        assert int(sim.info("a")["used_memory_cursors"]) > 0
        sim.call("a", f"FT.CURSOR DEL i {cursor}")
        assert int(sim.info("a")["used_memory_cursors"]) == 0
