"""The latest published messages of one source, which a node keeps in memory for the nodes that may lack them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Generic, TypeVar

_T = TypeVar("_T")

KEPT_BYTES_MAX: Final = 4 << 20  # they travel as one peer message, which must not be a large one
_ITEM_BYTES: Final = 100  # the estimated overhead of an item

Logged = tuple[int, int, bytes]
"""The index and the term of a log entry, and its encoded messages (`respkv.server.events.replay`)."""
LOGGED_KEEP_S: Final = 10.0  # outlasts a silent link and an election


class RecentMessages(Generic[_T]):
    """Keeps items for `keep_s` seconds by the clock `now`. Each has a position, which grows.

    Attributes:
        after: no item with a higher position is missing.
    """

    def __init__(self, after: int, keep_s: float, now: Callable[[], float]) -> None:
        self.after = after
        self._keep_s = keep_s
        self._now = now
        self._items: deque[tuple[float, int, int, _T]] = deque()  # each after its time, position and size
        self._bytes = 0

    def add(self, position: int, item: _T, size_bytes: int) -> None:
        self._items.append((self._now(), position, size_bytes + _ITEM_BYTES, item))
        self._bytes += size_bytes + _ITEM_BYTES
        self.trim()

    def current(self) -> tuple[int, list[_T]]:
        """Returns `after` and the items, oldest first."""
        self.trim()
        return self.after, [each[-1] for each in self._items]

    def trim(self) -> None:
        """Drops the items that are too old or too many. Call it periodically."""
        items = self._items
        while items and (self._bytes > KEPT_BYTES_MAX or items[0][0] < self._now() - self._keep_s):
            _, self.after, size_bytes, _ = items.popleft()
            self._bytes -= size_bytes
