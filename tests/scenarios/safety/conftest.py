"""The fixtures of the safety scenarios."""

from __future__ import annotations

import pytest

from tests.scenarios.safety import cross_shard


@pytest.fixture(params=["1 replica", pytest.param("3 replicas", marks=pytest.mark.slow)])
def replica_counts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs a scenario once for each number of replicas that `three_shards` can give a shard."""
    monkeypatch.setattr(cross_shard, "REPLICAS", int(request.param.split()[0]))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Plants bugs only with one replica. Some need a schedule that other replicas would prevent."""
    items[:] = [item for item in items if not ("[3 replicas" in item.name and item.get_closest_marker("mutation"))]
