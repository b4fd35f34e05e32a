"""One pending read, and the reading of large values in pieces (`respkv.shard.pipeline.reading.reads`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from itertools import groupby, islice
from operator import attrgetter
from typing import Any

from respkv.replies.reply import LargeBulk, Reply
from respkv.replies.reply_limit import overflows
from respkv.shard.pipeline.batching.backlog import Backlog
from respkv.shard.pipeline.callers import Caller, finish
from respkv.storage.engine import LargeValueReader
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch

READ_PIECES = 4  # pieces of a large value, 1 MiB each, that are read per loop iteration


@dataclass(slots=True, eq=False)
class Read:
    """A read that could not be answered immediately."""

    caller: Caller
    sender: object  # see `Caller.senders`
    token: int
    args: list[bytes]
    asked_at: float  # the time of its arrival
    deadline: float
    slot_epoch: int
    ticket: float  # see `respkv.raft.confirmation`; `NEVER` if its request has confirmed the leader
    vouched: int  # `Locks.vouched` at its arrival
    deferred_at: int = -1  # the applied index at which it last had to wait for an entry in flight
    retry_at: float = 0.0  # after its large value was corrupt
    fetch: Fetch | None = None  # the last one for which it has waited
    is_paced: bool = False  # it was queued behind cold reads
    cold_attempts: int = 0
    has_lost_leader: bool = False  # a leader may have failed while it had this read
    is_separate: bool = False  # it is forwarded without the reads of other clients

    def answer(self, value: Reply) -> None:
        self.caller.put(self.token, value)
        finish(self.caller)

    def leave_shared_caller(self) -> None:
        """Gives it a caller of its client alone, because all callers of a batch wait for the batch's outcome."""
        former = self.caller
        self.caller, self.token = former.separate(self.token)
        self.caller.pending += 1
        finish(former)


class ReadResult(Enum):
    """The result of trying to answer a read from the applied state."""

    HANDLED = auto()
    DEFERRED = auto()  # it must be repeated after an entry in flight is applied, or its data is fetched
    NEEDS_LOG = auto()
    TAKEN_BACK = auto()  # its caller will submit it again, with its later reads


def by_epoch(reads: list[Read]) -> list[list[Read]]:
    """Splits `reads` wherever the slot epoch changes."""
    return [list(group) for _, group in groupby(reads, attrgetter("slot_epoch"))]


def by_sender(reads: Iterable[Read]) -> list[list[Read]]:
    groups: dict[Any, list[Read]] = {}
    for read in reads:
        groups.setdefault(read.sender, []).append(read)
    return list(groups.values())


class LargeReads:
    """Serves GETs of large values one after the other, a few 1 MiB pieces per event loop iteration.

    Args:
        on_corruption: called with a read whose value turns out to be corrupt.
    """

    def __init__(self, backlog: Backlog, on_corruption: Callable[[Read, Damaged], None]) -> None:
        self._backlog = backlog
        self._on_corruption = on_corruption
        self._reads: list[tuple[Read, LargeValueReader]] = []
        self.senders: list[object] = []  # of `_reads`
        self._current: tuple[int, Iterator[bytes]] | None = None  # its position in `_reads`, and its further pieces
        self._parts: list[bytes] = []

    def __bool__(self) -> bool:
        return bool(self._reads)

    def add(self, read: Read, value: LargeValueReader) -> None:
        self._reads.append((read, value))
        self.senders.append(read.sender)

    def advance(self) -> bool:
        """Reads the next pieces of a value, and answers its GET once it is complete. Returns False if all must wait."""
        if self._current is None:
            self._current = self._next()
        if self._current is None:
            return False
        at, pieces = self._current
        read, value = self._reads[at]
        corruption: Damaged | None = None
        try:
            self._parts += islice(pieces, READ_PIECES)
        except Damaged as error:
            corruption = error
        if corruption is None and sum(map(len, self._parts)) < value.value_bytes:
            return True
        parts, self._parts, self._current = self._parts, [], None
        del self._reads[at], self.senders[at]
        if corruption is not None:
            self._on_corruption(read, corruption)
        else:
            read.answer(LargeBulk(value.value_bytes, parts))
        return True

    def _next(self) -> tuple[int, Iterator[bytes]] | None:
        """Selects the oldest read, except those of a node whose link has no room for its oldest value.

        That node may have a large value in each of its requests, and a link that buffers too much is closed.
        """
        full = set()
        for at, (read, value) in enumerate(self._reads):
            client = read.caller.client_of(read.token)
            if not isinstance(client, str):
                return at, iter(value)
            if client not in full and not overflows(self._backlog.undelivered_bytes(client), value.value_bytes):
                return at, iter(value)
            full.add(client)
        return None
