"""Compares clients that are spread over the nodes of a simulated cluster with clients of one redis-server.

A seed chooses the cluster and the steps: subscriptions, messages, tracked reads and writes, sent directly or in a
script, a function or a transaction. In each step, each client must get the same replies in the same order, and the same
push messages. The step after a subscription begins as soon as that is confirmed.
"""

from __future__ import annotations

import io
import shutil
from collections import Counter
from contextlib import closing
from random import Random
from typing import Any

import pytest

from tests.compat.targets import Command, SocketTarget, parse_reply
from tests.sim.cluster import Sim
from tests.support.seeds import seeds

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

STEPS = 200
SETTLE_S = 0.05
CLUSTERS = [(3, 3, 3), (3, 1, 3), (4, 2, 2)]  # nodes, shards, replicas
CHANNELS = ["news", "now", "weather"]
PATTERNS = ["n*", "?ews", "[nw]e*", "__keyspace@0__:k*"]
KEYS = ["k1", "k2", "k3", "other"]
SCRIPT = b"return redis.call(unpack(ARGV))"
LIBRARY = b"#!lua name=nodes\nredis.register_function('run', function(_, args) return redis.call(unpack(args)) end)"
PUSHES = (b"message", b"pmessage", b"smessage", b"invalidate")


class SimTarget(SocketTarget):
    def __init__(self, sim: Sim, node: str) -> None:
        self.socket = sim.socket(node)
        self.file = io.BufferedReader(SocketReader(self.socket))


class SocketReader(io.RawIOBase):
    def __init__(self, socket: Any) -> None:
        self._socket = socket

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._socket.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class Side:
    """A client's connection to one of the two servers, and the push messages that have not been compared yet."""

    def __init__(self, target: SocketTarget, protocol: int) -> None:
        self.target = target
        self.id = target.run([words(f"HELLO {protocol}"), words("CLIENT ID")])[1]
        self.pushes: Counter[str] = Counter()

    def replies(self, *commands: Command) -> list[Any]:
        return [each for each in self.target.gather(*commands) if not self.keep_if_push(each)]

    def keep_if_push(self, received: Any) -> bool:
        items = received[1] if isinstance(received, tuple) else received
        if not (isinstance(items, list) and items and items[0] in PUSHES):
            return False
        *head, payload = items
        # Each shard sends its own invalidations, so their keys may be grouped differently.
        self.pushes.update(repr([*head, each]) for each in (payload if isinstance(payload, list) else [payload]))
        return True


class Client:
    def __init__(self, sim: Sim, redis_port: int, node: str, protocol: int) -> None:
        self.node, self.protocol = node, protocol
        self.theirs, self.ours = Side(SocketTarget(redis_port), protocol), Side(SimTarget(sim, node), protocol)

    def run(self, *commands: Command) -> None:
        print(self.node, self.ours.id, *map(b" ".join, commands))  # pytest shows this if the test fails
        assert sorted_channels(self.ours.replies(*commands)) == sorted_channels(self.theirs.replies(*commands))

    def close(self) -> None:
        self.theirs.replies(words("RESET"))  # Redis might notice the disconnect only after the next step
        self.theirs.target.close()
        self.ours.target.close()


def words(text: str) -> Command:
    return text.encode().split()


def sorted_channels(reply: Any) -> Any:
    if not isinstance(reply, list):
        return reply
    is_channels = all(isinstance(each, bytes) and each.decode() in CHANNELS for each in reply)
    return sorted(reply) if is_channels else list(map(sorted_channels, reply))


