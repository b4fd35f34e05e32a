"""Checks blocking commands that find data, and that a client which disconnects during one takes no element.

Each connection of a worker has its own list and stream, so their contents determine every reply until a command fails.
The connection ends with such a failure, or with a disconnect right after a blocking pop. `checks.list_check` then
counts the elements.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from respkv.shard.protocol.runs import command_of
from tests.sim.checks import list_check
from tests.sim.checks.catalog import Check
from tests.sim.checks.excuses import ANY_CAUSE, FAULT_MARGIN_S, Cause
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import Operation
from tests.sim.sockets import LATENCY_S, Socket
from tests.sim.workloads.client_tasks import (
    NOTHING,
    SLOTS_USED,
    ClientTask,
    Command,
    Disconnected,
    Steps,
    key_in,
    outcome_of,
    words,
)

if TYPE_CHECKING:
    from tests.sim.world import World

PUSH_BACK_S = 1.0  # without a fault or a long queue, an element has returned to its list by then
_BLOCKING_POPS = (b"BRPOP", b"BLMPOP")


@dataclass
class _Sent:
    """A command, and its `operation` if it adds or removes a list element."""

    command: Command
    operation: Operation | None = None


class JobQueue:
    """The keys of one connection, and its pushes and pops. BLMOVE moves elements from `waiting` to `started`."""

    def __init__(self, world: World, name: str, slot: int, socket: Socket) -> None:
        self.waiting, self.started, self.stream, self.counter = (
            key_in(world, slot, f"{name}.{kind}") for kind in ("waiting", "started", "stream", "counter")
        )
        self.elsewhere = key_in(world, (slot + 1) % SLOTS_USED, f"{name}.empty")
        self.operations: list[Operation] = []
        self.closed_at = world.now
        self.closed_during_pause = False  # the node may then send a reply before it notices the disconnect
        self._opened_at = world.now
        self._world = world
        self._socket = socket

    def violations(self, last_reads: list[Operation]) -> Iterator[str]:
        world = self._world
        abandoned = [each for each in self.operations if each.args[0] == b"BRPOP" and each.outcome == "unknown"]
        others = [each for each in self.operations if each not in abandoned]
        world.checks[Check.ABANDONED_POP] += len(abandoned)

        def is_excused(element: bytes) -> bool:
            """Each abandoned pop can lose one element."""
            if is_lost := bool(abandoned) and self._may_lose(element):
                abandoned.pop()
            return is_lost

        for violation in list_check.violations(others, last_reads, world.excuses, is_excused):
            title = f"{self.waiting.decode()} via {self._socket.node.name}: {violation}"
            yield "\n".join(map(str, [title, *self.operations]))

    def _may_lose(self, element: bytes) -> bool:
        """Returns whether a documented exception explains why an abandoned pop has not returned `element`."""
        excuses = self._world.excuses
        if self.closed_during_pause and b"\n%b\r" % element in self._socket.received + self._socket.discarded:
            return excuses.grant("element sent after the disconnect (pause)")
        if excuses.grant("element pending when its node died", self._was_pending_at_death(element)):
            return True
        due_at = excuses.recovered_at(self.closed_at + PUSH_BACK_S)
        if self._is_logged(element):
            return excuses.grant_during("element logged as lost", ANY_CAUSE, self._opened_at - FAULT_MARGIN_S, due_at)
        node = self._socket.node.name
        return excuses.grant_during("element not pushed back", Cause.NODE_DOWN, self._opened_at, due_at, node)

    def _was_pending_at_death(self, element: bytes) -> bool:
        """Behind costly commands, the pop or the push that undoes it can wait longer than `PUSH_BACK_S`."""
        commands = (command_of(each)[1] for each in self._socket.node.pending_at_death)
        return any(self.waiting in args and (args[0] in _BLOCKING_POPS or element in args) for args in commands)

    def _is_logged(self, element: bytes) -> bool:
        """An event names no element if the pop's outcome is unknown, and truncates a long one."""
        return any(
            not each["elements"] or element.decode().rstrip(".") in [name.rstrip(".") for name in each["elements"]]
            for each in self._world.logs
            if each["event"] in ("undelivered_element", "unconfirmed_element") and self.waiting.decode() in each["keys"]
        )


