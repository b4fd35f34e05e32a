"""The gauges that the metrics thread must not read itself, because that updates a shard's clock or its key counts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from operator import itemgetter
from threading import Event
from typing import Final

from respkv.server.metrics.prometheus import Gauge, Labelled, Metrics
from respkv.shard.replica.replica import Replica

_LOOP_WAIT_S: Final = 0.1
_Values = tuple[Labelled, Labelled]
_GAUGES: Final = (
    Gauge[_Values]("shard_keys", "Keys, including expired keys not yet removed.", itemgetter(0), ("shard",)),
    Gauge[_Values](
        "shard_time_ahead_seconds",
        "How far this replica's shard time is ahead of the time of day; normally 0.",
        itemgetter(1),
        ("shard",),
    ),
)


def register_loop_gauges(metrics: Metrics, replicas: Iterable[Replica], loop: asyncio.AbstractEventLoop) -> None:
    """`loop` reads the values for each scrape. While it is busy, a scrape gets earlier ones."""
    values: _Values = ({}, {})

    def refresh(done: Event) -> None:
        nonlocal values
        values = (
            {(str(replica.shard.id),): len(replica.engine) for replica in replicas},
            {(str(replica.shard.id),): replica.machine.time.ahead_ms() / 1000 for replica in replicas},
        )
        done.set()

    def read() -> _Values:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(refresh, done := Event())
            done.wait(_LOOP_WAIT_S)
        return values

    metrics.register_gauges(read, _GAUGES)
