"""Clients that use every command, record requests and replies, and keep running through faults.

A `Client` connects to either view of one node and sends one command or pipeline at a time. Key commands are recorded in
the `History` with monotonic timestamps, for the linearizability checker in tests.sim. A missing reply is an unknown
outcome. Keys come in small groups that share a hash tag, so multi-key commands stay on one shard and are atomic. The
groups are replaced every `GENERATION_S`, so that unknown outcomes do not slow the checker's search indefinitely.

A `KeyspaceChecker` checks commands that a model of a few keys cannot: SCAN, KEYS, DBSIZE and RANDOMKEY over permanent
keys, INCRBYFLOAT on its own key, and server commands. It reports an impossible result in `fault`.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Iterable, Sequence
from typing import Any

import hiredis

from respkv.admin.client_name import CLIENT_NAME
from tests.sim.checks.linearizable import History, Operation
from tests.sim.checks.model import Failure
from tests.support.cluster import REPLY_S, NodeProcess

GENERATION_S = 2.0
RETRY_S = 0.05
BURST_REPLIES = 10  # how far a burst continues after a wait for progress
BIG_BYTES = 100_000
FAR_EXPIRY_S = 10_000_000  # an expiry that no test reaches, even with clock jumps
SIMPLE = frozenset((b"SET", b"SETEX", b"PSETEX", b"MSET", b"FLUSHALL", b"FLUSHDB"))
CONSTANT_KEYS = 300
ORDER_S = 1e-7  # time step between the commands of a pipeline, so that timestamps reflect their order
FLOAT_STEP = 0.25

Command = tuple[bytes, ...]


class Connection(threading.Thread):
    """Base class of the clients of real nodes: sends commands until `stop`, and reconnects after failures."""

    def __init__(self, node: NodeProcess, name: str, *, cluster_view: bool = False) -> None:
        super().__init__(name=name, daemon=True)
        self.node = node
        self.cluster_view = cluster_view
        self.random = random.Random(name)
        self.errors: list[tuple[float, str]] = []
        self.reconnects = 0
        self.replies = 0
        self.pause_s = 0.0
        self.fault: str | None = None
        self.think_s = 0.0
        self._burst_until = 0
        self._last_reply_at = time.monotonic()
        self._stopping = threading.Event()
        self._socket: socket.socket | None = None
        self._reader = hiredis.Reader()
        self._initial_address = (node.host, node.cluster_port if cluster_view else node.port)
        self._address = self._initial_address
        self._moved_to: tuple[str, int] | None = None

    def run(self) -> None:
        try:
            while not self._stopping.is_set():
                if self._socket is not None:
                    self.step()
                    self._follow()
                    if self.replies >= self._burst_until:
                        self._stopping.wait(self.think_s * self.random.random() * 2)
                elif not self._connect():
                    self._stopping.wait(RETRY_S)
        except Exception as error:  # noqa: BLE001 - reported by the trial
            self.fault = f"{type(error).__name__}: {error}"
        finally:
            if self._socket is not None:
                self._socket.close()

    def stop(self) -> None:
        self._stopping.set()

    def burst(self, replies: int) -> None:
        """Omits the think time for `replies` replies and a few more, so that a fault finds commands in flight."""
        self._burst_until = self.replies + replies + BURST_REPLIES

    def step(self) -> None:
        """Performs one request-reply exchange."""
        raise NotImplementedError

    def exchange(self, commands: Sequence[Command]) -> Iterable[tuple[int, Any]]:
        """Sends all commands, then yields (position, reply) pairs. Ends early if the connection breaks."""
        assert self._socket is not None
        position = 0
        try:
            self._socket.sendall(b"".join(map(hiredis.pack_command, commands)))
            while position < len(commands):
                reply = self._reader.gets()
                if reply is False:
                    data = self._socket.recv(1 << 16)
                    if not data:
                        raise ConnectionResetError
                    self._reader.feed(data)
                    continue
                now = time.monotonic()
                self.pause_s, self._last_reply_at = max(self.pause_s, now - self._last_reply_at), now
                self.replies += 1
                yield position, reply
                position += 1
        except OSError as error:
            if isinstance(error, TimeoutError):
                self.errors.append((time.monotonic(), f"no reply to {commands[position][0].decode()}"))
            self._disconnect()
            self.reconnects += 1

    def note_error(self, reply: Exception) -> str:
        """Records an error that an application would have to handle, and returns its error code."""
        text = str(reply)
        code = text.split(" ", 1)[0]
        if code == "MOVED":
            host, _, port = text.rsplit(" ", 1)[1].rpartition(":")
            self._moved_to = (host, int(port))
        else:
            self.errors.append((time.monotonic(), text))
        return code

    def _follow(self) -> None:
        """Reconnects to the node named in a redirection, like a Redis Cluster client."""
        if self._moved_to is not None:
            self._address, self._moved_to = self._moved_to, None
            self._disconnect()

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _connect(self) -> bool:
        try:
            self._socket = socket.create_connection(self._address, REPLY_S)
        except OSError:
            self._address = self._initial_address
            return False
        self._reader = hiredis.Reader()
        self._last_reply_at = time.monotonic()
        return True


class Client(Connection):
    """Sends key commands and records them in `history`."""

    def __init__(
        self,
        node: NodeProcess,
        name: str,
        history: History,
        groups: Groups,
        *,
        pipeline: int = 1,
        cluster_view: bool = False,
    ) -> None:
        super().__init__(node, name, cluster_view=cluster_view)
        self.think_s = 0.01
        self._history = history
        self._groups = groups
        self._pipeline = pipeline
        self._number = 0
        self._session = 0
        self._keys: list[bytes] = []
        self._was_moved = False

    def step(self) -> None:
        count = self.random.randint(1, self._pipeline)
        if self.cluster_view:  # like a cluster client: one node per pipeline, resent after a redirection
            self._keys = self._keys if self._was_moved else self._groups.keys(self.random)
            self._was_moved = False
        commands = [self._command(self._keys or self._groups.keys(self.random)) for _ in range(count)]
        self._session += 1
        session, now = (self.name, self._session), time.monotonic()
        asked = [
            self._history.invoke(self.name, args, now + position * ORDER_S, session)
            for position, args in enumerate(commands)
        ]
        for position, reply in self.exchange(commands):
            self._note(asked[position], reply)

    def _note(self, operation: Operation, reply: Any) -> None:
        name = operation.args[0]
        if isinstance(reply, hiredis.ReplyError):
            if str(reply).startswith(("ERR ", "WRONGTYPE ")):
                operation.complete(time.monotonic(), Failure("ERR"))
            elif self.note_error(reply) == "MOVED":
                operation.outcome = "not applied"
                self._was_moved = True
            else:
                operation.complete(time.monotonic(), Failure(str(reply).split(" ", 1)[0]))
            return
        if (name in SIMPLE and reply == b"OK") or name == b"TYPE":
            reply = reply.decode()
        operation.complete(time.monotonic(), reply)

    def _value(self) -> bytes:
        self._number += 1
        value = f"{self.name}.{self._number}".encode()
        return value + b"x" * BIG_BYTES if self.random.random() < 0.004 else value

    def _command(self, keys: list[bytes]) -> Command:
        name = self.random.choice(NAMES)
        key, number = self.random.choice(keys[:3]), b"%d" % self.random.randrange(1, 100)
        some = self.random.sample(keys[:3], self.random.randint(1, 3))
        far = b"%d" % FAR_EXPIRY_S
        if name in {b"INCR", b"DECR"}:
            return (name, keys[3])
        if name in {b"INCRBY", b"DECRBY"}:
            return (name, keys[3], number)
        if name in {b"MGET", b"DEL", b"UNLINK", b"EXISTS", b"TOUCH"}:
            return (name, *some)
        if name in {b"MSET", b"MSETNX"}:
            return (name, *(part for key in some for part in (key, self._value())))
        if name in {b"SETEX", b"PSETEX"}:
            return (name, key, far + b"000" * (name == b"PSETEX"), self._value())
        if name in {b"EXPIRE", b"PEXPIRE"}:
            later = far + b"000" * (name == b"PEXPIRE")
            return (name, key, self.random.choice([later, later, b"-1"]))
        if name in {b"EXPIREAT", b"PEXPIREAT"}:
            return (name, key, b"%d" % ((int(time.time()) + FAR_EXPIRY_S) * (1000 if name == b"PEXPIREAT" else 1)))
        if name == b"GETEX":
            return (name, key, *self.random.choice([(), (b"PERSIST",), (b"EX", far)]))
        if name == b"SET":
            return (name, key, self._value(), *self.random.choice(SET_OPTIONS))
        if name in {b"SETNX", b"GETSET", b"APPEND"}:
            return (name, key, self._value())
        return (name, self.random.choice(keys))


SET_OPTIONS: list[Command] = [
    (), (), (), (), (b"NX",), (b"XX",), (b"GET",), (b"XX", b"GET"), (b"KEEPTTL",), (b"EX", b"%d" % FAR_EXPIRY_S),
    (b"PX", b"%d000" % FAR_EXPIRY_S),
]  # fmt: skip

NAMES: list[bytes] = (
    [b"SET"] * 12
    + [b"GET"] * 12
    + [b"INCR"] * 6
    + (
        b"SETNX SETEX PSETEX GETSET GETDEL GETEX APPEND STRLEN DECR INCRBY DECRBY DEL UNLINK EXISTS TOUCH TYPE "
        b"MGET MGET MSET MSET MSETNX EXPIRE PEXPIRE EXPIREAT PEXPIREAT PERSIST TTL PTTL EXPIRETIME PEXPIRETIME"
    ).split()
)


class Groups:
    """The key groups currently in use. Each has four keys, the last of which holds numbers."""

    def __init__(self, seed: int, width: int) -> None:
        self._seed = seed
        self._width = width
        self._since = time.monotonic()

    def keys(self, choice: random.Random) -> list[bytes]:
        generation = int((time.monotonic() - self._since) / GENERATION_S)
        tag = f"{{{self._seed}.{generation}.{choice.randrange(self._width)}}}".encode()
        return [b"a" + tag, b"b" + tag, b"c" + tag, b"n" + tag]


def constant_keys() -> dict[str, str]:
    """Returns the keys and values that never change during a trial."""
    return {f"stay:{number}": f"here {number}" for number in range(CONSTANT_KEYS)}


SERVER_COMMANDS: list[Command] = [
    (b"PING",), (b"ECHO", b"x"), (b"TIME",), (b"ROLE",), (b"INFO",), (b"DBSIZE",), (b"COMMAND", b"COUNT"),
    (b"SELECT", b"0"), (b"CLUSTER", b"INFO"), (b"CLUSTER", b"SLOTS"), (b"CLUSTER", b"SHARDS"), (b"CLUSTER", b"NODES"),
    (b"CLUSTER", b"MYID"), (b"CLIENT", b"ID"), (b"CLIENT", b"INFO"), (b"CLIENT", b"SETNAME", b"watcher"),
    (b"CONFIG", b"GET", b"maxclients"), (b"DEBUG", b"DIGEST", b"SHARD", b"0"), (b"RANDOMKEY",),
    (b"MGET", b"stay:0", b"stay:1", b"stay:2", b"stay:3"),
    (b"EXISTS", b"stay:4", b"stay:5", b"stay:6", b"stay:7"),
]  # fmt: skip


class KeyspaceChecker(Connection):
    """Checks keyspace-wide commands and server commands. `has_replica`: the node always holds a replica of shard 0."""

    def __init__(self, node: NodeProcess, name: str, *, has_replica: bool = True) -> None:
        super().__init__(node, name)
        self._has_replica = has_replica
        self.think_s = 0.5  # SCAN and KEYS visit every slot, which costs as much as hundreds of other commands
        self._added = self._unknown = 0

    def step(self) -> None:
        self.random.choice([self._scan, self._keys, self._add, self._add, self._server])()

    def _ask(self, *command: bytes) -> Any:
        for _, reply in self.exchange([command]):
            if not isinstance(reply, hiredis.ReplyError):
                return reply
            self.note_error(reply)
            return reply
        return ConnectionResetError()

    def _scan(self) -> None:
        cursor, found = b"0", set()
        while True:
            reply = self._ask(b"SCAN", cursor, b"MATCH", b"stay:*", b"COUNT", b"500")
            if isinstance(reply, Exception):
                return
            cursor = reply[0]
            found.update(reply[1])
            if cursor == b"0":
                break
        assert len(found) == CONSTANT_KEYS, f"a full SCAN found {len(found)} of {CONSTANT_KEYS} permanent keys"

    def _keys(self) -> None:
        reply = self._ask(b"KEYS", b"stay:*")
        assert isinstance(reply, Exception) or len(set(reply)) == len(reply) == CONSTANT_KEYS, "KEYS"

    def _add(self) -> None:
        reply = self._ask(b"INCRBYFLOAT", b"float:" + self.name.encode(), str(FLOAT_STEP).encode())
        if isinstance(reply, Exception):
            self._unknown += "not applied" not in str(reply)
            return
        times = float(reply) / FLOAT_STEP
        assert self._added < times <= self._added + self._unknown + 1, f"INCRBYFLOAT: {reply!r}"
        self._unknown -= int(times) - self._added - 1
        self._added = int(times)

    def _server(self) -> None:
        command = self.random.choice([each for each in SERVER_COMMANDS if self._has_replica or each[0] != b"DEBUG"])
        # The standalone port answers CLUSTER only for respkv's tools.
        if command[0] == b"CLUSTER" and self._ask(b"CLIENT", b"SETNAME", CLIENT_NAME.encode()) != b"OK":
            return
        reply = self._ask(*command)
        if isinstance(reply, Exception):
            return
        if command[0] == b"DBSIZE":
            assert reply >= CONSTANT_KEYS, f"DBSIZE {reply}"
        elif command[0] == b"MGET":
            assert reply == [b"here %d" % number for number in range(4)], f"MGET {reply}"
        elif command[0] == b"EXISTS":
            assert reply == 4, f"EXISTS {reply}"
