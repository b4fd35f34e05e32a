import pytest

from respkv.search.aggregate import shard


@pytest.fixture(autouse=True, params=[0, shard._FEW_ROWS], ids=["all rows in batches", "few rows one by one"])
def _few_rows(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most tests have so few rows that they would never reach the vectorized steps."""
    monkeypatch.setattr(shard, "_FEW_ROWS", request.param)
