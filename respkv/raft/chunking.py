"""Splits a command that is too large for one Raft entry into a sequence of entries.

Appending, sending, acknowledging and storing half a gigabyte at once would block all other work. A command larger than
`log_chunk_bytes` therefore becomes consecutive entries of one term, and only the last of them has an effect:

| entry | first byte | content                                                            |
| ----- | ---------- | ------------------------------------------------------------------ |
| chunk | 16         | at most `log_chunk_bytes` of the body                              |
| last  | 17         | the number of preceding chunks (u32, little endian), then the head |

If the command head is empty, the command body is an ordinary command. Otherwise the proposer defines the meaning of
both. The leader appends chunks as fast as its followers acknowledge them. If it loses leadership partway, the sequence
ends without its last entry and has no effect on any replica.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # an export decodes entries, and need not import PySyncObj
    from respkv.raft.log import Entry, ShardLog

# Limits on bytes, as multiples of the size of a full chunk:
UNCOMMITTED_CHUNKS = 16  # uncommitted in the leader's log
APPEND_CHUNKS = 4  # appended per call of `ChunkedAppend.advance`

PIECE = 16  # PySyncObj reserves the lowest values
LAST = 17
_CHUNK_MARK = bytes([PIECE])
_LAST_HEAD = Struct("<BI")
LAST_HEAD_BYTES = _LAST_HEAD.size


class Body:
    """The body of a large command: its `parts` in order and their `sizes`. Parts are produced only as they are
    appended."""

    def __init__(self, sizes: Sequence[int], parts: Iterable[bytes | memoryview]) -> None:
        self.sizes = sizes
        self._parts = parts

    def __iter__(self) -> Iterator[bytes | memoryview]:
        return iter(self._parts)


def _cut(parts: Iterable[bytes | memoryview], chunk_bytes: int) -> Iterator[memoryview]:
    """Yields the bytes of `parts` in slices of at most `chunk_bytes`, without copying."""
    for part in parts:
        view = memoryview(part)
        for start in range(0, len(view), chunk_bytes):
            yield view[start : start + chunk_bytes]


class ChunkedAppend:
    """Appends a large command to the leader's log, a few chunks at a time."""

    def __init__(self, body: Body, head: bytes, chunk_bytes: int) -> None:
        self._slices = _cut(body, chunk_bytes)
        self._chunk_bytes = chunk_bytes
        self._head = head
        self._count = self._left = sum(-(-size // chunk_bytes) for size in body.sizes)
        self._waiting: deque[tuple[int, int]] = deque()
        self._waiting_bytes = 0

    def last_index_after(self, index: int) -> int:
        """Returns the index of the command's last entry, given that the log ends at `index` before the first chunk."""
        return index + self._count + 1

    def advance(self, log: ShardLog, term: int, commit: int) -> tuple[bool, bool]:
        """Appends chunks up to `APPEND_CHUNKS` and `UNCOMMITTED_CHUNKS`.

        Returns (the command is complete, more can be appended now).
        """
        waiting = self._waiting
        budget, uncommitted_max = APPEND_CHUNKS * self._chunk_bytes, UNCOMMITTED_CHUNKS * self._chunk_bytes
        while waiting and waiting[0][0] <= commit:
            self._waiting_bytes -= waiting.popleft()[1]
        while self._left and budget > 0 and self._waiting_bytes < uncommitted_max:
            budget -= self._add_chunk(log, term)
        if self._left:
            return False, self._waiting_bytes < uncommitted_max
        self._add_last(log, term)
        return True, False

    def finish(self, log: ShardLog, term: int) -> None:
        """Appends all remaining chunks and the last entry, ignoring `APPEND_CHUNKS` and `UNCOMMITTED_CHUNKS`."""
        while self._left:
            self._add_chunk(log, term)
        self._add_last(log, term)

    def _add_chunk(self, log: ShardLog, term: int) -> int:
        chunk = _CHUNK_MARK + next(self._slices)
        self._left -= 1
        log.add(chunk, log[-1][1] + 1, term)
        self._waiting.append((log[-1][1], len(chunk)))
        self._waiting_bytes += len(chunk)
        return len(chunk)

    def _add_last(self, log: ShardLog, term: int) -> None:
        log.add(_LAST_HEAD.pack(LAST, self._count) + self._head, log[-1][1] + 1, term)


def chunks_before(log: ShardLog, entries: list[Entry], position: int, new_from: int) -> list[memoryview] | None:
    """Returns the chunks of the large command that ends at `entries[position]`, or None if they do not precede it.

    `entries` are consecutive. Those from position `new_from` on are about to be appended, and earlier chunks are read
    from `log`. No chunk can have been trimmed from it, because none is trimmed before its command is applied.
    """
    command, index, term = entries[position]
    base, first = log[0][1], entries[0][1]
    if len(command) < LAST_HEAD_BYTES:
        return None
    count: int = _LAST_HEAD.unpack_from(command)[1]
    if index - count <= base:
        return None
    chunks = []
    for number in range(index - count, index):
        chunk = entries[number - first] if number - first >= new_from else log[number - base]
        if chunk[0][0] != PIECE or chunk[2] != term:
            return None
        chunks.append(memoryview(chunk[0])[1:])
    return chunks


def ends_in_chunks(log: ShardLog, index: int, size_bytes: int) -> bool:
    """Returns whether the entries up to `index` end with at least `size_bytes` of consecutive chunks."""
    position = index - log[0][1]
    while size_bytes > 0 and position > 0 and (command := log[position][0])[0] == PIECE:
        size_bytes -= len(command)
        position -= 1
    return size_bytes <= 0


def collect(log: list[Entry], index: int) -> tuple[bytes, list[memoryview]]:
    """Returns the head and body of the large command whose last entry is `index`.

    Raises:
        ValueError: its chunks do not precede it, which cannot happen in a log written by a leader.
    """
    position = index - log[0][1]
    command, _, term = log[position]
    count = _LAST_HEAD.unpack_from(command)[1]
    chunks = log[position - count : position] if count < position else []
    if len(chunks) != count or any(chunk[0][0] != PIECE or chunk[2] != term for chunk in chunks):
        raise ValueError(f"entry {index} ends a large command whose {count} chunks do not precede it")
    return command[_LAST_HEAD.size :], [memoryview(chunk[0])[1:] for chunk in chunks]
