"""Checks that a connection's writes and messages take effect in order.

A writer numbers its *requests*: commands, transactions and scripts. Each stores its number in keys that only its
connection writes, or publishes it, or both. Whoever has seen a number, in a message or a value, must then find the
acknowledged writes that had to precede that request. Reads are checked at the end, when all outcomes are known.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.sim.checks.excuses import ANY_FAULT, FAULT_MARGIN_S, IN_FLIGHT_S, SILENCE
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import Outcome
from tests.sim.workloads.client_tasks import SLOTS_USED, ClientTask, Command, Steps, key_in, outcome_of, words

if TYPE_CHECKING:
    from tests.sim.world import World

CHANNEL = b"order"
REQUESTS_MAX = 60  # of one connection, which bounds the size of its values
APPEND_SCRIPT = b"""
    for _, key in ipairs(KEYS) do redis.call('APPEND', key, ARGV[1]) end
    return ARGV[2] and redis.call('PUBLISH', ARGV[2], ARGV[3]) or 0
"""


@dataclass(eq=False)
class Request:
    """A request, which takes effect after the acknowledged writes up to number `follows` on all shards."""

    number: int
    follows: int
    commands: list[Command] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)  # those that it writes
    outcome: Outcome = "unknown"
    is_overdue: bool = False  # its reply came after the cluster timeout, so it may have stopped waiting for its message
    sent_at: float = 0.0
    replied_at: float = 0.0

    def __str__(self) -> str:
        shown = (b" ".join(word.strip() for word in each if word != APPEND_SCRIPT) for each in self.commands)
        return f"request {self.number} ({b'; '.join(shown).decode()}: {self.outcome})"


@dataclass
class Read:
    """The `values` that `reader` got after it had seen the requests `seen` and the message of request `message`."""

    reader: str
    values: dict[bytes, bytes | None]
    seen: Sequence[int] = ()
    message: int = -1


class Delivery(NamedTuple):
    """The messages of one writer's connection that a subscriber's connection on `node` has received."""

    subscriber: str
    node: str
    numbers: list[int]
    subscribed_at: float = 0.0


class Session:
    """The requests of one writer's connection, and the reads of its keys.

    In each slot, it appends to one of its `logs`, and overwrites one of its `registers`.
    """

    def __init__(self, world: World, number: int, writer: str) -> None:
        self._excuses = world.excuses
        self.number = number
        self.writer = writer
        self.requests: list[Request] = []
        self.in_flight: list[Request] = []
        self.reads: list[Read] = []
        self.deliveries: list[Delivery] = []
        self.logs = [key_in(world, slot, f"log{number}") for slot in range(SLOTS_USED)]
        self.registers = [key_in(world, slot, f"register{number}") for slot in range(SLOTS_USED)]
        self.keys = self.logs + self.registers
        shards = SLOTS_USED if world.parameters.migrates else world.parameters.shards  # slots may be separated
        self._shard_of = {key: at % SLOTS_USED % shards for at, key in enumerate(self.keys)}

    def violations(self) -> Iterator[str]:
        for read in self.reads:
            for key, value in read.values.items():
                for problem in self._check_value(read, key, numbers_in(value)):
                    yield f"{read.reader} has read {key.decode()} = {numbers_in(value)}, {problem}, of {self.writer}"
        for each in self.deliveries:
            for problem in (*self._check_effects(each.numbers), *self._check_order(each.numbers, each)):
                yield f"{each.subscriber} has received the messages {each.numbers}, {problem}, of {self.writer}"

    def _check_effects(self, numbers: list[int]) -> Iterator[str]:
        for number in numbers:
            if numbers.count(number) > 1 or self.requests[number].outcome == "not applied":
                yield f"with a surplus effect of {self.requests[number]}"

    def _check_order(self, numbers: list[int], delivery: Delivery | None = None) -> Iterator[str]:
        """Checks the numbers in a value, or those of the messages of `delivery`.

        A request whose outcome is unknown may take effect at any later time.
        """
        for at, number in enumerate(numbers):
            request, ahead = self.requests[number], [self.requests[each] for each in numbers[:at] if each > number]
            if ahead and request.outcome == "applied" and not self._may_be_late(request, ahead, delivery):
                yield f"in which {ahead[0]} has overtaken {request}"

    def _may_be_late(self, request: Request, ahead: list[Request], delivery: Delivery | None) -> bool:
        """Returns whether the writer may not have waited for the delivery of a request's message."""
        if delivery is None:
            return False
        if not request.keys and not all(each.keys for each in ahead):
            return False  # plain PUBLISH commands share one link, however slow it is
        is_early = bool(request.keys) and request.sent_at < delivery.subscribed_at
        if self._excuses.grant("message before SUBSCRIBE", is_early):
            return True
        grant = partial(self._excuses.grant_during, "message out of order")
        if request.is_overdue:
            return grant(ANY_FAULT, request.sent_at - FAULT_MARGIN_S, request.replied_at)
        return grant(SILENCE, request.sent_at - IN_FLIGHT_S, request.replied_at, delivery.node)

    def _check_value(self, read: Read, key: bytes, numbers: list[int]) -> Iterator[str]:
        yield from self._check_effects(numbers)
        yield from self._check_order(numbers)
        if key in self.registers and numbers and self.requests[numbers[0]].outcome != "applied":
            return  # it may have overwritten any other
        bounds = [(self._last_before(self.requests[number], key), number) for number in read.seen]
        last, witness = max([*bounds, (read.message, read.message)])
        for request in self.requests[: last + 1]:
            is_overwritten = key in self.registers and numbers > [request.number]
            if (
                key in request.keys
                and request.outcome == "applied"
                and not (request.number in numbers or is_overwritten)
            ):
                yield f"after it saw {self.requests[witness]}, but without {request}"

    def _last_before(self, request: Request, key: bytes) -> int:
        """Returns the number up to which the writes to `key` have taken effect once `request` has."""
        shares_shard = any(self._shard_of[each] == self._shard_of[key] for each in request.keys)
        return request.number if shares_shard else request.follows


