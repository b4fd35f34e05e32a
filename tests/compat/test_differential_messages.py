"""Compares Pub/Sub with a real redis-server step by step: all subscription types, publishing and keyspace events.

After each step, every client must have received the same messages, and those about one key in the same order.
"""

from __future__ import annotations

import shutil
import time
from itertools import groupby
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

import respkv.server.commands  # noqa: F401  (fills the table)
from tests.compat.strategies import commands, key_commands, string_commands, words
from tests.compat.targets import Command, SocketTarget, comparable
from tests.support.cluster import NodeProcess

pytestmark = [
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH"),
    pytest.mark.filterwarnings("ignore:Generating overly large repr"),
    pytest.mark.timeout(600),  # shrinking a failure takes time
]

CLIENTS = 3
LATE_S = 20.0
clients = st.integers(0, CLIENTS - 1)
channels = st.lists(st.sampled_from([b"news", b"{one}weather", b"", b"n*", b"__keyevent@0__:set"]), max_size=3)
patterns = st.lists(st.sampled_from([b"news", b"n*", b"*", b"?ews", b"[mn]ews", b"__key*__:*"]), max_size=3)
anything = st.one_of(string_commands, key_commands, commands).filter(lambda args: args[0].upper() != b"DBSIZE")


class Messages(RuleBasedStateMachine):
    """Drives three clients of each server. `ports` are those of Redis and of respkv."""

    ports: tuple[int, int] = (0, 0)

    def __init__(self) -> None:
        super().__init__()
        self.sides = [[SocketTarget(port) for _ in range(CLIENTS)] for port in self.ports]
        self.history: list[tuple[int, Command]] = []

    @initialize(events=st.sampled_from([b"", b"KEA", b"KEAnm", b"K$g", b"Elx", b"AE"]))
    def start(self, events: bytes) -> None:
        for side in self.sides:
            assert side[0].gather([b"FLUSHALL"]) == [("+", b"OK")]
        self.step(0, [b"CONFIG", b"SET", b"notify-keyspace-events", events])

    def teardown(self) -> None:
        for side in self.sides:
            for listener in side:
                listener.close()

    def step(self, client: int, args: Command) -> None:
        """Sends one command and compares what every client has received afterwards."""
        self.history.append((client, args))
        theirs, ours = (side[client].gather(args) for side in self.sides)
        self.compare(client, args, theirs, ours)
        for number in range(CLIENTS):
            theirs, ours = (side[number].gather() for side in self.sides)
            self.compare(number, args, theirs, ours)

    def compare(self, client: int, args: Command, theirs: list[Any], ours: list[Any]) -> None:
        """Compares one client's output. respkv may deliver a message after the reply to the command that caused it."""
        deadline = time.monotonic() + LATE_S
        while len(ours) < len(theirs) and time.monotonic() < deadline:
            time.sleep(0.002)
            ours += self.sides[1][client].gather()
        theirs, ours = comparable_all(args, theirs), comparable_all(args, ours)
        assert ours == theirs, (client, args, theirs, ours, self.history)

    # -- rules

    @rule(client=clients, command=words(b"SUBSCRIBE", b"UNSUBSCRIBE", b"SSUBSCRIBE", b"SUNSUBSCRIBE"), names=channels)
    def change_channels(self, client: int, command: bytes, names: list[bytes]) -> None:
        self.step(client, [command, *names])

    @rule(client=clients, command=words(b"PSUBSCRIBE", b"PUNSUBSCRIBE"), names=patterns)
    def change_patterns(self, client: int, command: bytes, names: list[bytes]) -> None:
        self.step(client, [command, *names])

    @rule(client=clients, command=words(b"PUBLISH", b"SPUBLISH"), names=channels)
    def publish(self, client: int, command: bytes, names: list[bytes]) -> None:
        for name in names:
            self.step(client, [command, name, b"to " + name])

    @rule(client=clients, args=anything)
    def command(self, client: int, args: Command) -> None:
        self.step(client, args)

    @rule(client=clients, question=words(b"CHANNELS", b"NUMSUB", b"NUMPAT", b"SHARDCHANNELS", b"SHARDNUMSUB", b"x"),
          names=channels)  # fmt: skip
    def ask(self, client: int, question: bytes, names: list[bytes]) -> None:
        self.step(client, [b"PUBSUB", question, *names])

    @rule(client=clients, protocol=st.sampled_from([b"2", b"3"]))
    def hello(self, client: int, protocol: bytes) -> None:
        """Switches the protocol. The server details in the reply differ and are not compared."""
        self.history.append((client, [b"HELLO", protocol]))
        theirs, ours = (side[client].gather([b"HELLO", protocol]) for side in self.sides)
        assert list(map(type, ours)) == list(map(type, theirs)), (theirs, ours, self.history)

    @rule(client=clients)
    def reset(self, client: int) -> None:
        self.step(client, [b"RESET"])


def comparable_all(args: Command, replies: list[Any]) -> list[Any]:
    """Normalizes the output after a command: the reply is made comparable, and messages stay unchanged."""
    if args[0].upper() in (b"PUBSUB", b"UNSUBSCRIBE", b"PUNSUBSCRIBE", b"SUNSUBSCRIBE"):
        return sorted(repr(word) for reply in replies for word in flat(reply))  # Redis does not order channels
    messages: list[Any] = []
    for _, run in groupby(
        sorted(filter(is_message, replies), key=by_key), key=lambda message: of_message(message)[-2:]
    ):
        messages += sorted(run, key=by_pattern)
    return messages + [comparable(args, reply) for reply in replies if not is_message(reply)]


def of_message(reply: Any) -> list[Any]:
    return list(reply[1] if isinstance(reply, tuple) else reply)


def by_key(message: Any) -> bytes:
    """Sort key that groups keyspace events by key, because the events of different shards have no common order."""
    *_, channel, payload = of_message(message)
    return bytes(channel.partition(b":")[2] if channel.startswith(b"__keyspace") else payload)


def by_pattern(message: Any) -> bytes:
    """Sort key that puts pattern messages after channel messages, because Redis does not order patterns."""
    kind, name, *_ = of_message(message)
    return bytes(name) if kind == b"pmessage" else b""


def is_message(reply: Any) -> bool:
    if isinstance(reply, tuple):
        return reply[0] == ">"
    return isinstance(reply, list) and bool(reply) and reply[0] in {b"message", b"pmessage", b"smessage"}


def flat(reply: Any) -> list[Any]:
    """Flattens the nested lists of a reply."""
    if isinstance(reply, list | tuple):
        return [word for item in reply for word in flat(item)]
    return [reply]


def test_messages_on_a_node_match_redis(redis_port: int, single: NodeProcess) -> None:
    machine = type("MessagesHere", (Messages,), {"ports": (redis_port, single.port)})
    try:
        run_state_machine_as_test(
            machine,
            settings=settings(max_examples=30, stateful_step_count=40, suppress_health_check=list(HealthCheck)),
        )
    finally:
        for port in (redis_port, single.port):
            SocketTarget(port).gather([b"CONFIG", b"SET", b"notify-keyspace-events", b""])
