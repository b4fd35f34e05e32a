"""Planted bugs in the order of a connection's commands, and in the return of undelivered elements."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from respkv.server.clients.connection import Connection
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.hooks import Hooks
from respkv.server.dispatch.order import Order
from respkv.server.events.channels import Channels
from respkv.server.events.notify import Notifier
from respkv.server.events.peer_messages import DeliverSequence
from respkv.server.events.pubsub import Messaging
from respkv.server.events.sequences import PushSequences
from respkv.server.events.tracking import Tracking
from respkv.shard.pipeline.batching.batcher import ClientBatch
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.blocking.blocked import BlockedClients
from respkv.shard.state.wait_queues import WaitQueues
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import (
    CACHE_TASKS,
    EFFECT_TASKS,
    FAULTS,
    MESSAGE_TASKS,
    NOTIFICATIONS,
    QUEUE_TASKS,
    Parameters,
)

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
# With this latency, a message over two links can overtake an effect over one.
_INVALIDATED = _CALM | {
    "tasks": EFFECT_TASKS + ("caching subscriber",) * 2, "shards": 3, "latency_s": (0.0, 0.03), "steps": 20,
}  # fmt: skip
_NOTIFIED = _INVALIDATED | {"tasks": ("publisher", "notified subscriber") * 3, "options": NOTIFICATIONS}

_FAILOVERS = _CALM | {"faults": dict.fromkeys(FAULTS, 0.0) | {"isolated leader": 1.0, "heal": 1.0}, "steps": 20}
# With many readers, the isolated node has one. Rare writes leave it keys that the next leader overwrites.
_ISOLATED_CACHES = _FAILOVERS | {
    "tasks": ("caching writer",) + ("caching reader",) * 6, "task_think_s": 1.0, "step_s": 6.0, "timeout_ms": 1000,
}  # fmt: skip
# The timeout outlasts an election, and slow syncs let a subscriber read before the retried write commits.
_RETRIED_WRITES = _FAILOVERS | {
    "tasks": ("writer",) * 6 + ("subscriber",) * 3, "task_think_s": 0.5, "step_s": 4.0, "timeout_ms": 5000,
    "sync_s": (0.02, 0.05), "value_bytes": (1,),
}  # fmt: skip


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


@mutation("`ordered-pipelines` does not order writes across shards", seed=54, tasks=_POLLED, **_ORDERED)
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


@mutation("a node that loses a shard's leader does not invalidate its clients' caches", **_ISOLATED_CACHES)
def cache_survives_failover(replace: Replace) -> None:
    replace(Tracking, "invalidate_shard", lambda _self, _shard: None)


@mutation("a waiting PUBLISH is sent when its write is queued for the next leader", seed=1, **_RETRIED_WRITES)
def message_overtakes_retry(replace: Replace) -> None:
    waiting: dict[object, list[Callable[[], None]]] = {}

    @wrap(replace, Connection, "defer_message")
    def defer_message(original: Callable[..., None], self: Connection, caller: object, run: Any) -> None:
        run_once = cache(run)
        waiting.setdefault(caller, []).append(run_once)
        original(self, caller, run_once)

    @wrap(replace, InFlightBatches, "requeue")
    def requeue(original: Callable[..., None], self: InFlightBatches, batches: list[ClientBatch]) -> None:
        original(self, batches)
        for caller in [caller for batch in batches if batch.leaders_lost for caller in batch.callers]:
            for run in waiting.pop(caller, ()):
                run()


@mutation("an element that was popped for a disconnected client is not pushed back", tasks=QUEUE_TASKS, **_CALM)
def pop_not_pushed_back(replace: Replace) -> None:
    replace(BlockedClients, "push_back", lambda _self, _command: None)


@mutation("a pop runs although the one before it in its pipeline waits", seed=2, tasks=("batch worker",) * 2, **_CALM)
def later_pop_runs_unconditionally(replace: Replace) -> None:
    @wrap(replace, WaitQueues, "block")
    def block(original: Callable[..., Any], self: WaitQueues, args: list[bytes], *rest: Any) -> Any:
        self._may_follow = args[1].decode(), int(args[2])
        return original(self, args, *rest)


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


@mutation("a peer's message does not wait for the invalidations from other leaders", seed=3, **_INVALIDATED)
def message_overtakes_invalidation(replace: Replace) -> None:
    replace(Messaging, "when_drained", lambda _self, _sender, call: call())


@mutation("a peer's message does not wait for the notifications from other leaders", **_NOTIFIED)
def message_overtakes_notification(replace: Replace) -> None:
    message_overtakes_invalidation(replace)


@mutation("the notifications of a log entry are sent in reverse order", **_NOTIFIED)
def notifications_reversed(replace: Replace) -> None:
    @wrap(replace, Notifier, "emit")
    def emit(original: Callable[..., None], self: Notifier, shard: int, events: list[Any]) -> None:
        original(self, shard, events[::-1])