def numbers_in(*values: bytes | None) -> list[int]:
    return [int(word) for value in values for word in (value or b"").split()]


class Writer(ClientTask):
    """Sends pipelines of requests. It adds a session to `sessions` for each of its connections."""

    def __init__(self, world: World, name: str, sessions: list[Session]) -> None:
        super().__init__(world, name)
        self._sessions = sessions

    def use_connection(self) -> Steps[None]:
        session = Session(self.world, len(self._sessions), str(self))
        self._sessions.append(session)
        try:
            while len(session.requests) < REQUESTS_MAX and not self.should_stop:
                session.in_flight = self._pipeline(session)
                sent_at, deadline = self.world.now, self.world.now + self.world.timeout_ms / 1000
                yield from self.send_in_packets([each for request in session.in_flight for each in request.commands])
                for request in session.in_flight:
                    self._complete(session, request, (yield from self.replies(len(request.commands)))[-1])
                    request.is_overdue = bool(request.keys) and self.world.now >= deadline
                    request.sent_at, request.replied_at = sent_at, self.world.now
                session.in_flight = []
                yield self.think_s()
        finally:
            session.in_flight = []

    def _pipeline(self, session: Session) -> list[Request]:
        first = len(session.requests)
        follows = first - 1
        for number in range(first, first + self.rng.choice((1, 2, 3, 5, 8))):
            request = Request(number, number if self.world.parameters.orders_pipelines else follows)
            self._fill(session, request)
            session.requests.append(request)
            if request.commands[0][0] == b"WAIT":
                follows = number
        return session.requests[first:]

    def _fill(self, session: Session, request: Request) -> None:
        rng, commands = self.rng, request.commands
        publish = words("PUBLISH", CHANNEL, b"%d %d" % (session.number, request.number))
        slots = rng.sample(range(SLOTS_USED), rng.choice((1, 1, 2)))
        match rng.randrange(16):
            case 0 | 1 | 2 | 3:
                commands.append(publish)
            case 4 | 5 | 6:
                parts = [self._write(session, request, [slot]) for slot in slots]
                parts += rng.choice(([], [publish], [publish]))
                watch = rng.choice(([], [], [words("WATCH", session.logs[slots[0]])]))
                commands += [*watch, words("MULTI"), *rng.sample(parts, len(parts)), words("EXEC")]
            case 7 | 8:
                commands.append(self._script(session, request, slots, rng.choice(([], publish[1:], publish[1:]))))
            case 9:
                commands.append(words("WAIT", rng.choice((1, 2)), 20))
            case 10:
                commands.append(words("GET", rng.choice(session.keys)))
            case _:
                commands.append(self._write(session, request, slots))

    def _write(self, session: Session, request: Request, slots: list[int]) -> Command:
        value = b"%d " % request.number
        if self.rng.random() < 0.5:
            request.keys.append(session.logs[slots[0]])
            return words("APPEND", session.logs[slots[0]], value)
        keys = [session.registers[slot] for slot in slots]
        request.keys += keys
        value = value.ljust(self.rng.choice(self.world.parameters.value_bytes))
        return words("SET" if len(keys) == 1 else "MSET", *(word for key in keys for word in (key, value)))

    def _script(self, session: Session, request: Request, slots: list[int], message: list[bytes]) -> Command:
        request.keys += [session.logs[slot] for slot in slots]
        return words("EVAL", APPEND_SCRIPT, len(slots), *request.keys, b"%d " % request.number, *message)

    def _complete(self, session: Session, request: Request, reply: Any) -> None:
        name, *args = request.commands[-1]
        request.outcome = "not applied" if name == b"EXEC" and reply is None else outcome_of(reply)
        if name == b"GET" and request.outcome == "applied":
            session.reads.append(Read(str(self), {args[0]: reply}, message=request.number))


