"""The client tasks of the seeds that check a connection's order, and their final checks."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import Operation
from tests.sim.sockets import SimWire, Socket
from tests.sim.workloads.bulk_senders import BulkRequests, BulkSender
from tests.sim.workloads.client_caches import CachedKeys, CachingReader, CachingWriter, ScriptReader
from tests.sim.workloads.client_tasks import Command, outcome_of, words
from tests.sim.workloads.deliveries import Announcer, Deliveries, Listener
from tests.sim.workloads.effect_order import CachingSubscriber, NotifiedSubscriber, Pipeline, Publisher
from tests.sim.workloads.job_queues import BatchWorker, JobQueue, Worker
from tests.sim.workloads.keyspace_reads import Renamer
from tests.sim.workloads.late_writes import Overwriter, Taker
from tests.sim.workloads.message_order import Poller, Read, Session, Subscriber, Writer
from tests.sim.workloads.pipelines import PipelineHistory, PipelineListener, Pipeliner, WaitingPipeliner
from tests.sim.workloads.slow_senders import SlowRequests, SlowSender

if TYPE_CHECKING:
    from tests.sim.world import World

ATTEMPTS = 5


class OrderWorkload:
    """Starts the client tasks that `Parameters.tasks` names."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._sessions: list[Session] = []
        self._queues: list[JobQueue] = []
        self._pipelines: list[Pipeline] = []
        self._deliveries = Deliveries(world)
        self._slow = SlowRequests()
        self._slow.watch_drops(world)
        self._bulk = BulkRequests(self._slow)
        self._history = PipelineHistory(world)
        cached = CachedKeys()
        kinds = {
            "writer": (Writer, self._sessions),
            "subscriber": (Subscriber, self._sessions),
            "poller": (Poller, self._sessions),
            "caching writer": (CachingWriter, cached),
            "caching reader": (CachingReader, cached),
            "script reader": (ScriptReader, cached),
            "renamer": (Renamer, None),
            "publisher": (Publisher, self._pipelines),
            "notified subscriber": (NotifiedSubscriber, self._pipelines),
            "caching subscriber": (CachingSubscriber, self._pipelines),
            "announcer": (Announcer, self._deliveries),
            "listener": (Listener, self._deliveries),
            "pipeliner": (Pipeliner, self._history),
            "waiting pipeliner": (WaitingPipeliner, self._history),
            "pipeline listener": (PipelineListener, self._history),
            "worker": (Worker, self._queues),
            "batch worker": (BatchWorker, self._queues),
            "slow sender": (SlowSender, self._slow),
            "bulk sender": (BulkSender, self._bulk),
            "overwriter": (Overwriter, None),
            "taker": (Taker, None),
        }
        self._tasks = [
            kinds[kind][0](world, f"{kind} {number}", kinds[kind][1])
            for number, kind in enumerate(world.parameters.tasks)
        ]

    @property
    def has_ended(self) -> bool:
        return all(task.has_ended for task in self._tasks)

    def violations(self) -> Iterator[str]:
        """Reads the final values, and yields the violations. Nothing may be in flight."""
        checks = self._world.checks
        for pipeline in self._pipelines:
            for inbox in pipeline.inboxes:
                check = Check.NOTIFICATION_ORDER if inbox.effect == "notification" else Check.INVALIDATION_ORDER
                checks[check] += bool(inbox.pushes)
            yield from pipeline.violations(self._world.excuses)
        yield from self._deliveries.violations()
        sessions = [session for session in self._sessions if session.requests]
        values = self._read([words("GET", key) for session in sessions for key in session.keys])
        for session in sessions:
            checks[Check.MESSAGE_ORDER] += len(session.reads)
            final = {key: next(values) for key in session.keys}
            session.reads.append(Read("the final check", final, message=len(session.requests) - 1))
            yield from session.violations()
        commands = [words("LRANGE", key, 0, -1) for queue in self._queues for key in (queue.waiting, queue.started)]
        reads = [
            Operation("", tuple(command), self._world.now, reply=reply)
            for command, reply in zip(commands, self._read(commands), strict=True)
        ]
        for at, queue in enumerate(self._queues):
            yield from queue.violations(reads[2 * at : 2 * at + 2])
        if logs := self._history.logs:
            checks[Check.PIPELINE_ORDER] += len(self._history.requests)
            values = self._read([words("GET", log) for log in logs])
            yield from self._history.violations(dict(zip(logs, values, strict=True)))
        if histories := self._slow.histories:
            values = self._read([command for history in histories for command in history.reads])
            labels: set[bytes] = set()
            for history in histories:
                checks[Check.DROPPED_COMMANDS] += sum(each.outcome == "dropped" for each in history.requests)
                labels.update(final_list := next(values))
                yield from history.violations(final_list, next(values))
            for abandoned in self._bulk.abandoned:
                yield from abandoned.violations(self._world, labels)

    def _read(self, commands: list[Command]) -> Iterator[Any]:
        node = self._world.nodes[self._world.leader_of(0).node]
        with SimWire(Socket(node, partial(node.server.connect, False))) as wire:
            for _ in range(ATTEMPTS):
                replies = wire.pipeline(*commands) if commands else []
                if outcome_of(replies) == "applied":
                    return iter(replies)
        raise Broken(f"keys are unreadable long after the last fault: {replies}")
