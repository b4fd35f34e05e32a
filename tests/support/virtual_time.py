"""Runs asynchronous unit tests on an event loop whose time jumps to the next timer whenever nothing else can run.

A timeout therefore costs no real time and never fires because the machine is slow, and any `asyncio.sleep` first lets
everything else run that is ready. The loop does not wait for threads or sockets: use `tests.support.loop` for those.
"""

from __future__ import annotations

import asyncio
import functools
import selectors


class _Selector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "deadlock: every task is waiting, and no timer is set"
        self.now += timeout
        return []


def _new_loop():
    selector = _Selector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    return loop


def run(coroutine):
    """Replaces `asyncio.run`."""
    with asyncio.Runner(loop_factory=_new_loop) as runner:
        return runner.run(coroutine)


def on_virtual_time(test):
    """Makes a test of a coroutine function."""
    return functools.wraps(test)(lambda **arguments: run(test(**arguments)))
