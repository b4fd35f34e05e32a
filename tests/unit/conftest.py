from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.one_shard import OneShard


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[OneShard]:
    shard = OneShard(tmp_path)
    yield shard
    shard.engine.close()
