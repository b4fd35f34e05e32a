"""Divides the seeds of a randomized test between `make test` and `make test-ci`."""

from typing import Any

import pytest


def seeds(quick: int, total: int) -> list[Any]:
    """Returns the first `total` seeds as test parameters. All but the first `quick` are marked slow."""
    return [pytest.param(seed, marks=() if seed < quick else pytest.mark.slow) for seed in range(total)]
