"""The simulation as part of the tests: new seeds, old seeds, exact replay, and whether it finds what was planted.

Each runs `python -m tests.sim` in a process of its own, which fixes the order of sets for exact replay.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.shard.protocol.large_values import LongApply
from tests.sim.seams import Worker

RANDOM_SEEDS = 20


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.sim", *arguments]
    return subprocess.run(command, capture_output=True, text=True)


def last_line(result: subprocess.CompletedProcess[str]) -> str:
    return result.stdout.splitlines()[-1]


@pytest.mark.timeout(600)
def test_new_seeds_break_no_promise() -> None:
    first = random.randrange(10**12)
    result = simulate("seeds", str(first), str(first + RANDOM_SEEDS))
    assert result.returncode == 0, result.stdout + result.stderr
    assert last_line(result).startswith(f"{RANDOM_SEEDS} seeds")


@pytest.mark.timeout(600)
def test_seeds_that_once_found_something_find_nothing_any_more() -> None:
    result = simulate("regressions")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.timeout(600)
def test_a_seed_does_the_same_in_every_process() -> None:
    traces = {last_line(simulate("replay", "57")) for _ in range(2)}
    assert len(traces) == 1
    assert traces.pop().endswith("the same twice")


@pytest.mark.timeout(600)
def test_a_failing_seed_tells_its_story() -> None:
    result = simulate("planted", "own_clock")
    assert result.returncode == 0, result.stdout + result.stderr
    for word in ("Scenario(nodes=3", "APPEND shard 0", "the replicas differ", "fault"):
        assert word in result.stdout


@pytest.mark.timeout(900)
def test_every_planted_mistake_is_found() -> None:
    result = simulate("mutations", "known")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "NOT FOUND" not in result.stdout


def test_a_long_entry_is_dropped_without_waiting_for_a_time_that_only_comes_later() -> None:
    """What is under way ends first, as it does on a node, where a thread goes on with it."""
    events: list[Callable[[], None]] = []
    world: Any = SimpleNamespace(work_s=random.random, later=lambda _seconds, event: events.append(event))
    order: list[str] = []

    def slices() -> Any:
        yield lambda: order.append("written")

    apply = LongApply(Worker(world).submit, lambda: order.append("resumed"), lambda error: None)
    assert not apply.advance(slices)
    apply.drop()
    order.append("closed")
    while events:
        events.pop()()
    assert order == ["written", "closed"]