class Comparison:
    """Each node has a RESP2 client and a RESP3 client that take random steps, and one that writes."""

    def __init__(self, sim: Sim, redis_port: int, rng: Random) -> None:
        self.sim, self.redis_port, self.rng = sim, redis_port, rng
        self.clients = [Client(sim, redis_port, node, protocol) for node in sim.running for protocol in (2, 3)]
        self.writers = [Client(sim, redis_port, node, 2) for node in sim.running]
        self.writers[0].run(words("FLUSHALL"), [*words("FUNCTION LOAD REPLACE"), LIBRARY])
        for writer in self.writers:
            writer.run(words("CONFIG SET notify-keyspace-events KA"))
        for client in self.clients:
            self.track(client)

    def close(self) -> None:
        self.writers[0].theirs.replies(words("FUNCTION FLUSH"), [*words("CONFIG SET notify-keyspace-events"), b""])
        for client in self.clients + self.writers:
            client.close()

    def step(self) -> None:
        weights = {self.subscribe: 8, self.publish: 6, self.count: 6, self.read: 6, self.write: 5, self.reconnect: 1}
        [action] = self.rng.choices(list(weights), list(weights.values()))
        action(self.rng.choice(self.clients))
        if action in (self.publish, self.write):  # a leader replies without waiting for its messages to arrive
            self.sim.run(SETTLE_S)
        self.compare_pushes()

    def compare_pushes(self) -> None:
        """Waits for those that Redis has sent. A surplus one is noticed when its client next reads."""
        for client in self.clients:
            theirs, ours = client.theirs, client.ours
            assert not theirs.replies()
            if theirs.pushes:
                print("expected by", ours.id, theirs.pushes)
            while ours.pushes.total() < theirs.pushes.total():
                assert ours.keep_if_push(parse_reply(ours.target.file))
            assert ours.pushes == theirs.pushes, ours.id
            ours.pushes.clear()
            theirs.pushes.clear()

    def finish(self) -> None:
        self.sim.run(SETTLE_S)
        for client in self.clients:
            client.run()
        self.compare_pushes()

    def some(self, names: list[str]) -> str:
        return " ".join(self.rng.sample(names, self.rng.randint(1, 2)))

    def wrapped(self, command: str) -> list[Command]:
        """Returns the command itself, or a script or function that calls it; sometimes in a transaction."""
        args = words(command)
        keys = [each for each in args if each.decode() in KEYS] or [self.rng.choice(KEYS).encode()]
        tail = [b"%d" % len(keys), *keys, *args]
        args = self.rng.choice([args, [b"EVAL", SCRIPT, *tail], [b"FCALL", b"run", *tail]])
        return [[b"MULTI"], args, [b"EXEC"]] if self.rng.random() < 0.3 else [args]

    def run_anywhere(self, client: Client, command: str) -> None:
        """Only writers wrap a command that reads no key, for two reasons.

        Redis 7.0 puts a client's own push messages inside its EXEC reply, and respkv tracks all keys of these scripts.
        """
        if self.rng.random() < 0.2:
            client.run(words(command))
        else:
            self.rng.choice(self.writers).run(*self.wrapped(command))

    # -- steps

    def subscribe(self, client: Client) -> None:
        kind, verb = self.rng.choice(["", "P", "S"]), self.rng.choice(["SUBSCRIBE", "UNSUBSCRIBE"])
        client.run(words(f"{kind}{verb} {self.some(PATTERNS if kind == 'P' else CHANNELS)}"))

    def publish(self, client: Client) -> None:
        verb = self.rng.choice(["PUBLISH", "SPUBLISH"])
        self.run_anywhere(client, f"{verb} {self.rng.choice(CHANNELS)} {self.rng.random()}")

    def count(self, client: Client) -> None:
        query = self.rng.choice(["CHANNELS", "CHANNELS n*", f"NUMSUB {self.some(CHANNELS)}"])
        self.run_anywhere(client, "PUBSUB " + self.rng.choice([query, query, f"SHARD{query}", "NUMPAT"]))

    def read(self, client: Client) -> None:
        caching = self.rng.choice([[], [words("CLIENT CACHING YES")], [words("CLIENT CACHING NO")]])
        command = self.rng.choice([f"GET {self.rng.choice(KEYS)}", f"MGET {self.some(KEYS)}"])
        client.run(*caching, *self.wrapped(command))

    def write(self, client: Client) -> None:
        first, second = self.rng.sample(KEYS, 2)
        value = self.rng.randrange(1000)
        commands = [f"SET {first} {value}", f"INCR {first}", f"DEL {first} {second}", f"MSET {first} 1 {second} 2"]
        self.run_anywhere(client, self.rng.choice([*commands, f"COPY {first} {second} REPLACE"]))

    def reconnect(self, client: Client) -> None:
        """Replaces both clients of a node, because one may redirect its invalidations to the other."""
        for old in self.clients_of(client.node):
            old.close()
            self.clients[self.clients.index(old)] = Client(self.sim, self.redis_port, old.node, old.protocol)
        self.sim.run(SETTLE_S)
        for new in self.clients_of(client.node):
            self.track(new)

    def clients_of(self, node: str) -> list[Client]:
        return [each for each in self.clients if each.node == node]

    def track(self, client: Client) -> None:
        mode = self.rng.choice(["", "", "OPTIN", "OPTOUT", "BCAST", "BCAST PREFIX k NOLOOP"])
        [other] = [each for each in self.clients_of(client.node) if each is not client]
        redirects = client.protocol == 2 or self.rng.random() < 0.3
        print(client.node, client.ours.id, "tracks", mode, redirects)
        for side, target in ((client.theirs, other.theirs), (client.ours, other.ours)):
            command = f"CLIENT TRACKING ON {mode} " + (f"REDIRECT {target.id}" if redirects else "")
            assert side.replies(words(command)) == [("+", b"OK")]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", seeds(quick=1, total=60))
def test_clients_on_several_nodes_match_clients_of_one_redis(redis_port: int, seed: int) -> None:
    with (
        # A leader change invalidates whole caches.
        Sim(*CLUSTERS[seed % len(CLUSTERS)], seed=seed, follow_clients=False) as sim,
        closing(Comparison(sim, redis_port, Random(seed))) as comparison,
    ):
        for _ in range(STEPS):
            comparison.step()
        comparison.finish()
