"""Tests batch pacing: the leader delays a log entry while clients are still sending writes."""

from __future__ import annotations

import pytest

from respkv.shard.pipeline.leading.pace import DELAY_MAX_S, TRUSTED, BatchPacer


@pytest.mark.parametrize(
    ("batched", "held"),
    [
        ([0], [False]),
        ([1], [False]),  # a single client
        ([8, 8], [True, False]),
        ([8, 9], [True, False]),
        ([8, 10, 30, 30], [True, True, True, False]),
        ([8, 8, 8, 8], [True, False, False, False]),  # writes queued after a batch in flight
        ([8, 0, 3], [True, False, True]),
        ([8, 8, 0, 6, 8], [True, False, False, True, False]),  # all clients are back
        ([16, 16, 0, 4, 4, 0, 14], [True, False, False, True, False, False, False]),  # nearly all clients are back
        ([16, 16, 0, 4, 4, 0, 13], [True, False, False, True, False, False, True]),
    ],
)
def test_a_batch_is_held_while_each_loop_iteration_adds_writes(batched: list[int], held: list[bool]) -> None:
    pace = BatchPacer(lambda: 0.0)
    found = []
    for count in batched:
        pace.poll(count)
        found.append(pace.delays)
    assert found == held


def test_clients_split_into_two_batches_are_merged_again() -> None:
    pace = BatchPacer(lambda: 0.0)
    for batched in 1, 25:  # a single client, then the first half of the clients
        pace.poll(batched)
    held = []
    for _ in range(2 * TRUSTED):
        pace.poll(25)
        held.append(pace.delays)
        if pace.delays:
            break
    assert held == [False] * (len(held) - 1) + [True]
    assert len(held) <= TRUSTED + 1
    pace.poll(50)  # the second half has arrived
    pace.poll(50)
    assert not pace.delays
    pace.poll(0)
    pace.poll(25)
    assert pace.delays


def test_a_batch_is_released_after_the_maximum_delay() -> None:
    now = 7.0
    pace = BatchPacer(lambda: now)
    for count, after_s, holds in [(2, 0.0, True), (4, 0.9, True), (6, 1.0, False), (2, 1.1, True), (4, 2.0, True)]:
        now = 7.0 + after_s * DELAY_MAX_S
        pace.poll(count)
        assert pace.delays is holds
