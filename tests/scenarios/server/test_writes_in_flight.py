"""Tests the limit on one client's writes in flight, which bounds how long another client's write waits behind them."""

from __future__ import annotations

from respkv.server.clients.flow_control import BURST_COMMANDS, BURSTS_IN_FLIGHT_MAX
from tests.sim.cluster import Sim
from tests.support.wire import Wire

LIMIT = BURSTS_IN_FLIGHT_MAX * BURST_COMMANDS


def most_increments_ahead(other: Wire, total: int) -> int:
    """Writes until the key `n` reaches `total`. Returns the most increments that one of those writes waited for."""
    most = done = 0
    while done < total:
        at_once, _, done = map(int, other.pipeline("GET n", "INCR other", "GET n"))
        most = max(most, done - at_once)
    return most


def test_a_long_pipeline_has_a_bounded_number_of_writes_in_flight(sim: Sim, wire: Wire) -> None:
    wire("SET n 0")
    other = sim.connect("a")
    wire.send(*["INCR n"] * (8 * LIMIT))
    assert 0 < most_increments_ahead(other, 8 * LIMIT) <= LIMIT


def test_a_second_pipeline_waits_while_the_first_fills_the_limit_of_writes_in_flight(sim: Sim, wire: Wire) -> None:
    wire("SET n 0")
    other = sim.connect("a")
    for _ in range(4):  # separate reads, each of which ends with a full burst
        wire.send(*["INCR n"] * LIMIT)
    assert 0 < most_increments_ahead(other, 4 * LIMIT) <= LIMIT
    assert wire.replies(4 * LIMIT) == list(range(1, 4 * LIMIT + 1))
