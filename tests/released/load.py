"""Clients that keep writing to every collection type and record which of their writes were acknowledged.

Every write adds a unique element. After any number of restarts each collection must contain all acknowledged elements
exactly once, and otherwise only elements whose outcome the client did not learn.
"""

from __future__ import annotations

import itertools
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import redis

from tests.support.cluster import POLL_S, START_S, NodeProcess, wait_until

LIBRARY = "#!lua name=load\nredis.register_function('push', function(k, a) return redis.call('RPUSH', k[1], a[1]) end)"
PAUSE_S = 0.05  # between writes, to leave CPU time for starting nodes; omitted during `wait_for_round`


def _transaction(client: redis.Redis, key: str, element: int) -> None:
    client.pipeline().sadd(f"{key}:staged", element).smove(f"{key}:staged", key, element).execute()


def _blocking(client: redis.Redis, key: str, element: int) -> None:
    """BLMOVE may move an older element whose own BLMOVE failed, so this one repeats it until the source is empty."""
    for _ in range(client.rpush(f"{key}:queue", element)):
        client.blmove(f"{key}:queue", key, 1, "LEFT", "RIGHT")


def _list(client: redis.Redis, key: str) -> list[bytes]:
    return client.lrange(key, 0, -1)


# Name -> how to add an element, and how to read all elements.
KINDS: dict[str, tuple[Callable[[redis.Redis, str, int], Any], Callable[[redis.Redis, str], Any]]] = {
    "hash": (lambda c, key, n: c.hset(key, str(n), "value"), redis.Redis.hkeys),
    "list": (redis.Redis.rpush, _list),
    "set": (redis.Redis.sadd, redis.Redis.smembers),
    "zset": (lambda c, key, n: c.zadd(key, {str(n): n}), lambda c, key: c.zrange(key, 0, -1)),
    "stream": (lambda c, key, n: c.xadd(key, {"n": n}), lambda c, key: [f[b"n"] for _, f in c.xrange(key)]),
    "script": (lambda c, key, n: c.eval("return redis.call('RPUSH', KEYS[1], ARGV[1])", 1, key, n), _list),
    "function": (lambda c, key, n: c.fcall("push", 1, key, n), _list),
    "transaction": (_transaction, redis.Redis.smembers),
    "blocking": (_blocking, _list),
}


class CollectionWriter(threading.Thread):
    """Writes through `node` to one collection of each kind per prefix. `rounds` counts passes without any error."""

    def __init__(self, node: NodeProcess, prefixes: Sequence[str], database: int) -> None:
        super().__init__(name=f"collections on {node.name}", daemon=True)
        self.node = node
        self.database = database
        self.keys = {f"{prefix}:{node.name}:{kind}": kind for prefix in prefixes for kind in KINDS}
        self.acknowledged: dict[str, set[int]] = defaultdict(set)
        self.unknown: dict[str, set[int]] = defaultdict(set)
        self.rounds = 0
        self.awaited_rounds = 0
        self.unexpected: list[str] = []
        self.stopping = threading.Event()

    def run(self) -> None:
        with self.node.client(db=self.database) as client:
            for element in itertools.count():
                if self.stopping.is_set():
                    return
                self.rounds += all(self._add(client, key, element) for key in self.keys)

    def _add(self, client: redis.Redis, key: str, element: int) -> bool:
        try:
            KINDS[self.keys[key]][0](client, key, element)
        except (redis.ConnectionError, redis.TimeoutError):
            self.unknown[key].add(element)
        except redis.RedisError as error:
            if "not applied" not in str(error) and "may have been applied" not in str(error):
                self.unexpected.append(f"{key}: {error!r}")
            if "not applied" not in str(error) or self.keys[key] == "blocking":  # its RPUSH may have succeeded
                self.unknown[key].add(element)
        else:
            self.acknowledged[key].add(element)
            if self.rounds >= self.awaited_rounds:
                self.stopping.wait(PAUSE_S)
            return True
        self.stopping.wait(POLL_S)
        return False

    def check(self, node: NodeProcess) -> None:
        """Reads all its collections through `node`."""
        assert not self.unexpected
        with node.client(db=self.database) as client:
            for key, kind in self.keys.items():
                found = list(map(int, KINDS[kind][1](client, key)))
                assert len(found) == len(set(found)), f"{key}: a write was applied twice"
                assert not self.acknowledged[key] - set(found), f"{key}: acknowledged writes are lost"
                assert not set(found) - self.acknowledged[key] - self.unknown[key], f"{key}: has rejected writes"


@contextmanager
def writing_collections(nodes: Sequence[NodeProcess], prefixes: Sequence[str]) -> Iterator[list[CollectionWriter]]:
    """One writer per node, each in a database of its own. Each prefix must contain a hash tag."""
    nodes[0].call("FUNCTION", "LOAD", LIBRARY, timeout_s=START_S)
    writers = [CollectionWriter(node, prefixes, database) for database, node in enumerate(nodes)]
    for writer in writers:
        writer.start()
    try:
        yield writers
    finally:
        for writer in writers:
            writer.stopping.set()
        for writer in writers:
            writer.join()


def wait_for_round(writers: Sequence[CollectionWriter]) -> None:
    """Waits until every writer has written to all of its keys, from now on, without an error."""
    for writer in writers:
        writer.awaited_rounds = writer.rounds + 2
    wait_until(lambda: all(w.rounds >= w.awaited_rounds or w.unexpected for w in writers), "all writers progress")
    assert not [error for writer in writers for error in writer.unexpected]
