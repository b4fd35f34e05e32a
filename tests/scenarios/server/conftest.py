"""The scenarios of this package run on one node, `a`, unless their file overrides `sim`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Sim


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1) as sim:
        yield sim
