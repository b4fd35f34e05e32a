"""Runs asynchronous tests on a real event loop."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any

import uvloop


async def until(condition: Callable[[], bool], seconds: float = 60.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - the conditions have no event to wait on
            await asyncio.sleep(0.005)


def in_a_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Makes a test of a coroutine function."""

    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        uvloop.run(asyncio.wait_for(test(**arguments), 120))  # the event loop that real nodes use

    return run
