"""The expiries of a Bitcask's keys, and the search for those that are due.

A key's *deadline* is its expiry time. Each bucket has a table from key to deadline: a dict, or a view of the bucket's
packed table. Nothing else is stored per key. Renewing or removing a deadline therefore leaves nothing behind, and
there is no index to rebuild.

Due keys are found through lower bounds on the earliest deadline: one for each *block* of 128 buckets, one for each
bucket, and one for each large leaf. A write can only lower a bound. When a bound has passed, the keys under it are
examined and the bound becomes exact again. A large leaf also remembers its earliest keys (`_Front`), so that it is
examined in full only after those have expired.

When many keys are due, each bucket remembers their number, so that the next count examines only the changed buckets.
"""

from __future__ import annotations

import random
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, repeat
from math import isqrt
from operator import contains, le, mul
from typing import Any, Final

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.storage.bitcask.packed import LeafExpiries, PackedExpiries
from respkv.storage.bitcask.packed_leaf import select
from respkv.storage.bitcask.table import SHRINK_AT, Positions, leaves_of, shrink

_NEVER: Final = 1 << 62
_COUNTED: Final = 1 << 64
"""The horizon of a bucket whose due keys were counted. Any new deadline reaches `lower_bounds`, which resets it."""
# The work of a search is counted in deadlines examined.
_LEAF_WORK: Final = 32  # the fixed cost of visiting a leaf
_WORK_PER_KEY: Final = 64  # allowed in addition for each key that the caller asks for
_COUNT_STEP_WORK: Final = 5000
_NO_KEYS: Final[dict[bytes, int]] = {}  # shared by all buckets without expiries, and never written

_Leaf = dict[bytes, int] | LeafExpiries


def _before(leaf: _Leaf, end_ms: int) -> dict[bytes, int]:
    """Returns the deadlines of `leaf` that are before `end_ms`."""
    if isinstance(leaf, dict):
        return {key: at_ms for key, at_ms in leaf.items() if at_ms < end_ms}
    return leaf.before(end_ms)


def _work_of(leaf: _Leaf) -> int:
    """The work of one pass over `leaf`. In a packed leaf, it includes the keys without a deadline."""
    return len(leaf) if isinstance(leaf, dict) else leaf.rows


class _Front:
    """The keys of one leaf that expire first.

    Attributes:
        keys: includes every key of the leaf whose deadline is before `horizon_ms`.
        earliest_ms: no deadline in the leaf is before this time.
    """

    __slots__ = ("_keys_max", "earliest_ms", "horizon_ms", "keys")

    def __init__(self, keys_max: int) -> None:
        self._keys_max = keys_max
        self.keys: dict[bytes, None] = {}
        self.earliest_ms = self.horizon_ms = 0

    def add(self, key: bytes, at_ms: int) -> None:
        """Adds `key`, whose deadline `at_ms` is before `horizon_ms`. If that makes too many keys, all are dropped, and
        the next search examines the whole leaf."""
        self.earliest_ms = min(self.earliest_ms, at_ms)
        self.keys[key] = None
        if len(self.keys) > self._keys_max:
            self.keys, self.horizon_ms = {}, self.earliest_ms

    def due(self, leaf: _Leaf, now_ms: int) -> dict[bytes, int]:
        """Returns the deadlines of `leaf` that are due, and updates `keys`, `earliest_ms` and `horizon_ms`."""
        if now_ms < self.horizon_ms:
            near = {key: at_ms for key in self.keys if (at_ms := leaf.get(key, _NEVER)) < self.horizon_ms}
        else:
            later = sorted([at_ms for at_ms in leaf.values() if at_ms > now_ms])
            size = isqrt(len(leaf))
            self.horizon_ms = later[size] if size < len(later) else _NEVER
            near = _before(leaf, self.horizon_ms)
        self.earliest_ms = min(near.values(), default=self.horizon_ms)
        if len(near) > self._keys_max:
            self.keys, self.horizon_ms = {}, self.earliest_ms
        else:
            self.keys = dict.fromkeys(near)
        return _before(near, now_ms + 1)


class _DueCounts:
    """By bucket: `due` of its `sizes` deadlines are due from `since_ms` until before `until_ms`.

    These are arrays because an object per bucket would cost several CPU cache misses in each count.
    """

    def __init__(self, buckets: int) -> None:
        self.due, self.sizes, self.since_ms, self.until_ms = (array("q", [0]) * buckets for _ in range(4))


