"""Who waits for replies: what one read of a connection brought, and what the server itself asks of shards."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, cast

from respkv.commands.core.table import COMMANDS
from respkv.reply import LongBulk, Reply, RespError
from respkv.reply_limit import SCALARS, backlog_full, is_large, overflows, size_of
from respkv.resp.encoder import OK, encode, encode_collection, parts_of
from respkv.server.session.session import HEARD
from respkv.shard.pipeline.batcher import Caller

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection


class Burst(Caller):
    """Commands of any kind: `replies` in order, encoded; the reply at a place is that of the command there."""

    __slots__ = ("_written", "commands", "connection", "expected_bytes", "is_muted", "protocol", "replies")

    def __init__(self, connection: Connection, size: int, replies: list[bytes], commands: list[list[bytes]]) -> None:
        self.pending = 0
        self.expected_bytes = 0
        self._written = 0  # how many replies `_write_ready` has written and cleared
        self.size = size
        self.proposers = []
        self.connection = connection
        self.protocol = connection.session.protocol
        self.is_muted = connection.session.muted != HEARD
        self.replies = replies
        self.commands = commands

    @property
    def client(self) -> Connection:
        return self.connection

    def put(self, token: int, value: Reply) -> None:
        size = 0 if type(value) in SCALARS else size_of(value)
        large = size and is_large(size)
        if large and self._is_read(token) and overflows(undelivered_bytes(self.connection), size):
            value = backlog_full()
        if type(value) is RespError:
            self.connection.server.timekeeper.failed(self.commands[token], value)
        # A long one stands for itself until it is written.
        self.replies[token] = cast("bytes", value) if type(value) is LongBulk else encode(value, self.protocol)
        if large:
            self._write_ready()

    def _is_read(self, token: int) -> bool:
        spec = COMMANDS.get(self.commands[token][0].upper())
        return spec is not None and spec.is_readonly

    def _write_ready(self) -> None:
        """Writes the leading replies that are final, so that large ones do not pile up until the last has arrived.

        An OK may be the provisional reply of a plain SET, so nothing is written past it."""
        connection, start = self.connection, self._written
        if self.is_muted or not connection.waiting or connection.waiting[0] is not self:
            return
        ready = list(takewhile(lambda reply: reply not in (b"", OK), islice(self.replies, start, None)))
        if ready:
            self._written += len(ready)
            self.replies[start : self._written] = [b""] * len(ready)
            connection.write(parts_of(ready))

    def prepared(self, token: int, value: Reply, check: Callable[[], None]) -> Reply:
        return encode_collection(value, self.protocol, check)

    def fail(self, ok: bytes, error: RespError) -> None:
        line = encode(error, self.protocol)
        self.replies[:] = [line if reply is ok else reply for reply in self.replies]

    def expect(self, value_bytes: int) -> None:
        self.expected_bytes += value_bytes

    def done(self) -> None:
        self.connection.settled(self)

    def wire(self, connection: Connection | None = None) -> bytes | list[bytes]:
        """All replies; in parts if there is a long one among them."""
        if self.is_muted:
            return b""
        replies = self.replies
        try:
            return b"".join(replies)
        except TypeError:  # a `LongBulk` cannot be joined
            return list(parts_of(replies))


class Singles(Caller):
    """One command each of several clients that wait for nothing else, all to the same shard."""

    __slots__ = ("_protocols", "commands", "connections", "replies")

    def __init__(self) -> None:
        super().__init__()
        self.connections: list[Connection] = []
        self.commands: list[list[bytes]] = []
        self.replies: list[bytes] = []
        self._protocols: list[int] = []

    def add(self, connection: Connection, args: list[bytes]) -> None:
        self.connections.append(connection)
        self.commands.append(args)
        self._protocols.append(connection.session.protocol)
        self.size += sum(map(len, args))
        connection.waiting.append(self)

    def client_of(self, token: int) -> Connection:
        return self.connections[token]

    def put(self, token: int, value: Reply) -> None:
        if type(value) is RespError:
            self.connections[token].server.timekeeper.failed(self.commands[token], value)
        self.replies[token] = cast("bytes", value) if type(value) is LongBulk else encode(value, self._protocols[token])

    def prepared(self, token: int, value: Reply, check: Callable[[], None]) -> Reply:
        return encode_collection(value, self._protocols[token], check)

    def fail(self, ok: bytes, error: RespError) -> None:
        line = encode(error, 2)
        self.replies[:] = [line if reply is ok else reply for reply in self.replies]

    def done(self) -> None:
        server = self.connections[0].server
        server.wake()
        for connection, reply in zip(self.connections, self.replies, strict=True):
            waiting = connection.waiting
            is_next = len(waiting) == 1 and connection.reading and not (connection.closing or connection.half_closed)
            if is_next and type(reply) is bytes:
                waiting.clear()
                server.posted.append((connection, reply))
            else:
                server.finished(connection)

    def wire(self, connection: Connection) -> bytes | list[bytes]:
        """The reply to `connection`."""
        reply: Any = self.replies[self.connections.index(connection)]
        return reply if type(reply) is bytes else list(parts_of([reply]))


class Pushed(Caller):
    """Messages that answer no command and wait for the replies before them."""

    __slots__ = ("_messages", "size_bytes")

    def __init__(self) -> None:
        super().__init__()
        self._messages: list[bytes] = []
        self.size_bytes = 0

    def add(self, data: bytes) -> None:
        self._messages.append(data)
        self.size_bytes += len(data)

    def wire(self, connection: Connection) -> bytes:
        return b"".join(self._messages)


def reply_bytes(part: Caller) -> int:
    """The bytes of the replies or messages that an item of a connection's reply queue holds."""
    if isinstance(part, Burst):
        replies: list[Any] = part.replies  # a long one stands for itself
        return sum(reply.value_bytes if type(reply) is LongBulk else len(reply) for reply in replies)
    return part.size_bytes if isinstance(part, Pushed) else 0


def undelivered_bytes(connection: Connection) -> int:
    """The bytes in a connection's reply queue and in its transport's write buffer."""
    return connection.unsent_bytes + sum(map(reply_bytes, connection.waiting))


class Awaited(Caller):
    """Commands of the server itself. `over` is done when all `replies` are there, by token; errors are among them."""

    __slots__ = ("over", "replies")

    def __init__(self, size: int = 0) -> None:
        super().__init__(size)
        self.over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.replies: dict[int, Reply] = {}

    def put(self, token: int, value: Reply) -> None:
        self.replies[token] = value

    def fail(self, ok: bytes, error: RespError) -> None:
        """`put` was given the error."""

    def done(self) -> None:
        if not self.over.done():  # nobody waits any more
            self.over.set_result(None)
