"""Clients that behave like an application: transactions, scripts, functions, blocking queues and Pub/Sub.

They authenticate as an ACL user, and call a script and a function that `install` has loaded once, so they also show
whether those survive. Every write appends a unique element to a list, which `Ledger.check` compares with the replies.
No client repeats a failed command.
"""

from __future__ import annotations

import hashlib
import itertools
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import hiredis
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.crash.harness.clients import Command, Connection
from tests.support.cluster import START_S, NodeProcess

USER, PASSWORD = "app", "app's password"
SCRIPT = b"return redis.call('RPUSH', KEYS[1], ARGV[1])"
SCRIPT_SHA = hashlib.sha1(SCRIPT).hexdigest().encode()
LIBRARY = "#!lua name=app\nredis.register_function('push', function(k, a) return redis.call('RPUSH', k[1], a[1]) end)"
CHANNEL = b"app:news"
BLOCK_S = b"0.5"
THINK_S = 0.1


def install(node: NodeProcess) -> None:
    """Creates the application's user, script and function."""
    node.call("ACL", "SETUSER", USER, "on", f">{PASSWORD}", "~app:*", "&app:*", "+@all", timeout_s=START_S)
    node.call("SCRIPT", "LOAD", SCRIPT, timeout_s=START_S)
    node.call("FUNCTION", "LOAD", LIBRARY, timeout_s=START_S)


class Ledger:
    """The outcome of every element that was appended to a list, and the jobs that consumers received.

    `tags` has one hash tag for each shard.
    """

    def __init__(self, tags: Sequence[str]) -> None:
        self.prefixes = [f"app:{{{tag}}}:".encode() for tag in tags]
        self.acknowledged: dict[bytes, set[bytes]] = defaultdict(set)
        self.unknown: dict[bytes, set[bytes]] = defaultdict(set)
        self.received: list[bytes] = []

    def check(self, node: NodeProcess) -> None:
        """Reads all lists through `node`, as the application's user."""
        assert len(self.received) == len(set(self.received)), "a job was delivered twice"
        with node.client(username=USER, password=PASSWORD) as client:
            taken = set()
            for prefix in self.prefixes:
                done = client.lrange(prefix + b"done", 0, -1)
                taken.update(done)
                for kind in (b"transaction", b"script", b"function", b"jobs"):
                    found = client.lrange(prefix + kind, 0, -1) + (done if kind == b"jobs" else [])
                    self._check_list(prefix + kind, found)
                assert int(client.get(prefix + b"count") or 0) == client.llen(prefix + b"transaction"), "not atomic"
            assert taken.issuperset(self.received), "a delivered job is back in its queue"
            try:
                client.get("another application's key")
            except redis.exceptions.NoPermissionError:
                return
        raise AssertionError(f"{node.name} does not restrict the user's keys")

    def _check_list(self, key: bytes, found: list[bytes]) -> None:
        assert not [each for each, count in Counter(found).items() if count > 1], f"{key!r}: a write was applied twice"
        assert not self.acknowledged[key] - set(found), f"{key!r}: acknowledged writes are lost"
        assert not set(found) - self.acknowledged[key] - self.unknown[key], f"{key!r} has writes that were rejected"


class _Authenticated(Connection):
    """A connection of the application's user."""

    def __init__(self, node: NodeProcess, role: str, ledger: Ledger) -> None:
        super().__init__(node, f"{role}.{node.name}")
        self._ledger = ledger
        self._authenticated_on: object = None

    def step(self) -> None:
        if self._authenticated_on is self._socket:
            self.work()
        elif self.ask((b"AUTH", USER.encode(), PASSWORD.encode())) == b"OK":
            self._authenticated_on = self._socket
            self.on_connected()
        else:
            self._stopping.wait(THINK_S)

    def on_connected(self) -> None:
        pass

    def work(self) -> None:
        raise NotImplementedError

    def ask(self, *commands: Command) -> Any:
        """Sends a pipeline and returns its first error, or else its last reply. A broken connection is an error."""
        replies = [reply for _, reply in self.exchange(commands)]
        errors = [reply for reply in replies if isinstance(reply, hiredis.ReplyError)]
        for error in errors:
            self.note_error(error)
        if errors:
            return errors[0]
        return replies[-1] if len(replies) == len(commands) else ConnectionResetError()


