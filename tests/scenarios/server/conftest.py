"""Fixtures for the scenarios of one simulated node, `a`. A file that needs another cluster overrides `sim`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim
from tests.support.wire import Wire


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1) as sim:
        yield sim


@pytest.fixture
def wire(sim: Sim) -> Wire:
    return sim.connect("a")
