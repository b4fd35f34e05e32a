"""Runs every fuzz target with a fixed budget under Hypothesis, which shrinks failures. `make fuzz` runs longer."""

from __future__ import annotations

import gc
import tracemalloc
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.fuzz.source import ByteRandom
from tests.fuzz.targets import CASES, CASES_DEFAULT, MEMORY_BYTES_MAX, TARGETS

pytestmark = pytest.mark.filterwarnings("error")


@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.parametrize("share", [0.3, pytest.param(1, marks=pytest.mark.campaign)])
def test_every_input_is_accepted_or_cleanly_rejected(name: str, share: float) -> None:
    count = int(share * CASES.get(name, CASES_DEFAULT))
    target = TARGETS[name]

    @settings(max_examples=count, suppress_health_check=list(HealthCheck), database=None)
    @given(st.one_of(st.integers(0, 2**64 - 1).map(Random), st.binary(max_size=400).map(ByteRandom)))
    def cases(rng: Random) -> None:
        target(rng)

    cases()


@pytest.mark.parametrize("name", TARGETS)
@pytest.mark.parametrize("seeds", [5, pytest.param(20, marks=pytest.mark.campaign)])
def test_every_input_uses_bounded_memory(name: str, seeds: int) -> None:
    target = TARGETS[name]
    target(Random(0))  # warms up one-time allocations
    gc.freeze()  # otherwise each collection below traverses the whole test session
    tracemalloc.start()
    try:
        for seed in range(seeds):
            gc.collect()
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            target(Random(seed))
            assert tracemalloc.get_traced_memory()[1] - before < MEMORY_BYTES_MAX, f"seed {seed}"
    finally:
        tracemalloc.stop()
