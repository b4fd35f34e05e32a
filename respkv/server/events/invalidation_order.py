"""Places an invalidation among the replies that its client has in flight.

Redis sends it directly after the reply to the client's own write. Behind all replies in flight, it could come a commit
later, and the client would meanwhile read its old copy. It therefore follows the last command that may have read the
value that it invalidates, and then only the first one that writes the key.

A read of a key that the client's own commands in flight may write starts after them (`count_ready`). It then follows
their invalidation, and the key is tracked again. Likewise, a subscriber's commands start after its own script, and
so follow that script's messages (`count_through_script`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain
from typing import cast

from respkv.commands.core.table import Spec, find, resolve, spec_keys
from respkv.replies.reply import RespError
from respkv.resp.encoder import OK
from respkv.server.clients.batches import PipelineBatch, commands_of
from respkv.server.clients.connection import Connection
from respkv.server.clients.reply_queue import PushedMessages, QueuedReplies
from respkv.server.clients.reply_writer import DIRECT_BYTES


class _Interleaved(QueuedReplies):
    """Push messages between the replies of `batch`, which is the next entry of the reply queue.

    It takes the replies that precede its last message out of that batch. `messages` has them by the number of replies
    before them.
    """

    __slots__ = ("batch", "messages")

    def __init__(self, batch: PipelineBatch) -> None:
        super().__init__()
        self.batch = batch
        self.messages: dict[int, list[bytes]] = {}

    @property
    def pending(self) -> int:
        return self.batch.pending

    @pending.setter
    def pending(self, _count: int) -> None:
        """Does nothing, because no command is submitted with this entry."""

    @property
    def reply_bytes(self) -> int:
        return sum(len(data) for messages in self.messages.values() for data in messages)

    def encoded_for(self, connection: object) -> bytes | list[bytes]:
        batch, replies = self.batch, self.batch.replies
        chunks: list[bytes] = []
        start = 0
        for end, messages in sorted(self.messages.items()):
            batch.replies = replies[start:end]
            encoded = batch.encoded_for(connection)
            chunks += [encoded, *messages] if isinstance(encoded, bytes) else [*encoded, *messages]
            start = end
        batch.replies = replies[start:]
        return b"".join(chunks) if sum(map(len, chunks)) <= DIRECT_BYTES else chunks


class _KeyUses:
    """Which of a batch's commands use a key. The key None stands for any key in a read, and for all in a write.

    A position is the number of replies up to that of a command, or in a transaction up to that of its EXEC.

    Attributes:
        first_write: by key, the first write that no read follows.
        last_undeclared: the last command that may write keys without naming them.
        has_script: a command may read keys without naming them.
    """

    def __init__(self, commands: list[list[bytes]], replies: list[bytes]) -> None:
        self.first_write: dict[bytes | None, int] = {}
        self.last_undeclared = 0
        self.has_script = False
        self._last_read: dict[bytes | None, int] = {}
        self._last_opaque = 0  # a command that may read any key, or change the protocol
        queued: list[list[bytes]] | None = None
        for position, (args, reply) in enumerate(zip(commands, replies, strict=True), 1):
            name = args[0].lower()
            if queued is None and name == b"multi" and reply == OK:
                queued = []
            elif queued is None:
                self._add(position, args, has_failed=type(reply) is bytes and reply.startswith(b"-"))
            elif name in (b"exec", b"discard", b"reset"):
                for each in queued if name == b"exec" else [*queued, args]:
                    self._add(position, each)
                queued = None
            else:
                queued.append(args)
        for each in queued or ():  # EXEC may have been renamed
            self._add(len(commands), each)

    def last_read(self, key: bytes | None) -> int:
        return max(self._last_opaque, self._last_read.get(key, 0))

    def read_of(self, keys: set[bytes]) -> set[bytes]:
        return keys if self._last_opaque or self.has_script else cast("set[bytes]", self._last_read.keys() & keys)

    def _add(self, position: int, args: list[bytes], *, has_failed: bool = False) -> None:
        try:
            spec = resolve(args)
            keys = spec_keys(spec, args) if spec.kind == "data" else ()
        except RespError:
            if has_failed:
                return
            spec, keys = None, ()  # it may have been renamed
        if spec is None or spec.name in ("exec", "hello", "reset"):
            self._last_opaque = position
            self.first_write.clear()
            self.has_script = True
            return
        self.has_script |= _is_script(spec)
        if _may_read(spec, keys):
            for key in (*keys, None):
                self._last_read[key] = position
                if self.first_write.get(key, position) < position:
                    del self.first_write[key]
        if spec.is_write:
            for key in [None] if spec.routing.flushes else keys:
                self.first_write.setdefault(key, position)
            if spec.routing.uses_scripts or not keys:
                self.last_undeclared = position


class Placement:
    """Places invalidations. It indexes the commands of a batch once per loop iteration."""

    def __init__(self) -> None:
        self._uses: dict[tuple[Connection, QueuedReplies], _KeyUses] = {}

    def reading(self, connection: Connection, keys: set[bytes]) -> list[bytes]:
        """Returns those of `keys` that the client's unanswered commands may read."""
        return sorted(
            {key for entry in connection.reply_queue for key in self._uses_of(connection, entry).read_of(keys)}
        )

    def has_script(self, connection: Connection) -> bool:
        """Returns whether one of the client's unanswered commands may run a script."""
        return any(self._uses_of(connection, entry).has_script for entry in connection.reply_queue)

    def place(self, connection: Connection, key: bytes | None, data: bytes) -> bool:
        """Queues `data` ahead of some replies, or returns False. It invalidates `key`, or with None all keys."""
        if (found := self._find(connection, key)) is None:
            return False
        (index, count), queue = found, connection.reply_queue
        entry = queue[index]
        if isinstance(entry, PipelineBatch) and count < len(entry.replies):
            before = queue[index - 1] if index else None
            if not isinstance(before, _Interleaved):
                queue.insert(index, before := _Interleaved(entry))
            before.messages.setdefault(count, []).append(data)
            return True
        if index == len(queue) - 1:
            return False
        if not isinstance(after := queue[index + 1], PushedMessages):
            queue.insert(index + 1, after := PushedMessages())
        after.add(data)
        return True

    def _find(self, connection: Connection, key: bytes | None) -> tuple[int, int] | None:
        """Returns the reply that the invalidation follows, as an index of the reply queue and a position."""
        found = None
        is_subscriber = connection.session.subscriptions is not None  # the writer's earlier messages may be queued
        for index in reversed(range(len(connection.reply_queue))):
            uses = self._uses_of(connection, connection.reply_queue[index])
            read = uses.last_read(key)
            if key in uses.first_write:
                found = index, uses.first_write[key]
            elif found is None and (read or uses.last_undeclared) and not is_subscriber:
                found = index, max(read, uses.last_undeclared)
            if read:
                break
        return found

    def _uses_of(self, connection: Connection, entry: QueuedReplies) -> _KeyUses:
        if (uses := self._uses.get((connection, entry))) is None:
            if not self._uses:
                asyncio.get_running_loop().call_soon(self._uses.clear)
            commands = commands_of(connection, entry)
            replies = entry.replies if isinstance(entry, PipelineBatch) else [b""] * len(commands)
            uses = self._uses[connection, entry] = _KeyUses(commands, replies)
        return uses


