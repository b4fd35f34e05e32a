"""The replies of one connection that cannot be written yet, in the order of their commands."""

from __future__ import annotations

from collections import deque
from typing import Final

from respkv.shard.pipeline.callers import Caller

ENTRIES_MAX: Final = 64
COMMAND_BYTES_MAX: Final = 1 << 20


class QueuedReplies(Caller):
    """An entry of a reply queue: the replies to a batch of commands, or push messages.

    It is complete when `pending`, the number of results that it still waits for, is zero. `size` is the size of its
    commands in bytes. A batch with the commands of several clients is in the queue of each.

    Attributes:
        is_tentative: a client's last command in it is a tentative one, for which its later commands must wait.
        pending_messages: the part of `pending` that only waits for other nodes to confirm messages.
    """

    __slots__ = ("is_tentative", "pending_messages")

    def __init__(self, *, is_tentative: bool = False) -> None:
        super().__init__()
        self.is_tentative = is_tentative
        self.pending_messages = 0

    @property
    def command_bytes(self) -> int:
        """The bytes of the entry's commands that count against the connection's limit, `COMMAND_BYTES_MAX`."""
        return 0

    @property
    def reply_bytes(self) -> int:
        """The size of the replies or messages that the entry holds, if it belongs to a single connection."""
        return 0

    def reply_bytes_for(self, connection: object) -> int:
        """Returns the size of the replies or messages that the entry holds for `connection`."""
        return self.reply_bytes

    def encoded_for(self, connection: object) -> bytes | list[bytes]:
        """Returns the bytes to write to `connection`, as a list of chunks if they contain a large value."""
        raise NotImplementedError


class PushedMessages(QueuedReplies):
    """Push messages, such as Pub/Sub messages and invalidations, that wait for the replies before them."""

    __slots__ = ("_bytes", "_messages")

    def __init__(self) -> None:
        super().__init__()
        self._messages: list[bytes] = []
        self._bytes = 0

    def add(self, data: bytes) -> None:
        self._messages.append(data)
        self._bytes += len(data)

    @property
    def reply_bytes(self) -> int:
        return self._bytes

    def encoded_for(self, connection: object) -> bytes:
        return b"".join(self._messages)


class ReplyQueue(deque[QueuedReplies]):
    """The batches of one connection whose replies have not been written, oldest first.

    It is a deque so that the per-command emptiness test needs no Python call. `command_bytes` is the total size of the
    commands in flight.
    """

    __slots__ = ("command_bytes",)

    def __init__(self) -> None:
        super().__init__()
        self.command_bytes = 0

    def add(self, batch: QueuedReplies) -> bool:
        """Appends a batch. Returns whether the queue is now full, in which case the connection must pause."""
        self.append(batch)
        self.command_bytes += batch.size
        return len(self) >= ENTRIES_MAX or self.command_bytes > COMMAND_BYTES_MAX

    @property
    def has_room(self) -> bool:
        """Whether a paused connection may take further input."""
        return len(self) < ENTRIES_MAX // 2 and self.command_bytes <= COMMAND_BYTES_MAX

    def add_message(self, data: bytes) -> None:
        """Appends a push message to a queue that is not empty."""
        last = self[-1]
        if not isinstance(last, PushedMessages):
            self.append(last := PushedMessages())
        last.add(data)

    def pop_complete(self, connection: object) -> bytes | list[bytes] | None:
        """Removes the complete entries at the head and returns their bytes, or None if there are no such entries."""
        chunks: list[bytes] = []
        has_large_value = False
        while self and self[0].pending == 0:
            entry = self.popleft()
            self.command_bytes -= entry.command_bytes
            data = entry.encoded_for(connection)
            if isinstance(data, bytes):
                chunks.append(data)
            else:
                chunks += data
                has_large_value = True
        if not chunks:
            return None
        return chunks if has_large_value else b"".join(chunks)

    def reply_bytes_for(self, connection: object) -> int:
        """Returns the size of all replies and messages in the queue, which belongs to `connection`."""
        return sum(entry.reply_bytes_for(connection) for entry in self)

    @property
    def message_bytes(self) -> int:
        """The size of the push messages in the queue."""
        return sum(entry.reply_bytes for entry in self if isinstance(entry, PushedMessages))
