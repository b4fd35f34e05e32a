"""Tests how time slices are allocated to clients."""

from __future__ import annotations

from typing import Any, cast

import pytest

from respkv.server.limits.fairness import ITERATION_S, SHARE_S, TimeSlices


class Client:
    """A stub client that always has more commands and uses its whole time slice."""

    def __init__(self, shares: TimeSlices, order: list[Client]) -> None:
        self._shares, self._order = shares, order

    def resume(self, reason: int) -> None:
        self._order.append(self)
        assert self._shares.until(5.0) > 5.0
        self._shares.spent_s += SHARE_S
        self._shares.defer_commands(cast("Any", self))


def test_deferred_clients_are_served_round_robin() -> None:
    woken: list[bool] = []
    shares = TimeSlices(lambda: woken.append(True))
    order: list[Client] = []
    clients = [Client(shares, order) for _ in range(25)]
    for client in clients:
        shares.defer_commands(cast("Any", client))
    for _ in range(5):
        woken.clear()
        shares.begin_iteration(lambda _client, error: pytest.fail(str(error)))
        assert shares.spent_s == pytest.approx(ITERATION_S)
        shares.end_iteration()
        assert woken
    assert order == clients + clients
    assert shares.until(5.0) <= 5.0


def test_a_client_gets_a_full_time_slice_so_that_a_short_pipeline_is_not_split() -> None:
    shares = TimeSlices(lambda: None)
    shares.spent_s = ITERATION_S - SHARE_S / 1000
    assert shares.until(5.0) == 5.0 + SHARE_S


def test_an_exception_affects_only_its_own_client() -> None:
    class Faulty:
        def resume(self, reason: int) -> None:
            raise ValueError("a fault")

    shares = TimeSlices(lambda: None)
    order: list[Client] = []
    faulty, healthy = Faulty(), Client(shares, order)
    for client in (faulty, healthy):
        shares.defer_commands(cast("Any", client))
    reported: list[tuple[object, str]] = []
    shares.begin_iteration(lambda client, error: reported.append((client, str(error))))
    assert reported == [(faulty, "a fault")]
    assert order == [healthy]
