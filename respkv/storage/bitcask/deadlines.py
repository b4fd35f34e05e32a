"""An index of a shard's keys by expiry time, for active expiry and exact key counts.

The engine's `expires` (key to deadline) is authoritative. `Deadlines` is notified when a deadline is set, but not when
one is replaced or removed, so it checks each entry against `expires` when the entry falls due.

Keys are grouped in lists by the second in which they expire, and only the current second is sorted. When more than
three quarters of the entries are stale, each new deadline also cleans part of a list.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from respkv.storage.delta import expiry_of
from respkv.storage.record import CLEAR_FIELD

_SECOND_BITS: Final = 10  # a "second" here is 1024 ms
_SLACK: Final = 1000  # stale entries that are tolerated without cleaning
_CLEANED_AT_ONCE: Final = 2000
_SECONDS_SAMPLED: Final = 1000


class Deadlines:
    """Indexes `expires`, a mapping from key to Unix milliseconds that the caller keeps up to date."""

    def __init__(self, expires: Mapping[bytes, int]) -> None:
        self._expires = expires
        self._keys: dict[int, list[bytes]] = {}  # by second
        self._seconds: list[int] = []  # a heap of the seconds in `_keys`
        self._entries = 0  # the number of entries in all lists
        self._near: list[tuple[int, bytes]] = []  # a heap of the entries that expire in the current second
        self._due: dict[bytes, int] = {}
        self._to_clean: list[int] = []  # seconds; the last one is being cleaned
        self._cleaned: list[bytes] = []  # the live entries found in that second so far
        self.add_all(expires, expires.values())

    def add_all(self, keys: Iterable[bytes], deadlines: Iterable[int]) -> None:
        """Indexes deadlines that were just set in `expires`."""
        by_second, count = self._keys, 0
        for key, at_ms in zip(keys, deadlines, strict=True):
            second = at_ms >> _SECOND_BITS
            count += 1
            if second in by_second:
                by_second[second].append(key)
            else:
                by_second[second] = [key]
                heappush(self._seconds, second)
        self._entries += count
        if self._entries > 4 * len(self._expires) + _SLACK:
            self._clean(2 * count)

    def add_records(self, keys: Sequence[bytes], fields: Sequence[int]) -> None:
        """Indexes the expiries among the records of one commit. `fields` is `Columns.fields`."""
        if min(fields) > 0:
            self.add_all(keys, fields)
            return
        expiring = [(key, expiry_of(field)) for key, field in zip(keys, fields, strict=True) if field > CLEAR_FIELD]
        expiring = [(key, at_ms) for key, at_ms in expiring if at_ms]
        self.add_all([key for key, _ in expiring], [at_ms for _, at_ms in expiring])

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        """Returns up to `limit` keys that expire at or before `now_ms`. A key is returned again until it is deleted."""
        self._advance(now_ms)
        expires = self._expires
        found: list[bytes] = []
        stale: list[bytes] = []
        for key, at_ms in self._due.items():
            if at_ms > now_ms or expires.get(key) != at_ms:
                stale.append(key)
            elif len(found) < limit:
                found.append(key)
            else:
                break
        self._drop(stale)
        return found

    def due_keys(self, now_ms: int) -> Iterable[bytes]:
        """All keys whose deadline is at or before `now_ms`. Valid until the next call."""
        self._advance(now_ms)
        expires = self._expires
        self._drop([key for key, at_ms in self._due.items() if at_ms > now_ms or expires.get(key) != at_ms])
        return self._due.keys()

    def sample(self, wanted: int, rng: random.Random) -> list[bytes]:
        """Random keys that have a deadline; fewer than `wanted` if many entries are stale."""
        seconds = self._seconds
        if len(seconds) > _SECONDS_SAMPLED:
            seconds = [seconds[rng.randrange(len(seconds))] for _ in range(_SECONDS_SAMPLED)]
        if not self._entries:
            return []
        weights = [len(self._keys[second]) for second in seconds]
        chosen = [(second, rng.choice(self._keys[second])) for second in rng.choices(seconds, weights, k=wanted)]
        return [key for second, key in chosen if self._expires.get(key, -1) >> _SECOND_BITS == second]

    def _advance(self, now_ms: int) -> None:
        """Moves keys that have fallen due to `_due`."""
        due, near, expires, seconds = self._due, self._near, self._expires, self._seconds
        now = now_ms >> _SECOND_BITS
        while seconds and seconds[0] <= now:
            second = heappop(seconds)
            keys = self._keys.pop(second)
            self._entries -= len(keys)
            if self._to_clean and self._to_clean[-1] == second:
                keys += self._cleaned
                self._entries -= len(self._cleaned)
                self._to_clean.pop()
                self._cleaned = []
            if second < now:
                due.update({key: expires[key] for key in keys if expires.get(key, -1) >> _SECOND_BITS == second})
            else:
                near += {(expires[key], key) for key in keys if expires.get(key, -1) >> _SECOND_BITS == second}
                heapify(near)
        while near and near[0][0] <= now_ms:
            at_ms, key = heappop(near)
            if expires.get(key) == at_ms:
                due[key] = at_ms

    def _drop(self, stale: list[bytes]) -> None:
        """Removes keys from `_due` whose deadline has changed, or is in the future because the clock went back."""
        for key in stale:
            at_ms = self._due.pop(key)
            if self._expires.get(key) == at_ms:
                heappush(self._near, (at_ms, key))

    def _clean(self, count: int) -> None:
        """Examines up to `count` entries and drops the stale ones."""
        count = min(count, _CLEANED_AT_ONCE)
        if not self._to_clean:
            self._to_clean = list(self._keys)
        second = self._to_clean[-1]
        keys = self._keys.get(second, [])
        part = keys[-count:]
        del keys[-count:]
        live = [key for key in dict.fromkeys(part) if self._expires.get(key, -1) >> _SECOND_BITS == second]
        self._cleaned += live
        self._entries -= len(part) - len(live)
        if not keys:
            keys += self._cleaned
            self._to_clean.pop()
            self._cleaned = []
