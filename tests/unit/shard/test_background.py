"""The throttle of a background job's requests."""

from __future__ import annotations

import asyncio

import pytest

from respkv.shard.pipeline.jobs.background import REST_S_MAX, WINDOW_S, Load, Throttle
from respkv.system.clock import Clock
from tests.support.virtual_time import on_virtual_time


@pytest.mark.parametrize(
    ("request_s", "cost_s", "rest_s", "keys"),
    [(0.002, 0.002, 0.006, 128), (0.05, 0.002, 0.006, 128), (5, 1, REST_S_MAX, 512)],
)
@on_virtual_time
async def test_each_request_of_a_busy_node_is_followed_by_a_rest_for_its_cpu_time(request_s, cost_s, rest_s, keys):
    now, rested = asyncio.get_running_loop().time, asyncio.Event()
    cpu_s = 100.0
    load = Load(Clock(now, now, lambda: cpu_s))
    throttle = Throttle(load, rested.set)
    load.observe(0)
    assert throttle.request_keys(512) == 512
    await asyncio.sleep(2 * WINDOW_S)
    load.observe(1000)
    throttle.begin_request()
    await asyncio.sleep(request_s)
    cpu_s += cost_s
    throttle.end_request()
    ended_at = now()
    assert (throttle.is_resting, throttle.request_keys(512)) == (True, keys)
    await rested.wait()
    assert (now() - ended_at, throttle.is_resting) == (pytest.approx(rest_s), False)


@on_virtual_time
async def test_a_node_is_busy_from_the_first_tick_of_a_load_until_a_window_after_it():
    now = asyncio.get_running_loop().time
    load, seen = Load(Clock(now, now)), []
    for commands in (0, 100, 100, 100, 100):
        load.observe(commands)
        seen.append(load.is_busy)
        await asyncio.sleep(0.6 * WINDOW_S)
    assert seen == [False, True, True, True, False]
