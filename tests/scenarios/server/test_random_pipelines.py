"""Random pipelines give the same replies, messages and data on three shards as on one."""

from __future__ import annotations

import pytest

from tests.scenarios.server.transcripts import on_one_shard, on_three_shards
from tests.support.seeds import seeds

PIPELINES = 12


@pytest.mark.parametrize("seed", seeds(2, 30))
def test_three_shards_answer_a_pipeline_as_one_does(seed):
    for found, wanted in zip(on_three_shards(seed, PIPELINES), on_one_shard(seed, PIPELINES), strict=True):
        assert found == wanted
