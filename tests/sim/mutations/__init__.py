"""Mutation testing of the simulation: planted bugs, one for each safety mechanism, that it must detect.

Each `Mutation` disables one rule of respkv by replacing a function. Most are named by a scenario in `tests/scenarios`,
with `finds`. The others need random faults: `find` tries one seed after another, starting at their `seed`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest

from respkv.storage.errors import Damaged
from tests.sim.mutations import (  # noqa: F401 - they register bugs
    ahead,
    backup,
    cluster,
    cold,
    confirmations,
    core,
    cross_shard,
    cut_link,
    damage,
    degraded,
    direct_calls,
    failover,
    forwarding,
    full_disk,
    gaps,
    gate,
    journal,
    keyspace_reads,
    late_writes,
    leadership,
    membership,
    migration,
    order,
    overload,
    pipelines,
    repair,
    replay,
    search,
    spool,
    unlogged,
    vouching,
)
from tests.sim.mutations.planting import MUTATIONS
from tests.sim.simulation import Result, run

SEEDS_MAX = 500


def finds(*names: str) -> Callable[[Callable[[], None]], Any]:
    """Makes a scenario a test that must pass as it is, and must fail with each of these bugs planted."""

    def decorate(scenario: Callable[[], None]) -> Any:
        @pytest.mark.parametrize("bug", ["no bug", *(pytest.param(name, marks=pytest.mark.mutation) for name in names)])
        def test(bug: str) -> None:
            if bug == "no bug":
                scenario()
                return
            with MUTATIONS[bug].planted(), pytest.raises((AssertionError, TimeoutError, Damaged)) as failure:
                scenario()
            _check_fits(bug, str(failure.value))
            print("found:", failure.value)

        return test

    return decorate


def _check_fits(name: str, failure: str) -> None:
    """Raises AssertionError if a patch no longer fits the code, which would otherwise look like a detection."""
    if any(error.__name__ in failure for error in (TypeError, AttributeError, NameError)):
        raise AssertionError(f"{name} does not fit the code: {failure}")


def find(name: str) -> tuple[int, Result | None]:
    """Runs seeds with the bug planted until one fails that passes without it.

    Returns the number of seeds run and the failing result. Raises AssertionError if a seed fails either way, or if the
    patch no longer fits the code, which would otherwise look like a detection.
    """
    chosen = MUTATIONS[name]
    for count, seed in enumerate(range(chosen.seed, chosen.seed + SEEDS_MAX), 1):
        with chosen.planted():
            result = run(seed, chosen.bias, events=60)
        if result.failure and not result.is_undecided:
            _check_fits(name, result.failure)
            if (unplanted := run(seed, chosen.bias)).failure:
                raise AssertionError(f"the seed also fails without the bug: {unplanted}")
            return count, result
    return SEEDS_MAX, None


def seeded() -> list[str]:
    """Returns the bugs that `find` searches for. The others are named by a `finds`."""
    return [name for name, mutation in MUTATIONS.items() if mutation.bias]


def find_all(names: list[str]) -> int:
    """Prints the first seed that detects each bug. Returns 1 if a bug goes undetected."""
    missed = 0
    for name in names or seeded():
        started = time.monotonic()
        count, result = find(name)
        took = f"{time.monotonic() - started:6.1f} s"
        if result is None:
            missed += 1
            print(f"{name:30} NOT FOUND in {count} seeds {took}", flush=True)
            continue
        print(f"{name:30} seed {result.seed:4} {took}  {result.failure.splitlines()[0][:150]}", flush=True)
    return int(missed > 0)