class Deadlines:
    """The deadlines, in Unix milliseconds, of the keys in `buckets` buckets. Implements `ExpiryIndex`, the storage
    engine's interface for finding expired keys.

    The deadlines of a packed table are written with its entries. Its writer updates `count`, and calls `lower_bounds`.

    Attributes:
        tables: the deadlines by bucket. Callers must not modify them.
        count: the number of keys that have a deadline.
        horizons_ms: by bucket, the time from which on a deadline affects none of its bounds and fronts.
        work: the work that all searches have done, in deadlines examined.
    """

    def __init__(self, buckets: int, tunables: Tunables = DEFAULT_TUNABLES) -> None:
        self._block_buckets = tunables.deadline_block_buckets
        self._small_leaf_keys = tunables.deadline_small_leaf_keys
        self._front_keys_max = tunables.deadline_front_keys_max
        self._search_work = tunables.deadline_search_work
        self.tables: list[Any] = [_NO_KEYS] * buckets  # each a dict or `PackedExpiries`
        self.count = 0
        self.work = 0
        self._earliest_ms = [_NEVER] * buckets
        self._block_earliest_ms = [_NEVER] * -(-buckets // self._block_buckets)
        self._overall_earliest_ms = _NEVER
        self.horizons_ms = [_NEVER] * buckets
        self._fronts: dict[int, dict[int, _Front]] = {}  # by bucket, then by the lowest hash of the leaf
        self._due_counts: _DueCounts | None = None

    # --- writing

    def set_all(self, buckets: Sequence[int], keys: Iterable[bytes], deadlines: Iterable[int]) -> None:
        """Sets the deadline of each key, in order. A deadline of 0 removes it."""
        tables, horizons_ms, count = self.tables, self.horizons_ms, self.count
        select(tables, buckets)  # loads the tables into the CPU cache faster than the loop below would
        for bucket, key, at_ms in zip(buckets, keys, deadlines, strict=True):
            table = tables[bucket]
            if not at_ms:
                if table.pop(key, None):
                    count -= 1
                    if len(table) in SHRINK_AT:
                        shrink(table)
                continue
            size = len(table)
            if not size:
                table = tables[bucket] = {}
                self._fronts.pop(bucket, None)
            table[key] = at_ms
            count += len(table) - size
            if at_ms < horizons_ms[bucket]:
                self.lower_bounds(bucket, key, at_ms)
        self.count = count

    def set_in_bucket(self, bucket: int, keys: Sequence[bytes], deadlines: Sequence[int]) -> None:
        """Like `set_all`, but faster for many keys of one bucket."""
        table, earliest_ms = self.tables[bucket] or {}, min(deadlines)
        if not earliest_ms or bucket in self._fronts:
            if table or any(deadlines):
                self.set_all([bucket] * len(keys), keys, deadlines)
            return
        size = len(table)
        table.update(zip(keys, deadlines, strict=True))
        self.count += len(table) - size
        self.tables[bucket] = table
        self.lower_bounds(bucket, keys[deadlines.index(earliest_ms)], earliest_ms)

    def remove(self, bucket: int, key: bytes) -> None:
        table = self.tables[bucket]
        if table.pop(key, None):
            self.count -= 1
            if len(table) in SHRINK_AT:
                shrink(table)

    def remove_all(self, buckets: Sequence[int], keys: Sequence[bytes]) -> None:
        """Removes the deadline of each key that has one."""
        if self.count:
            for index in compress(range(len(keys)), map(contains, select(self.tables, buckets), keys)):
                self.remove(buckets[index], keys[index])

    def clear(self, buckets: range) -> list[dict[bytes, Any]]:
        """Removes the deadlines of `buckets`, and returns the dicts that held them, for the caller to free."""
        span = slice(buckets.start, buckets.stop)
        tables = list(filter(None, self.tables[span]))
        self.count -= sum(map(len, tables))
        leaves = [table for table in tables if isinstance(table, dict)]
        self.tables[span] = [_NO_KEYS] * len(buckets)
        self._earliest_ms[span] = self.horizons_ms[span] = [_NEVER] * len(buckets)
        for bucket in list(filter(self._fronts.__contains__, buckets)):
            leaves += [front.keys for front in self._fronts.pop(bucket).values()]
        return leaves

    def replace(self, bucket: int, table: PackedExpiries) -> None:
        """Replaces the dict of `bucket` with `table`."""
        self.count += len(table) - len(self.tables[bucket])
        self.tables[bucket] = table
        self._fronts.pop(bucket, None)
        earliest_ms = min([min(leaf.values(), default=_NEVER) for leaf in table.leaves])
        self.lower_bounds(bucket, b"", earliest_ms)

    def lower_bounds(self, bucket: int, key: bytes, at_ms: int) -> None:
        """Lets searches find `key`, which got a deadline before the horizon of its bucket."""
        if at_ms < self._earliest_ms[bucket]:
            self._earliest_ms[bucket] = at_ms
            block = bucket // self._block_buckets
            if at_ms < self._block_earliest_ms[block]:
                self._block_earliest_ms[block] = at_ms
                self._overall_earliest_ms = min(self._overall_earliest_ms, at_ms)
        fronts = self._fronts.get(bucket)
        if fronts is None:
            self.horizons_ms[bucket] = self._earliest_ms[bucket]
            return
        if self.horizons_ms[bucket] == _COUNTED:
            self.horizons_ms[bucket] = _NEVER
        table = self.tables[bucket]
        front = fronts.get(0 if isinstance(table, dict) else table.table.starts[table.table.index_of(key)])
        if front is not None and at_ms < front.horizon_ms:
            front.add(key, at_ms)

    # --- searching

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        """Returns up to `limit` keys that expire at or before `now_ms`. Its work is bounded, so it may miss some."""
        found: dict[bytes, int] = {}
        work_max = self.work + self._search_work + _WORK_PER_KEY * limit
        for due in self._search(range(len(self.tables)), now_ms):
            found.update(due)
            if len(found) >= limit or self.work >= work_max:
                break
        return sorted(found, key=found.__getitem__)[:limit]

    def due_in(self, buckets: range, now_ms: int) -> Iterator[list[bytes]]:
        """Yields all keys of `buckets` that expire at or before `now_ms`, one leaf at a time."""
        return map(list, self._search(buckets, now_ms))

    def count_due(self, buckets: range, now_ms: int, check: Callable[[], None]) -> int:
        """The number of keys that `due_in` yields. It starts with a search, which also raises outdated bounds."""
        count, work_max = 0, self.work + _COUNT_STEP_WORK
        for due in self._search(buckets, now_ms):
            count += len(due)
            if self.work >= work_max:
                return sum(self.count_due_by_bucket(buckets, now_ms, check))
        return count

    def count_due_by_bucket(self, buckets: range, now_ms: int, check: Callable[[], None]) -> Iterator[int]:
        """The number of due keys in each of `buckets`. It does not touch the keys themselves."""
        known = self._due_counts = self._due_counts or _DueCounts(len(self.tables))
        span, unchecked = slice(buckets.start, buckets.stop), 0
        may_be_due = list(map(le, self._earliest_ms[span], repeat(now_ms)))
        columns = self.tables, self.horizons_ms, known.sizes, known.since_ms, known.until_ms
        rows: Iterator[Any] = zip(buckets, *(column[span] for column in columns), strict=True)
        due_counts = known.due[span]  # a copy, because a read may count for another time during `check`
        for bucket, table, horizon_ms, size, since_ms, until_ms in compress(rows, may_be_due):
            if horizon_ms == _COUNTED and since_ms <= now_ms < until_ms and size == len(table):
                continue
            count, since_ms, until_ms = 0, 0, _NEVER
            for leaf in (table,) if type(table) is dict else table.leaves:
                times = sorted(leaf.values())
                due = bisect_right(times, now_ms)
                count += due
                if due and times[due - 1] > since_ms:
                    since_ms = times[due - 1]
                if due < len(times) and times[due] < until_ms:
                    until_ms = times[due]
                unchecked += _LEAF_WORK + len(times)
                if unchecked >= _COUNT_STEP_WORK:
                    unchecked = 0
                    check()
            due_counts[bucket - buckets.start] = known.due[bucket] = count
            known.sizes[bucket], known.since_ms[bucket], known.until_ms[bucket] = len(table), since_ms, until_ms
            self.horizons_ms[bucket] = _COUNTED
        return map(mul, due_counts, may_be_due)

    def estimate_due(self, buckets: range, now_ms: int) -> int:
        """The number of keys that `due_in` yields, or an estimate from a sample if counting them is too much work."""
        count, work_max = 0, self.work + self._search_work
        for due in self._search(buckets, now_ms):
            count += len(due)
            if self.work >= work_max:
                return max(count, self._extrapolate_due(buckets, now_ms))
        return count

    def _extrapolate_due(self, buckets: range, now_ms: int) -> int:
        leaves = leaves_of(self.tables[buckets.start : buckets.stop])
        total = sum(map(len, leaves))
        stride = 1 + sum(map(_work_of, leaves)) // self._search_work
        sampled = [at_ms for leaf in leaves[::stride] for at_ms in leaf.values()]
        return total * sum(map(now_ms.__ge__, sampled)) // max(1, len(sampled))

    def _search(self, buckets: range, now_ms: int) -> Iterator[dict[bytes, int]]:
        """Yields the due deadlines of each leaf whose lower bound is at or before `now_ms`. The blocks with the
        earliest bounds come first.

        The bounds are valid at every yield, so the caller may stop there or start another search.
        """
        if not self.count or now_ms < self._overall_earliest_ms:
            return
        block_earliest_ms, earliest_ms, tables = self._block_earliest_ms, self._earliest_ms, self.tables
        covering = range(buckets.start // self._block_buckets, -(-buckets.stop // self._block_buckets))
        blocks = [block for block in covering if block_earliest_ms[block] <= now_ms]
        for block in sorted(blocks, key=block_earliest_ms.__getitem__):
            start, stop = block * self._block_buckets, (block + 1) * self._block_buckets
            for bucket in compress(range(start, stop), map(now_ms.__ge__, earliest_ms[start:stop])):
                if bucket not in buckets:
                    continue
                table = tables[bucket]
                if type(table) is dict and len(table) <= self._small_leaf_keys:  # most are, and need no generator
                    yield self._search_small(bucket, table, len(table), now_ms)
                else:
                    yield from self._search_bucket(bucket, now_ms)
            block_earliest_ms[block] = min(earliest_ms[start:stop])
        if blocks:
            self._overall_earliest_ms = min(block_earliest_ms)

    def _search_small(self, bucket: int, leaf: _Leaf, work: int, now_ms: int) -> dict[bytes, int]:
        """Returns the due deadlines of a bucket whose only leaf is too small for a front."""
        self.work += _LEAF_WORK + work
        self._fronts.pop(bucket, None)
        earliest_ms = min(leaf.values()) if leaf else _NEVER  # `default` would double the time of `min`
        self._earliest_ms[bucket] = self.horizons_ms[bucket] = earliest_ms
        return _before(leaf, now_ms + 1) if earliest_ms <= now_ms else {}

    def _search_bucket(self, bucket: int, now_ms: int) -> Iterator[dict[bytes, int]]:
        table = self.tables[bucket]
        leaves: dict[int, _Leaf] = (
            {0: table} if isinstance(table, dict) else dict(zip(table.table.starts, table.leaves, strict=True))
        )
        if len(leaves) == 1 and (work := _work_of(leaves[0])) <= self._small_leaf_keys:
            yield self._search_small(bucket, leaves[0], work, now_ms)
            return
        fronts = self._fronts.setdefault(bucket, {})
        self.horizons_ms[bucket] = _NEVER  # until all fronts are known
        for start, leaf in leaves.items():
            front = fronts.get(start) or fronts.setdefault(start, _Front(self._front_keys_max))
            if front.earliest_ms <= now_ms:
                self.work += _LEAF_WORK + (len(front.keys) if now_ms < front.horizon_ms else 2 * _work_of(leaf))
                yield front.due(leaf, now_ms)
        self._earliest_ms[bucket] = min(front.earliest_ms for front in fronts.values())
        self.horizons_ms[bucket] = max(front.horizon_ms for front in fronts.values())

    def sample(self, sample_size: int, rng: random.Random) -> list[bytes]:
        """`sample_size` random keys that have a deadline, or all of them if there are fewer."""
        return Positions(self.tables).sample(sample_size, rng)