class _Reader(ClientTask):
    def __init__(self, world: World, name: str, sessions: list[Session]) -> None:
        super().__init__(world, name)
        self._sessions = sessions

    def read_keys(self, session: Session, seen: list[int], message: int = -1) -> Steps[None]:
        """Reads a session's keys, one by one or atomically."""
        if self.rng.random() < 0.25:
            replies = yield from self.call(words("MGET", *session.keys))
            if outcome_of(replies) != "applied":
                return
            seen = seen + numbers_in(*replies)
        else:
            self.send(*(words("GET", key) for key in session.keys))
            replies = yield from self.replies(len(session.keys))
        values = {key: each for key, each in zip(session.keys, replies, strict=True) if outcome_of(each) == "applied"}
        session.reads.append(Read(str(self), values, seen, message))
        self.world.event_log.counts["read after a write" if message < 0 else "read after a message"] += bool(values)


class Subscriber(_Reader):
    """Reads a session's keys as soon as it gets one of its messages."""

    def use_connection(self) -> Steps[None]:
        self._received: dict[Session, list[int]] = {}
        self._unread: dict[Session, int] = {}
        self._subscribed_at = inf
        yield from self.call(words("HELLO 3"), words("SUBSCRIBE", CHANNEL))
        self._subscribed_at = self.world.now
        while not self.should_stop and self.rng.random() > 0.02:
            if not self._unread:
                yield from self.await_push(1.0)
                continue
            session, number = self._unread.popitem()
            yield from self.read_keys(session, [], number)

    def on_push(self, message: list[Any]) -> None:
        if message[:2] != [b"message", CHANNEL]:
            raise Broken(f"{self}: an unexpected reply or message: {message}")
        index, number = numbers_in(message[2])
        session = self._sessions[index]
        if session not in self._received:
            numbers, since = self._received.setdefault(session, []), min(self._subscribed_at, self.world.now)
            session.deliveries.append(Delivery(str(self), self.socket.node.name, numbers, since))
        self._received[session].append(number)
        self._unread[session] = number


class Poller(_Reader):
    """Polls for the last write of a pipeline in flight, as a worker polls for a job, and then reads the other keys."""

    def use_connection(self) -> Steps[None]:
        while not self.should_stop and self.rng.random() > 0.002:
            yield 0.003
            for session in self._sessions[-3:]:
                if len(writes := [request for request in session.in_flight if request.keys]) > 1:
                    yield from self._poll(session, writes[-1])
                    yield self.think_s()

    def _poll(self, session: Session, request: Request) -> Steps[None]:
        for attempt in range(10):
            value = yield from self.call(words("GET", request.keys[0]))
            if outcome_of(value) == "applied" and request.number in numbers_in(value):
                yield from self.read_keys(session, numbers_in(value))
                return
            yield 0.001 * 1.7**attempt
