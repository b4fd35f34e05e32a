"""The client's node serves other clients while it merges and encodes a large reply."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from respkv.shard.protocol.messages import FORWARDED, READ_DONE
from tests.scenarios.search.support import CREATE, add_red
from tests.sim.cluster import Sim

QUERIES = ["FT.SEARCH docs * LIMIT 0 100", "FT.AGGREGATE docs * LOAD 1 @color", "FT.TAGVALS docs color"]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
def test_a_slow_merge_lets_the_event_loop_run(protocol: int) -> None:
    with Sim(shards=3) as sim:
        wire, handle = sim.connect("b"), sim.handle("b")
        wire.pipeline(CREATE, f"HELLO {protocol}")
        add_red(sim, 20)
        commands = [*QUERIES, "MGET " + " ".join(f"k{number}" for number in range(4000))]
        expected, readings, iterations = list(map(wire.raw, commands)), [], set()

        def now() -> float:
            asyncio.get_running_loop().call_soon(iterations.add, len(readings))
            readings.append(len(iterations))
            return len(readings)  # each check ends a time slice

        handle.clock = SimpleNamespace(now=now, unix_ms=handle.clock.unix_ms)
        for command, reply in zip(commands, expected, strict=True):
            before = len(readings)
            assert wire.raw(command) == reply
            assert len(set(readings[before:])) > 2, command


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "protocol"), [(1, 2), (1, 3), (3, 3)])
def test_a_final_reply_is_forwarded_as_one_string(shards: int, protocol: int) -> None:
    with Sim(shards=shards) as sim:
        wire = sim.connect("b")
        wire.pipeline(CREATE, f"HELLO {protocol}")
        add_red(sim, 20)
        unencoded = wire.pipeline("MULTI", *QUERIES, "PING", "DEL other", "EXEC")[-1][:3]
        responses = sim.record(FORWARDED, READ_DONE, targets="b")
        assert [wire(query) for query in QUERIES] == unencoded
        assert wire.pipeline("MULTI", *QUERIES, "DEL other", "EXEC")[-1][:3] == unencoded
        assert responses
        assert "ByProtocol" not in repr(responses)
