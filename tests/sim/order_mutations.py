"""Planted bugs in the order of a connection's commands, and in the return of undelivered elements."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

from respkv.server.dispatch.call import Call
from respkv.server.dispatch.hooks import Hooks
from respkv.server.dispatch.order import Order
from respkv.server.events.channels import Channels
from respkv.server.events.peer_messages import DeliverSequence
from respkv.server.events.sequences import PushSequences
from respkv.server.events.tracking import Tracking
from respkv.shard.pipeline.blocked import BlockedClients
from tests.sim.parameters import CACHE_TASKS, FAULTS, MESSAGE_TASKS, QUEUE_TASKS, Parameters
from tests.sim.planting import Replace, mutation, wrap

DELAY_S = 0.002

# No faults, because a failover invalidates every cache, and the crash of a client's node excuses a lost element.
_CALM: dict[str, Any] = {
    "nodes": 3, "replicas": 3, "shards": 1, "clients": 0, "task_think_s": 0.05, "steps": 3, "step_s": 0.5,
    "faults": dict.fromkeys(FAULTS, 0.0) | {"nothing": 1.0}, "drop": 0.0, "reorder": 0.0, "duplicate": 0.0,
    "again": 0.0, "latency_s": Parameters.latency_s, "sync_s": Parameters.sync_s, "leader_stays": False,
}  # fmt: skip
_LAGGING = _CALM | {"drop": 0.15}  # followers miss entries for a while
_ORDERED = _CALM | {"shards": 3, "sync_s": (0.001, 0.05), "options": {"ordered_pipelines": True}}
_POLLED = ("writer", "writer", "poller")
_CACHES = (*CACHE_TASKS, "caching reader", "caching reader")


@mutation("PUBLISH overtakes the connection's writes", tasks=MESSAGE_TASKS, **_CALM)
def message_overtakes_write(replace: Replace) -> None:
    replace(Call, "defer_message", lambda _self, handler: handler())


@mutation("a message overtakes the one before it", seed=1, tasks=MESSAGE_TASKS, **_CALM)
def messages_reordered(replace: Replace) -> None:
    is_delayed = itertools.cycle((True, False))

    @wrap(replace, Channels, "deliver")
    def deliver(original: Callable[..., int], *args: Any, **options: Any) -> int:
        if not next(is_delayed):
            return original(*args, **options)
        asyncio.get_running_loop().call_later(DELAY_S, partial(original, *args, **options))
        return 0


@mutation("`ordered-pipelines` does not order writes across shards", seed=4, tasks=_POLLED, **_ORDERED)
def pipeline_not_ordered(replace: Replace) -> None:
    replace(Order, "is_ordered", lambda _self, _session: False)


@mutation("a follower serves the reads that fill a client's cache", seed=4, tasks=_CACHES, **_LAGGING)
def tracked_read_on_follower(replace: Replace) -> None:
    replace(Hooks, "may_be_cached", lambda _self, _session: False)


@mutation("the invalidation of a client's own write follows its next reply", tasks=CACHE_TASKS, **_CALM)
def invalidation_after_next_reply(replace: Replace) -> None:
    @wrap(replace, Tracking, "changed")
    def changed(original: Callable[..., None], *args: Any, **options: Any) -> None:
        asyncio.get_running_loop().call_later(DELAY_S, partial(original, *args, **options))


@mutation("an element that was popped for a disconnected client is not pushed back", tasks=QUEUE_TASKS, **_CALM)
def pop_not_pushed_back(replace: Replace) -> None:
    replace(BlockedClients, "push_back", lambda _self, _command: None)


@mutation("an execution commits before the subscribers' nodes have its push sequence")
def sequence_not_awaited(replace: Replace) -> None:
    replace(PushSequences, "wait", lambda _self, _shard, _db: None)


@mutation("a push sequence is delivered before its execution has committed")
def sequence_delivered_early(replace: Replace) -> None:
    @wrap(replace, PushSequences, "send")
    def send(original: Callable[..., None], self: PushSequences, shard: int, db: Any, sequence: int) -> None:
        original(self, shard, db, sequence)
        self._commit(DeliverSequence(shard, sequence))


@mutation("a push sequence is released while its execution may still commit")
def sequence_released_early(replace: Replace) -> None:
    replace(PushSequences, "_may_commit", lambda _self, _shard: False)
