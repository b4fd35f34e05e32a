"""The cursors of FT.AGGREGATE on this node.

A *cursor* holds the complete result of an aggregation, so later writes, failovers and migrations do not change it. It
belongs to a user, and not to a connection. Its ID is random, so that another node, or this one after a restart, finds
no cursor with that ID.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from respkv.constants.tunables import Tunables
from respkv.replies import errors

if TYPE_CHECKING:
    from respkv.search.aggregate.paging import Pages

CURSORS_PER_INDEX_MAX: Final = 128
_ID_MAX: Final = 2**53 - 1  # the largest integer that is safe in JavaScript
_OVERHEAD_BYTES: Final = 2048


@dataclass(slots=True)
class Cursor:
    """`index` is the name or alias that was queried. `is_busy` is true during a read.

    `is_dropped` tells whether this node has seen the index dropped, even if it was then created again.
    """

    user: bytes
    index: bytes
    pages: Pages
    is_dropped: Callable[[], bool]
    is_busy: bool = False
    expiry: asyncio.TimerHandle | None = None


class Cursors:
    def __init__(self, tunables: Tunables) -> None:
        self._bytes_max = tunables.cursors_bytes_max
        self._by_id: dict[int, Cursor] = {}
        self.used_bytes = 0

    def add(self, cursor: Cursor) -> int:
        """Returns the cursor's ID. Raises RespError at a limit."""
        self._remove_dropped()
        remedy = "read cursors to their end, or delete them with FT.CURSOR DEL"
        if self._count(cursor.index) >= CURSORS_PER_INDEX_MAX:
            raise errors.generic(f"INDEX_CURSOR_LIMIT of {CURSORS_PER_INDEX_MAX} has been reached; {remedy}")
        if self.used_bytes + _size_bytes(cursor) > self._bytes_max:
            raise errors.generic(f"The cursors of this node would exceed {self._bytes_max} bytes; {remedy}")
        while (cursor_id := 1 + secrets.randbelow(_ID_MAX)) in self._by_id:
            pass
        self._by_id[cursor_id] = cursor
        self.used_bytes += _size_bytes(cursor)
        self.touch(cursor_id)
        return cursor_id

    def _remove_dropped(self) -> None:
        for cursor_id in [each for each, cursor in self._by_id.items() if cursor.is_dropped()]:
            self.remove(cursor_id)

    def _count(self, index: bytes) -> int:
        return sum(cursor.index == index for cursor in self._by_id.values())

    def statistics(self, index: bytes) -> dict[bytes, int]:
        self._remove_dropped()
        return {
            b"global_idle": sum(not cursor.is_busy for cursor in self._by_id.values()),
            b"global_total": len(self._by_id),
            b"index_capacity": CURSORS_PER_INDEX_MAX,
            b"index_total": self._count(index),
        }

    def find(self, cursor_id: int, user: bytes) -> Cursor | None:
        cursor = self._by_id.get(cursor_id)
        return cursor if cursor is not None and cursor.user == user else None

    def touch(self, cursor_id: int) -> None:
        """Restarts the idle time of a cursor, if it still exists."""
        if (cursor := self._by_id.get(cursor_id)) is not None:
            if cursor.expiry is not None:
                cursor.expiry.cancel()
            cursor.expiry = asyncio.get_running_loop().call_later(cursor.pages.idle_ms / 1000, self.remove, cursor_id)

    def remove(self, cursor_id: int) -> None:
        if (cursor := self._by_id.pop(cursor_id, None)) is not None:
            assert cursor.expiry is not None
            cursor.expiry.cancel()
            self.used_bytes -= _size_bytes(cursor)


def _size_bytes(cursor: Cursor) -> int:
    return cursor.pages.size_bytes + _OVERHEAD_BYTES
