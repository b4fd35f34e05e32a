"""Runs `respkv` and, from the first `START` signal on, logs the CPU time of every long step of its event loop.

A *step* is what the loop does between two runs of a short timer. The node serves no client or peer within a step.
"""

import asyncio
import signal
import sys
import time

from respkv.cli import main

START = signal.SIGVTALRM  # respkv does not use it
PREFIX = "step_ms="
TIMER_S = 0.005
LOGGED_S = 0.01


def _tick(before_s: float) -> None:
    now_s = time.thread_time()
    if now_s - before_s >= LOGGED_S:
        print(f"{PREFIX}{(now_s - before_s) * 1000:.0f}", file=sys.stderr, flush=True)
    asyncio.get_running_loop().call_later(TIMER_S, _tick, now_s)


if __name__ == "__main__":
    signal.signal(START, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(_tick, time.thread_time()))
    sys.exit(main())
