"""Random pipelines on three simulated shards give the replies, messages and data of redis-server."""

from __future__ import annotations

from functools import partial

import pytest

from tests.scenarios.server.transcripts import on_three_shards
from tests.support.cluster import wait_until
from tests.support.random_pipelines import transcript
from tests.support.seeds import seeds
from tests.support.wire import Wire

PIPELINES = 30


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_three_shards_answer_a_pipeline_as_redis_does(seed, redis_port):
    with Wire(redis_port) as redis:
        redis("FLUSHALL")
        expected = transcript(seed, PIPELINES, partial(Wire, redis_port), partial(wait_until, what="a client blocks"))
        redis.pipeline("FLUSHALL", "FUNCTION FLUSH")
    for found, wanted in zip(on_three_shards(seed, PIPELINES), expected, strict=True):
        assert found == wanted