class Producer(_Authenticated):
    """Appends elements with MULTI, EVALSHA and FCALL, enqueues jobs, and publishes numbered messages."""

    def __init__(self, node: NodeProcess, ledger: Ledger) -> None:
        super().__init__(node, "producer", ledger)
        self.think_s = THINK_S
        self.published = 0
        self._numbers = itertools.count()

    def work(self) -> None:
        prefix = self.random.choice(self._ledger.prefixes)
        kind = self.random.choice((b"transaction", b"script", b"function", b"jobs"))
        key, element = prefix + kind, f"{self.name}.{next(self._numbers)}".encode()
        commands: dict[bytes, list[Command]] = {
            b"transaction": [(b"MULTI",), (b"RPUSH", key, element), (b"INCR", prefix + b"count"), (b"EXEC",)],
            b"script": [(b"EVALSHA", SCRIPT_SHA, b"1", key, element)],
            b"function": [(b"FCALL", b"push", b"1", key, element)],
            b"jobs": [(b"RPUSH", key, element)],
        }
        reply = self.ask(*commands[kind])
        if not isinstance(reply, Exception):
            self._ledger.acknowledged[key].add(element)
        elif "not applied" not in str(reply):
            self._ledger.unknown[key].add(element)
        if self._authenticated_on is self._socket:
            self.published += 1
            self.ask((b"PUBLISH", CHANNEL, f"{self.node.name} {self.published}".encode()))


class Consumer(_Authenticated):
    """Waits for jobs with BLMOVE, on one shard after another."""

    def __init__(self, node: NodeProcess, ledger: Ledger) -> None:
        super().__init__(node, "consumer", ledger)

    def work(self) -> None:
        prefix = self.random.choice(self._ledger.prefixes)
        job = self.ask((b"BLMOVE", prefix + b"jobs", prefix + b"done", b"LEFT", b"RIGHT", BLOCK_S))
        if isinstance(job, bytes):
            self._ledger.received.append(job)


class Subscriber(_Authenticated):
    """Checks that each publisher's messages arrive in order and at most once.

    Attributes:
        latest: the number of the last message from each node.
        gaps: the nodes from which a message was lost after an earlier one had arrived.
    """

    def __init__(self, node: NodeProcess, ledger: Ledger) -> None:
        super().__init__(node, "subscriber", ledger)
        self.latest: dict[str, int] = {}
        self.gaps: set[str] = set()

    def on_connected(self) -> None:
        self.ask((b"SUBSCRIBE", CHANNEL))

    def work(self) -> None:
        """Reads one message. The PING makes sure that there is one, if only its own reply."""
        self._stopping.wait(THINK_S)
        reply = self.ask((b"PING",))
        while isinstance(reply, list) and reply[0] == b"message":
            sender, number = reply[2].decode().split()
            last = self.latest.get(sender, int(number) - 1)
            assert int(number) > last, f"message {number} from {sender} arrived after message {last}"
            if int(number) > last + 1:
                self.gaps.add(sender)
            self.latest[sender] = int(number)
            reply = self._receive()

    def _receive(self) -> Any:
        assert self._socket is not None
        try:
            while (reply := self._reader.gets()) is False:
                data = self._socket.recv(1 << 16)
                if not data:
                    raise ConnectionResetError
                self._reader.feed(data)
        except OSError:
            self._disconnect()
            self.reconnects += 1
            return None
        return reply


class ClusterClient(threading.Thread):
    """redis-py's `RedisCluster`, which knows only `node` at first. It sets unique keys and reads them back.

    It follows redirections, but does not repeat a command after an error.

    Attributes:
        unreachable: the cluster ports to which a connection failed. A client that has not refreshed its slot map since
            a node was removed still dials that node.
    """

    def __init__(self, node: NodeProcess) -> None:
        super().__init__(name="RedisCluster", daemon=True)
        self.acknowledged: list[bytes] = []
        self.errors: list[str] = []
        self.unreachable: set[int] = set()
        self.stopping = threading.Event()
        self._address = node.host, node.cluster_port

    def run(self) -> None:
        with redis.RedisCluster(*self._address, socket_timeout=20, retry=Retry(NoBackoff(), 0)) as client:
            for number in itertools.count():
                if self.stopping.wait(THINK_S):
                    return
                key = b"view:%d" % number
                try:
                    client.set(key, key)
                    self.acknowledged.append(key)
                    if client.get(key) != key:
                        self.errors.append(f"{key!r} was acknowledged but cannot be read")
                except redis.ConnectionError as error:
                    self.unreachable.add(error.connection.port)
                except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
                    self.errors.append(f"{type(error).__name__}: {error}")

    def check(self, node: NodeProcess) -> None:
        with node.client() as client:
            assert client.mget(self.acknowledged) == self.acknowledged, "RedisCluster's acknowledged writes are lost"


@contextmanager
def cluster_client(node: NodeProcess) -> Iterator[None]:
    """Runs redis-py's `RedisCluster` during the block. It must see no error, and lose no write."""
    client = ClusterClient(node)
    client.start()
    try:
        yield
    finally:
        client.stopping.set()
        client.join()
    assert (client.errors, client.unreachable) == ([], set())
    client.check(node)
