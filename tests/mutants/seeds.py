"""The simulation seeds of CI, run in this process, because a new one would not have the mutant."""

from __future__ import annotations

import pytest

from tests.sim.families import CI_FAMILIES, CI_SEEDS, FAMILIES
from tests.sim.simulation import run


@pytest.mark.parametrize("seed", [FAMILIES[name][0] + offset for name in CI_FAMILIES for offset in range(CI_SEEDS)])
def test_a_seed_violates_no_invariant(seed: int) -> None:
    assert not run(seed).failure
