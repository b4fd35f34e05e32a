"""A leader whose clocks stand still serves stale reads with a lease, and only with a lease."""

from __future__ import annotations

import pytest

from tests.sim.parameters import PAUSED_LEADERS
from tests.sim.simulation import run

SEED = 3


def test_a_seed_finds_the_stale_read_of_a_leader_whose_lease_has_stood_still() -> None:
    assert run(SEED, PAUSED_LEADERS | {"lease_nodes": "abc", "leases_freeze": True}).failure.startswith("stale read")


def test_other_seeds_freeze_no_lease() -> None:
    assert not run(SEED, PAUSED_LEADERS | {"lease_nodes": "abc"}).failure


@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_no_read_is_stale_without_a_lease(seed: int) -> None:
    assert not run(seed, PAUSED_LEADERS).failure
