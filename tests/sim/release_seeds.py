"""The seeds of `make test-seeds`. pytest collects this file only by name.

`SIM_SEEDS` sets their number. `SIM_SEEDS_BASE` is any text that selects them, by default the product digest.

Each test answers for a part of the checks, and adds seeds until those have run. So the tests share no state, and every
check has run once all have passed.
"""

from __future__ import annotations

import math
import os
import random
import subprocess
import sys

import pytest

from tests.sim.__main__ import SEARCHED_SEEDS_MAX
from tests.sim.checks.catalog import Check
from tests.sim.parameters import ALL_FEATURES_FROM
from tests.support.release_check import product_digest

SEEDS = int(os.environ.get("SIM_SEEDS") or 100)
SEEDS_PER_TEST = 10
TESTS = math.ceil(SEEDS / SEEDS_PER_TEST)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    base = random.Random(os.environ.get("SIM_SEEDS_BASE") or product_digest()).randrange(ALL_FEATURES_FROM, 10**17)
    cases = []
    for number in range(TESTS):
        first = base + number * (SEEDS_PER_TEST + SEARCHED_SEEDS_MAX)
        seeds = range(first, first + min(SEEDS_PER_TEST, SEEDS - number * SEEDS_PER_TEST))
        cases.append(pytest.param(seeds, list(Check)[number::TESTS], id=f"{first}-{number + 1}of{TESTS}"))
    metafunc.parametrize(("seeds", "checks"), cases)


@pytest.mark.timeout(1800)
def test_seeds_run_their_checks_and_violate_no_invariant(seeds: range, checks: list[Check]) -> None:
    command = [sys.executable, "-m", "tests.sim", "seeds", str(seeds.start), str(seeds.stop), *checks]
    done = subprocess.run(command, capture_output=True, text=True)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
