"""Divides the seeds of a randomized test between `make test-quick`, `make test-ci` and `make test-all`."""

from typing import Any

import pytest

SLOW_SEEDS = 1


def seeds(quick: int, total: int) -> list[Any]:
    """Returns the first `total` seeds as test parameters: `quick` ones, then `SLOW_SEEDS`, and then campaigns."""
    marks = [()] * quick + [pytest.mark.slow] * SLOW_SEEDS + [pytest.mark.campaign] * total
    return [pytest.param(seed, marks=marks[seed]) for seed in range(total)]