def count_ready(connection: Connection, commands: list[list[bytes]], *, only_flushes: bool) -> int:
    """Returns how many of a client's next `commands` precede the first read of a key that it may still be writing.

    A transaction with such a read waits from its MULTI on. With `only_flushes`, other writes do not count.
    """
    in_flight = _in_flight(connection)
    if len(in_flight) + len(commands) == 1:
        return 1
    written: set[bytes | None] = set()  # None stands for any key
    writes = written  # a transaction's are collected separately until its EXEC
    multi_at = -1
    for index, args in enumerate(chain(in_flight, commands), -len(in_flight)):
        try:
            spec = resolve(args)
            keys = spec_keys(spec, args) if spec.kind == "data" else ()
        except RespError:
            continue
        if _may_read(spec, keys) and index >= 0 and (None in written or not written.isdisjoint(keys)):
            return index if multi_at < 0 else multi_at
        if spec.routing.flushes:
            writes.add(None)
        elif spec.is_write and not only_flushes:
            writes.update(keys)
        elif spec.name == "multi":
            writes, multi_at = set(), index
        elif spec.name in ("exec", "discard"):
            written.update([None] if writes is written else writes)  # its commands were queued in an earlier batch
            writes, multi_at = written, -1
    return len(commands)


def count_through_script(connection: Connection, commands: list[list[bytes]]) -> int:
    """Returns how many of a client's next `commands` follow none of its unfinished scripts."""
    in_flight = _in_flight(connection)
    for count, args in enumerate(chain(in_flight, commands), 1 - len(in_flight)):
        if (spec := find(args[0])) is not None and spec.routing.uses_scripts:
            return max(count, 0)
    return len(commands)


def _in_flight(connection: Connection) -> list[list[bytes]]:
    return [args for entry in connection.reply_queue if entry.pending for args in commands_of(connection, entry)]


def _may_read(spec: Spec, keys: Sequence[bytes]) -> bool:
    """Whether the client may cache the reply to a command that names `keys`."""
    return (spec.is_readonly and bool(keys)) or _is_script(spec)


def _is_script(spec: Spec) -> bool:
    """False for commands that only manage scripts, such as SCRIPT LOAD."""
    return spec.routing.uses_scripts and bool(spec.key_specs)
