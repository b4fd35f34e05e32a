"""Tests how time slices are allocated to clients."""

from unittest.mock import Mock

from respkv.server.clients.flow_control import FlowControl
from respkv.server.limits.fairness import TimeSlices
from respkv.shard.overload.budget import ITERATION_S, Budget
from tests.support.clock import ManualTime

SLICE_S = 2**-9  # sums of it are exact


class Loop:
    def __init__(self):
        self.time, self.order, self.on_fault = ManualTime(), [], Mock()
        self.budget = Budget(self.time.clock)
        self.shares = TimeSlices(self.budget, Mock(), self.on_fault)

    def iterate(self):
        self.budget.left_s = ITERATION_S
        self.shares.resume_waiting()


class Client:
    """A stub client that always has more commands, and uses `took_s` of each time slice."""

    def __init__(self, loop, name=b"LRANGE", took_s=SLICE_S):
        self.flow, self.has_departed, self.is_dropped = FlowControl(), False, False
        self._loop, self._commands, self._took_s = loop, [[name]], took_s
        loop.shares.defer_commands(self, self._commands)

    def drop_later_commands(self):
        self.is_dropped = True

    def resume(self, reason):
        if not self.is_dropped:
            self._loop.order.append(self)
            self._loop.budget.left_s -= self._took_s
            self._loop.time.advance(self._took_s)
            self._loop.shares.defer_commands(self, self._commands)


def test_deferred_clients_are_served_round_robin_within_the_budget():
    loop = Loop()
    clients = [Client(loop) for _ in range(22)]
    for _ in range(4):
        loop.iterate()
    assert loop.order == clients + clients


def test_a_short_time_slice_does_not_wait_for_many_long_ones():
    loop = Loop()
    for _ in range(100):
        Client(loop)
    loop.iterate()
    quick, served = Client(loop, b"INFO", 0), len(loop.order)
    loop.iterate()
    assert loop.order[served] is quick


def test_a_departed_client_is_dropped_only_from_an_overloaded_line():
    loop = Loop()
    *staying, departed = [Client(loop) for _ in range(500)]
    departed.has_departed = True
    loop.iterate()
    loop.shares.tick()
    assert not departed.is_dropped
    for _ in range(30):
        loop.iterate()
    loop.shares.tick()
    assert departed.is_dropped
    assert set(loop.shares.waiting) == set(staying)


def test_an_exception_affects_only_its_own_client():
    loop, error = Loop(), ValueError("a fault")
    faulty, healthy = Client(loop), Client(loop)
    faulty.resume = Mock(side_effect=error)
    loop.iterate()
    loop.on_fault.assert_called_once_with(faulty, error)
    assert loop.order == [healthy]
