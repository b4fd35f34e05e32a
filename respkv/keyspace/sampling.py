"""`CachedSample`: lets frequent callers, such as clients that send INFO on connecting, share one sample of the keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

AGE_MS_MAX: Final = 1000
QUIET_AGE_MS_MAX: Final = 60_000
_RECORD_BYTES: Final = 32  # of a small write
_DRIFT: Final = 1 / 64  # the change in the number of keys that makes a sample obsolete


class CachedSample:
    """A cached sample of up to `size` keys, holding one integer per key, such as its expiry or its length.

    It is reused while nothing is written. If it covers all keys, it is exact, and any write ends that. Otherwise it
    lasts for `AGE_MS_MAX` if the key count is stable, or for `QUIET_AGE_MS_MAX` after fewer writes than it has keys.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._values: list[int] = []
        self._count = self._taken_ms = self._written_bytes = 0

    def get(self, count: int, now_ms: int, written_bytes: int, take: Callable[[int], list[int]]) -> list[int]:
        """Returns the sample of `count` keys, given the engine's `written_bytes`. `take(size)` takes a new one."""
        if self._is_obsolete(count, now_ms - self._taken_ms, written_bytes - self._written_bytes):
            self._values = take(self._size)
            self._count, self._taken_ms, self._written_bytes = count, now_ms, written_bytes
        return self._values

    def _is_obsolete(self, count: int, age_ms: int, new_bytes: int) -> bool:
        if abs(count - self._count) > count * _DRIFT:
            return True
        is_partial = len(self._values) < min(count, self._size)  # as after a cold read
        if not (new_bytes or is_partial):
            return False
        is_quiet = new_bytes < self._size * _RECORD_BYTES and not is_partial
        return count <= self._size or not 0 <= age_ms < (QUIET_AGE_MS_MAX if is_quiet else AGE_MS_MAX)
