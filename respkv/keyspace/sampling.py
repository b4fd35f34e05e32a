"""`CachedSample`: lets frequent callers, such as clients that send INFO on connecting, share one sample of the keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

AGE_MS_MAX: Final = 1000
_DRIFT: Final = 1 / 64  # the change in the number of keys that makes a sample obsolete


class CachedSample:
    """A cached sample of up to `size` keys, holding one integer per key, such as its expiry or its length.

    It is reused for up to `AGE_MS_MAX` if the key count is stable.

    A sample that covers all keys gives exact results, and is therefore never reused.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._values: list[int] = []
        self._count = self._taken_ms = 0

    def get(self, count: int, now_ms: int, take: Callable[[int], list[int]]) -> list[int]:
        """Returns the sample, given the total number of keys `count`. Calls `take(size)` if a new one is needed."""
        is_recent = 0 <= now_ms - self._taken_ms < AGE_MS_MAX and abs(count - self._count) <= count * _DRIFT
        if count <= self._size or not is_recent:
            self._values, self._count, self._taken_ms = take(self._size), count, now_ms
        return self._values