class Worker(ClientTask):
    """Pushes jobs and takes them again. It adds a queue to `queues` for each of its connections."""

    def __init__(self, world: World, name: str, queues: list[JobQueue]) -> None:
        super().__init__(world, name)
        self._queues = queues
        self._jobs = 0

    def use_connection(self) -> Steps[None]:
        queue = JobQueue(self.world, f"jobs{len(self._queues)}", self.rng.randrange(SLOTS_USED), self.socket)
        self._queue = queue
        self._unanswered: deque[_Sent] = deque()
        self._queues.append(queue)
        self._contents: dict[bytes, deque[bytes]] | None = {queue.waiting: deque(), queue.stream: deque()}
        with suppress(Disconnected):
            yield from self._work()
        self.socket.close()
        yield LATENCY_S
        queue.closed_at = self.world.now
        queue.closed_during_pause = self.socket.node.is_paused or self.socket.node.is_busy
        with suppress(Disconnected):  # the replies that the node has sent count as delivered
            while (reply := (yield from self.receive(0.0))) is not NOTHING:
                self._complete(reply)

    def _work(self) -> Steps[None]:
        rng, queue = self.rng, self._queue
        pipeline = [_Sent(words("XGROUP CREATE", queue.stream, b"workers", b"$", b"MKSTREAM")), self._push()]
        for _ in range(rng.choice((1, 1, 2, 6))):
            self._expect(pipeline)
            yield from self.send_in_packets([each.command for each in pipeline])
            while self._unanswered:
                self._complete((yield from self.reply()))
            yield self.think_s()
            if self._contents is None or self.should_stop:
                return
            pipeline = [each for _ in range(rng.choice((1, 1, 2, 3))) for each in self._step()]
        # A reply that waits behind an earlier packet's command on another shard is lost, as in Redis's output buffer.
        others = [
            words("GET", queue.elsewhere + b"2"),
            words("INCR", queue.elsewhere + b"2"),
            words("PUBLISH jobs new"),
        ]
        before = rng.choice(([], [], [_Sent(rng.choice(others))]))
        pipeline = [*before, *rng.choice(([], [self._push()])), *self._last_pops()]
        earlier = rng.choice(([], [], [self._push()], [_Sent(words("INCR", queue.counter))]))
        for packet in filter(None, (earlier, pipeline)):
            self._expect(packet)
            self.send(*(each.command for each in packet))
            yield rng.random() * rng.choice((0.001, 0.005, 0.02))

    def _expect(self, pipeline: list[_Sent]) -> None:
        self._unanswered += pipeline
        self._queue.operations += [each.operation for each in pipeline if each.operation is not None]

    def _step(self) -> list[_Sent]:
        rng, queue = self.rng, self._queue
        match rng.randrange(8):
            case 0:
                return [self._push()]
            case 1:
                return [self._recorded(words("LMPOP 1", queue.waiting, b"RIGHT"), b"RPOP")]
            case 2:
                take = _Sent(words("BLMOVE", queue.waiting, queue.started, b"RIGHT", b"LEFT", b"0.05"))
                add = self._push
            case 3 | 4:
                take = _Sent(words("XREADGROUP GROUP workers worker COUNT 1 BLOCK 50 STREAMS", queue.stream, b">"))
                add = self._add_entry
            case _:
                take, add = self._blocking_pop(), self._push
        return rng.choice(([take], [add(), take], [add(), take], [add(), add(), take]))

    def _last_pops(self) -> list[_Sent]:
        return [self._blocking_pop()]

    def _job(self) -> bytes:
        self._jobs += 1
        return (b"job%d" % self._jobs).ljust(self.rng.choice(self.world.parameters.value_bytes), b".")

    def _push(self) -> _Sent:
        job = self._job()
        return self._recorded(words("LPUSH", self._queue.waiting, job), b"LPUSH", job)

    def _add_entry(self) -> _Sent:
        return _Sent(words("XADD", self._queue.stream, b"*", b"job", self._job()))

    def _blocking_pop(self) -> _Sent:
        key = self._queue.waiting
        commands = [words("BRPOP", key, b"0.05")] * 2
        commands += [words("BLMPOP 0.05 1", key, b"RIGHT"), words("BRPOP", self._queue.elsewhere, key, b"0.05")]
        return self._recorded(self.rng.choice(commands), b"BRPOP")

    def _recorded(self, command: Command, name: bytes, *args: bytes) -> _Sent:
        return _Sent(command, Operation(self.name, (name, self._queue.waiting, *args), self.world.now))

    def _complete(self, reply: Any) -> None:
        sent = self._unanswered.popleft()
        name, operation = sent.command[0], sent.operation
        if self._contents is None and str(reply).startswith("NOGROUP"):
            return
        if outcome_of(reply) != "applied":
            self._contents = None
            return
        if operation is not None:
            operation.complete(self.world.now, reply if name == b"LPUSH" else _last_word(reply))
        if self._contents is None:
            return
        jobs = self._contents[self._queue.stream if name.startswith(b"X") else self._queue.waiting]
        if name in (b"LPUSH", b"XADD"):
            jobs.append(sent.command[-1])
        elif name in (*_BLOCKING_POPS, b"LMPOP", b"BLMOVE", b"XREADGROUP"):
            if (expected := jobs.popleft() if jobs else None) != _last_word(reply):
                raise Broken(f"{self}: {sent.command} has returned {reply} instead of {expected}")
            self.world.event_log.counts["job taken"] += expected is not None


class BatchWorker(Worker):
    """Takes several jobs with consecutive blocking commands, which share a commit while they find data."""

    def _step(self) -> list[_Sent]:
        steps = [Worker._step(self) for _ in range(self.rng.choice((2, 3, 5)))]
        return [add for step in steps for add in step[:-1]] + [step[-1] for step in steps]

    def _last_pops(self) -> list[_Sent]:
        count = self.rng.choice((2, 3))
        return [self._push() for _ in range(count)] + [self._blocking_pop() for _ in range(count)]


def _last_word(reply: Any) -> Any:
    """Returns the job in the reply to any of the commands that take one."""
    return _last_word(reply[-1]) if isinstance(reply, list) else reply
