"""The seeds of `make test-seeds`, which depend on the product digest. pytest collects this file only by name."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.sim.parameters import COMBINED_FROM
from tests.support.release_check import product_digest

SEEDS = 400  # about an hour of CPU time
SEEDS_PER_TEST = 10


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    record = metafunc.config.getoption("record")
    first = COMBINED_FROM + int(record.stem if record else product_digest(), 16) * SEEDS
    metafunc.parametrize("first", range(first, first + SEEDS, SEEDS_PER_TEST))


@pytest.mark.timeout(1800)
def test_seeds_violate_no_invariant(first: int) -> None:
    command = [sys.executable, "-m", "tests.sim", "seeds", str(first), str(first + SEEDS_PER_TEST)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
