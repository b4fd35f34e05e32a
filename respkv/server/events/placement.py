"""Places an invalidation among the replies that its client has in flight.

Redis sends it directly after the reply to the client's own write. Behind all replies in flight, it could come a commit
later, and the client would meanwhile read its old copy. It therefore follows only the last command that may have
written the key, or may have read the value that it invalidates.

A read of a key that the client's own commands in flight may write starts after them (`count_ready`). It then follows
their invalidation, and the key is tracked again.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from respkv.commands.core.table import Spec, find, resolve, spec_keys
from respkv.reply import RespError
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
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


class Placement:
    """Places invalidations. It indexes the commands of a batch once, and keeps that index until `clear`."""

    def __init__(self) -> None:
        self._indexes: dict[PipelineBatch, tuple[dict[bytes | None, int], int]] = {}

    def clear(self) -> None:
        self._indexes.clear()

    def place(self, connection: Connection, key: bytes | None, data: bytes) -> bool:
        """Queues `data` ahead of some replies, or returns False. It invalidates `key`, or with None all keys."""
        queue = connection.reply_queue
        for index in reversed(range(len(queue))):
            entry = queue[index]
            if isinstance(entry, PushedMessages | _Interleaved):
                continue
            if isinstance(entry, PipelineBatch):
                if not (count := self._replies_before(entry, key)):
                    continue
                if count < len(entry.replies):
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
        return False

    def _replies_before(self, batch: PipelineBatch, key: bytes | None) -> int:
        """Returns the number of replies of `batch` up to that of its last command that may use `key`."""
        if batch not in self._indexes:
            by_argument: dict[bytes | None, int] = {}
            least = 0
            for count, args in enumerate(batch.commands[: len(batch.replies)], 1):
                if (spec := find(args[0])) is None or not _may_be_passed(spec):
                    least = count
                    continue
                by_argument.update(dict.fromkeys(args, count))
                if spec.kind == "data" and not spec.is_write:
                    by_argument[None] = count
            self._indexes[batch] = by_argument, least
        by_argument, least = self._indexes[batch]
        return max(least, by_argument.get(key, 0))


def count_ready(connection: Connection, commands: list[list[bytes]], *, only_flushes: bool) -> int:
    """Returns how many of a client's next `commands` precede the first read of a key that it may still be writing.

    A transaction with such a read waits from its MULTI on. With `only_flushes`, other writes do not count.
    """
    in_flight = list(_in_flight(connection))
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
        is_read = spec.is_readonly or spec.routing.uses_scripts
        if is_read and keys and index >= 0 and (None in written or not written.isdisjoint(keys)):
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


def _in_flight(connection: Connection) -> Iterator[list[bytes]]:
    for entry in connection.reply_queue:
        if isinstance(entry, PipelineBatch) and entry.pending:
            yield from entry.commands[: len(entry.replies)]
        elif isinstance(entry, CrossClientBatch) and entry.pending:
            yield entry.commands[entry.connections.index(connection)]


def _may_be_passed(spec: Spec) -> bool:
    """Whether the invalidation of a key that the command does not name may pass it. Not so for EXEC or HELLO."""
    if spec.kind == "server":
        return spec.name in ("echo", "ping", "publish", "spublish")
    return bool(spec.key_specs) and not (spec.routing.uses_scripts or spec.routing.may_block)
