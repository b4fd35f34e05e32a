"""Compares stateful multi-connection sessions with a real redis-server step by step. Every reply must match.

Covers transactions interleaved with other clients, WATCH, protocol switches and RESET. The model tracks only what
determines the expected replies: which clients are in a transaction and what they have queued.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

import respkv.server.commands  # noqa: F401  (fills the table)
from tests.compat.strategies import commands, key_commands, string_commands, values
from tests.compat.targets import Command, SocketTarget, comparable
from tests.support.cluster import NodeProcess, TestCluster

pytestmark = [
    pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH"),
    pytest.mark.timeout(600),  # shrinking a failure takes time
    pytest.mark.filterwarnings("ignore:Generating overly large repr"),
]

CLIENTS = 3
clients = st.integers(0, CLIENTS - 1)
some_keys = st.lists(st.sampled_from([b"a", b"b", b"c"]), min_size=1, max_size=3)  # one on each shard
anything = st.one_of(string_commands, key_commands, commands)
writes = st.builds(lambda key, value: [b"SET", key, value], st.sampled_from([b"a", b"b"]), values)

databases = st.sampled_from([
    line.split() for line in (
        b"SELECT 0", b"SELECT 1", b"SELECT 1", b"SELECT 16", b"MOVE a 1", b"MOVE a 0", b"FLUSHDB",
        b"SWAPDB 0 1", b"COPY a a DB 1", b"COPY a b DB 0 REPLACE",
    )
])  # fmt: skip


class Pair:
    """One client of each server, and the state that determines the expected replies."""

    def __init__(self, redis_port: int, our_port: int) -> None:
        self.sides = [SocketTarget(port) for port in (redis_port, our_port)]
        self.queued: list[Command] | None = None  # inside MULTI

    def ask(self, args: Command) -> list[Any]:
        """Sends a command to both servers and returns the replies of Redis and of respkv."""
        return [side.run([args])[0] for side in self.sides]

    def close(self) -> None:
        for side in self.sides:
            side.close()


class Sessions(RuleBasedStateMachine):
    """Drives three clients of each server."""

    redis_port = 0
    our_ports: tuple[int, ...] = ()

    def __init__(self) -> None:
        super().__init__()
        self.pairs = [Pair(self.redis_port, self.our_ports[n % len(self.our_ports)]) for n in range(CLIENTS)]
        self.history: list[tuple[int, Command]] = []

    @initialize()
    def empty(self) -> None:
        assert self.pairs[0].ask([b"FLUSHALL"]) == [("+", b"OK")] * 2

    def teardown(self) -> None:
        for pair in self.pairs:
            pair.close()

    def check(self, client: int, args: Command) -> Any:
        self.history.append((client, args))
        theirs, ours = self.pairs[client].ask(args)
        return self.equal(args, theirs, ours)

    def equal(self, args: Command, theirs: Any, ours: Any) -> Any:
        assert comparable(args, ours) == comparable(args, theirs), (args, theirs, ours, self.history)
        return theirs

    # -- rules

    @rule(client=clients, args=anything)
    def command(self, client: int, args: Command) -> None:
        pair = self.pairs[client]
        if pair.queued is None:
            self.check(client, args)
        elif self.check(client, [b"PING"] if args[0].upper() == b"DBSIZE" else args) == ("+", b"QUEUED"):
            pair.queued.append([b"PING"] if args[0].upper() == b"DBSIZE" else args)

    @rule(client=clients, args=writes)
    def write(self, client: int, args: Command) -> None:
        self.command(client, args)

    @rule(client=clients, args=databases)
    def change_databases(self, client: int, args: Command) -> None:
        self.command(client, args)

    @rule(client=clients)
    def multi(self, client: int) -> None:
        reply = self.check(client, [b"MULTI"])
        if reply == ("+", b"OK"):
            self.pairs[client].queued = []

    @rule(client=clients)
    def exec(self, client: int) -> None:
        pair = self.pairs[client]
        self.history.append((client, [b"EXEC"]))
        theirs, ours = pair.ask([b"EXEC"])
        queued, pair.queued = pair.queued or [], None
        if not (isinstance(theirs, list) and isinstance(ours, list)):
            assert ours == theirs, self.history
            return
        assert len(ours) == len(theirs) == len(queued), (theirs, ours, self.history)
        for args, each, own in zip(queued, theirs, ours, strict=True):
            self.equal(args, each, own)

    @rule(client=clients)
    def discard(self, client: int) -> None:
        self.check(client, [b"DISCARD"])
        self.pairs[client].queued = None

    @rule(
        client=clients, other=clients, watched=some_keys, interference=st.lists(writes, max_size=1),
        queue=st.lists(st.one_of(anything, writes), min_size=1, max_size=5), between=st.lists(writes, max_size=2),
    )  # fmt: skip
    def transaction(
        self, client: int, other: int, watched: list[bytes], interference: list[Command], queue: list[Command],
        between: list[Command],
    ) -> None:  # fmt: skip
        """Runs a complete transaction, so that few steps are spent on partial ones. Another client may interleave."""
        self.watch(client, watched)
        for args in interference:
            self.command(other, args)
        if self.pairs[client].queued is None:
            self.multi(client)
        for args in queue:
            self.command(client, args)
        for args in between:
            self.command(other, args)
        self.exec(client)

    @precondition(lambda self: any(pair.queued for pair in self.pairs))
    @rule()
    def exec_what_is_queued(self) -> None:
        self.exec(next(n for n, pair in enumerate(self.pairs) if pair.queued))

    @rule(client=clients, keys=some_keys)
    def watch(self, client: int, keys: list[bytes]) -> None:
        self.check(client, [b"WATCH", *keys])

    @rule(client=clients)
    def unwatch(self, client: int) -> None:
        if self.check(client, [b"UNWATCH"]) == ("+", b"QUEUED"):
            queued = self.pairs[client].queued
            assert queued is not None
            queued.append([b"UNWATCH"])

    @rule(client=clients, protocol=st.sampled_from([b"2", b"3", b"4", b"x"]))
    def hello(self, client: int, protocol: bytes) -> None:
        """Switches the protocol. The server details in the reply differ, but errors must match."""
        pair = self.pairs[client]
        if pair.queued is None:
            theirs, ours = pair.ask([b"HELLO", protocol])
            assert type(ours) is type(theirs), (theirs, ours, self.history)
            assert not isinstance(theirs, tuple) or theirs == ours

    @rule(client=clients)
    def reset(self, client: int) -> None:
        self.check(client, [b"RESET"])
        self.pairs[client].queued = None


def same_sessions(redis_port: int, our_ports: tuple[int, ...], examples: int) -> None:
    machine: Callable[[], RuleBasedStateMachine] = type(
        "SessionsHere", (Sessions,), {"redis_port": redis_port, "our_ports": our_ports}
    )
    run_state_machine_as_test(
        machine,
        settings=settings(max_examples=examples, stateful_step_count=40, suppress_health_check=list(HealthCheck)),
    )


def test_sessions_on_a_node_match_redis(redis_port: int, single: NodeProcess) -> None:
    same_sessions(redis_port, (single.port,), 30)


def test_sessions_across_a_cluster_match_a_single_redis(redis_port: int, cluster: TestCluster) -> None:
    same_sessions(redis_port, tuple(node.port for node in cluster.nodes), 10)
