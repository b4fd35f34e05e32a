"""keyspace_hits and keyspace_misses count as in Redis: once for each key that is looked up for reading."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

import pytest
import redis

from tests.support.cluster import NodeProcess, TestCluster

COMMANDS = """
GET K|GET K a|MGET K K2 K|EXISTS K K2 K|TOUCH K K2|TYPE K|TTL K|PTTL K|EXPIRETIME K|PEXPIRETIME K|STRLEN K|STRLEN
GETRANGE K 0 -1|SUBSTR K 0 1|GETBIT K 1|BITCOUNT K|BITPOS K 1|BITFIELD_RO K GET u8 0|BITFIELD K GET u8 0
BITFIELD K SET u8 0 1|BITFIELD K GET u8 0 INCRBY u8 0 1|LCS K K2|DUMP K|OBJECT ENCODING K|OBJECT IDLETIME K
OBJECT REFCOUNT K|MEMORY USAGE K|COPY K D|COPY K K2 REPLACE|RENAME K D|RENAMENX K D|BITOP AND D K K2|BITOP NOT D K
BITOP AND K K K2|GETSET K v|GETDEL K|GETEX K|GETEX K PX 100000|SET K v|SET K v GET|SET K v XX GET|SET K v EX 100
SETNX K v|SETEX K 100 v|APPEND K v|INCR K|INCRBYFLOAT K 1|SETRANGE K 1 v|SETBIT K 1 1|EXPIRE K 100|PERSIST K|DEL K K2
UNLINK K|RESTORE K 0 x|MSET K v|MSETNX K v|RANDOMKEY|SCAN 0|KEYS *|WATCH K
"""
STATES: dict[str, Sequence[str]] = {"absent": (), "there": ("K", "5"), "empty": ("K", "")}
LONG = "x" * (4 << 20)


def words(line: str) -> list[str]:
    return [f"{{same slot}}{word}" if word in ("K", "K2", "D") else word for word in line.split()]


def alone(client: redis.Redis, line: str) -> None:
    with suppress(redis.ResponseError):
        client.execute_command(*words(line))


def in_a_transaction(client: redis.Redis, line: str, *also: str) -> None:
    if line.startswith("WATCH"):
        return
    with client.pipeline(transaction=True) as pipeline, suppress(redis.ResponseError):
        for each in (line, *also):
            pipeline.execute_command(*words(each))
        pipeline.execute()


def in_a_transaction_that_writes(client: redis.Redis, line: str) -> None:
    in_a_transaction(client, line, "SET D x")


class Lookups:
    """Counts the hits and misses of commands on all `nodes`. The commands are sent to the first one."""

    def __init__(self, *nodes: redis.Redis) -> None:
        self._nodes = nodes
        self._totals = self._read_totals()

    def _read_totals(self) -> list[int]:
        found = [node.info("stats", "keyspace") for node in self._nodes]  # the latter waits until writes are applied
        return [sum(each[f"keyspace_{name}"] for each in found) for name in ("hits", "misses")]

    def of(self, run: Callable[[redis.Redis, str], None], line: str, state: str) -> list[int]:
        """Returns the hits and misses of `line`, including the DEL and SET that create `state`, which have none."""
        client, before = self._nodes[0], self._totals
        client.delete(*words("K K2 D"))
        if STATES[state]:
            client.set(*words("K"), STATES[state][1])
        run(client, line)
        self._totals = self._read_totals()
        if line.startswith("WATCH"):
            client.execute_command("UNWATCH")
        return [after - earlier for after, earlier in zip(self._totals, before, strict=True)]


@pytest.mark.sample(1)
@pytest.mark.parametrize("run", [alone, in_a_transaction, in_a_transaction_that_writes])
def test_hits_and_misses_match_redis(
    redis_port: int, single: NodeProcess, cluster: TestCluster, run: Callable[[redis.Redis, str], None]
) -> None:
    with ExitStack() as stack:
        real = Lookups(stack.enter_context(redis.Redis(port=redis_port, single_connection_client=True)))
        client, *clients = (
            stack.enter_context(node.client(single_connection_client=True)) for node in (single, *cluster.nodes)
        )
        one_node, three_nodes = Lookups(client), Lookups(*clients)
        for line in COMMANDS.strip().replace("\n", "|").split("|"):
            for state in STATES:
                expected = real.of(run, line, state)
                assert one_node.of(run, line, state) == expected, (line, state)
                assert three_nodes.of(run, line, state) == expected, (line, state, "cluster")


def test_a_large_value_counts_as_a_normal_hit(single: NodeProcess) -> None:
    with single.client() as client:
        client.set("long", LONG)
        before = client.info("stats")
        assert client.get("long") == LONG.encode()
        after = client.info("stats")
    assert after["keyspace_hits"] - before["keyspace_hits"] == 1
    assert after["keyspace_misses"] == before["keyspace_misses"]
