"""The throttle of a migration's requests."""

from __future__ import annotations

import asyncio

import pytest

from respkv.shard.migration.throttle import REST_S_MAX, WINDOW_S, Throttle
from respkv.system.clock import Clock
from tests.support.virtual_time import on_virtual_time


@pytest.mark.parametrize(("request_s", "rest_s"), [(0.002, 0.006), (5, REST_S_MAX)])
@on_virtual_time
async def test_each_request_of_a_busy_shard_is_followed_by_a_rest(request_s, rest_s):
    now, rested = asyncio.get_running_loop().time, asyncio.Event()
    throttle = Throttle(Clock(now, now), rested.set)
    throttle.observe(0)
    await asyncio.sleep(2 * WINDOW_S)
    throttle.observe(1000)
    throttle.begin_request()
    await asyncio.sleep(request_s)
    throttle.end_request()
    ended_at = now()
    assert throttle.is_resting
    await rested.wait()
    assert (now() - ended_at, throttle.is_resting) == (pytest.approx(rest_s), False)
