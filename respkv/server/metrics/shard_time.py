"""The gauge of how far shard time is ahead of the time of day (`respkv.shard.state.clock`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from threading import Event
from typing import Final

from respkv.server.metrics.prometheus import Labelled, Metrics
from respkv.shard.replica.replica import Replica

_LOOP_WAIT_S: Final = 0.1


def register_shard_time_gauge(metrics: Metrics, replicas: Iterable[Replica], loop: asyncio.AbstractEventLoop) -> None:
    """Reading a shard's clock also updates it, so `loop` does that. While it is busy, a scrape gets earlier values."""
    ahead_s: Labelled = {}

    def refresh(done: Event) -> None:
        nonlocal ahead_s
        ahead_s = {(str(replica.shard.id),): replica.machine.time.ahead_ms() / 1000 for replica in replicas}
        done.set()

    def read() -> Labelled:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(refresh, done := Event())
            done.wait(_LOOP_WAIT_S)
        return ahead_s

    about = "How far this replica's shard time is ahead of the time of day; normally 0."
    metrics.register("shard_time_ahead_seconds", about, read, labels=("shard",))
