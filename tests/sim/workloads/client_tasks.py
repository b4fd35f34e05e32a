"""Clients that are written as generators, for workloads whose next command depends on a reply or a push message.

Such a *client task* yields the seconds that it sleeps. It uses one connection at a time, each to a random node, until
the faults have ended. It has its own random numbers, and its commands are not part of the history.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import hiredis

from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import NOT_APPLIED_CODES, UNKNOWN_CODES, Outcome
from tests.sim.sockets import Socket
from tests.sim.workloads.clients import CORRUPT_VALUE, PACKET_GAPS_S, TIMEOUT_MARGIN_S, check_corruption_error, encoded
from tests.sim.workloads.cross_shard_workload import key_on

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

POLL_S = 0.1  # a waiting task notices within this time that its node has died
SLOTS_USED = 3
NOTHING = False  # hiredis's value for an incomplete reply

_Result = TypeVar("_Result")
Steps = Generator[float, None, _Result]
Command = list[bytes]


class Disconnected(Exception):
    """The connection has broken, or the client has given it up."""


def words(command: str, *args: bytes | int) -> Command:
    return [*command.encode().split(), *(arg if isinstance(arg, bytes) else b"%d" % arg for arg in args)]


def outcome_of(reply: Any) -> Outcome:
    """Returns the outcome of a command, transaction or script. Raises Broken for an error that no fault explains."""
    if isinstance(reply, list):
        return "applied" if all(outcome_of(each) == "applied" for each in reply) else "unknown"
    if not isinstance(reply, Exception):
        return "applied"
    code = str(reply).partition(" ")[0]
    if code in UNKNOWN_CODES or CORRUPT_VALUE in str(reply):
        return "unknown"
    if code in NOT_APPLIED_CODES:
        return "not applied"
    raise Broken(f"an unexpected error: {reply}")


def _is_push(message: Any) -> bool:
    return isinstance(message, list) and message[:1] in ([b"message"], [b"pmessage"], [b"smessage"], [b"invalidate"])


def key_in(world: World, slot: int, name: str) -> bytes:
    """Returns a key in one of the `SLOTS_USED` slots, which are spread over the founding shards."""
    shards = world.parameters.shards
    return b"{%b}%b" % (key_on(slot % shards, shards, b"t%d:" % slot), name.encode())


class ClientTask:
    """A client task. A subclass defines `use_connection`, and `on_push` if it gets push messages."""

    cluster_view = False

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.rng = random.Random(f"{name} {world.seed}")
        self.has_ended = False
        self.connections = 0
        self._sent_at: deque[float] = deque()  # of each unanswered command
        self._turn = 0
        self._awaits_output = False
        self._steps = self._run()
        self._wake_in(0.0)

    def use_connection(self) -> Steps[None]:
        """Sends commands on a new connection, which is closed afterwards. May raise Disconnected."""
        raise NotImplementedError

    def choose_node(self, nodes: list[SimNode]) -> SimNode:
        return self.rng.choice(nodes)

    def on_push(self, message: list[Any]) -> None:
        raise Broken(f"{self}: an unexpected push message: {message}")

    @property
    def should_stop(self) -> bool:
        return self.world.faults_ended

    def __str__(self) -> str:
        return f"{self.name} on {self.socket.node.name}"

    def _run(self) -> Steps[None]:
        while not self.should_stop:
            yield self.rng.uniform(0.01, 0.1)
            if nodes := [node for node in self.world.nodes.values() if node.accepts_clients]:
                node = self.choose_node(nodes)
                self.socket = Socket(node, partial(node.server.connect, self.cluster_view), on_output=self._on_output)
                self._reader = hiredis.Reader()
                self.connections += 1
                self._sent_at.clear()
                with suppress(Disconnected):
                    yield from self.use_connection()
                self.socket.close()
        self.has_ended = True

    def _wake_in(self, seconds: float) -> None:
        self.world.at(self.world.now + seconds, None, partial(self._resume, self._turn))

    def _on_output(self) -> None:
        if self._awaits_output:
            self._wake_in(0.0)

    def _resume(self, turn: int) -> None:
        if turn == self._turn:
            self._turn, self._awaits_output = turn + 1, False
            if (seconds := next(self._steps, None)) is not None:
                self._wake_in(seconds)

    def think_s(self) -> float:
        return self.rng.expovariate(1 / self.world.parameters.task_think_s)

    # -- sending

    def send(self, *commands: Command) -> None:
        self._sent_at += [self.world.now] * len(commands)
        self.socket.sendall(b"".join(map(encoded, commands)))

    def send_in_packets(self, commands: Sequence[Command]) -> Steps[None]:
        """Sends a pipeline, half of the time in several packets, so that earlier commands are already in flight."""
        first, share = 0, self.rng.choice((0.0, 0.4))
        for end in range(1, len(commands)):
            if self.rng.random() < share:
                self.send(*commands[first:end])
                first = end
                yield self.rng.random() * self.rng.choice(PACKET_GAPS_S)
        self.send(*commands[first:])

    # -- receiving

    def receive(self, seconds: float) -> Steps[Any]:
        """Returns the next reply or push message, or `NOTHING` after `seconds`. Raises Disconnected."""
        world, received = self.world, self.socket.received
        end = world.now + seconds
        while True:
            self._reader.feed(bytes(received))
            received.clear()
            if (message := self._reader.gets()) is not NOTHING:
                if not _is_push(message):
                    sent_at = self._sent_at.popleft()
                    if isinstance(message, Exception) and CORRUPT_VALUE in str(message):
                        check_corruption_error(world, message, sent_at)
                return message
            if self.socket.is_closed:
                raise Disconnected
            if world.now >= end:
                return NOTHING
            self._awaits_output = True
            yield min(end - world.now, POLL_S)

    def await_push(self, seconds: float) -> Steps[bool]:
        """Waits for at most `seconds` until a push message has been handled, and returns whether one has."""
        if (message := (yield from self.receive(seconds))) is not NOTHING:
            self.on_push(message)
        return message is not NOTHING

    def reply(self) -> Steps[Any]:
        """Returns the next reply, and handles the push messages before it. Raises Disconnected if it takes too long."""
        while True:
            message = yield from self.receive(self.world.timeout_ms / 1000 + TIMEOUT_MARGIN_S)
            if message is NOTHING:
                raise Disconnected
            if not _is_push(message):
                return message
            self.on_push(message)

    def replies(self, count: int) -> Steps[list[Any]]:
        replies = []
        for _ in range(count):
            replies.append((yield from self.reply()))
        return replies

    def call(self, *commands: Command) -> Steps[Any]:
        """Sends a pipeline and returns its last reply."""
        self.send(*commands)
        return (yield from self.replies(len(commands)))[-1]
