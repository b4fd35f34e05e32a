"""The write history: which keys the latest log entries of a shard wrote. Every replica keeps it in memory.

It validates a WATCH that another leader has answered, and a read that spans shards
(`respkv.server.dispatch.cross_shard.reads`).

Only a 64-bit hash of each key is kept. A collision can make a key count as written, but never hides a write.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import pairwise
from struct import pack
from typing import Final

from respkv.keyspace.db import Db
from respkv.keyspace.system import TIMERS_BUCKET, timer_key
from respkv.replies.reply import Reply
from respkv.shard.protocol.operations import keys_of
from respkv.shard.protocol.transaction import transaction_of
from respkv.storage.batch import CLEAR_FIELD, Columns

_WORD_BYTES: Final = 8
_ENTRY_WORDS: Final = 2
_SEARCHES_MAX: Final = 8  # for more keys, one pass with a set is faster than a search for each


class RecentWrites:
    """The write history after the log index `applied`. Beyond `bytes_max`, its oldest quarter is dropped."""

    def __init__(self, applied: int, bytes_max: int) -> None:
        self._words_max = bytes_max // _WORD_BYTES
        self.forget(applied)

    def forget(self, index: int) -> None:
        """Counts the applied entry `index` as writing all keys."""
        self._hashes = array("q")
        self._dropped = 0  # the number of hashes before those, which `_ends` still counts
        # For each entry, its index and the end of its hashes. The first one only marks where the history starts.
        self._indexes, self._ends = array("q", [index]), array("q", [0])

    def note(self, index: int, columns: Columns) -> None:
        """Records the keys that the applied entry `index` wrote. `columns` holds its writes as parallel lists."""
        if columns.fields and columns.fields[0] == CLEAR_FIELD:
            self.forget(index)
            return
        hashes = self._hashes
        hashes.fromlist([*map(hash, columns.keys)])  # faster than `extend`
        self._indexes.append(index)
        self._ends.append(self._dropped + len(hashes))
        if len(hashes) + len(self._ends) * _ENTRY_WORDS > self._words_max:
            self._trim()

    def _trim(self) -> None:
        ends = self._ends

        def offset(at: int) -> int:
            return ends[at] + at * _ENTRY_WORDS

        first = bisect_right(range(len(ends) - 1), offset(len(ends) - 1) - self._words_max * 3 // 4, key=offset)
        del self._hashes[: ends[first] - self._dropped], self._indexes[:first], ends[:first]
        self._dropped = ends[0]

    def are_unwritten(self, keys_by_index: Mapping[int, list[bytes]]) -> bool:
        """Whether no applied entry after each log index wrote its stored keys. False if an index is too old to tell."""
        indexes = sorted(keys_by_index)
        if indexes and indexes[0] < self._indexes[0]:
            return False
        starts = [self._ends[bisect_right(self._indexes, index) - 1] - self._dropped for index in indexes]
        wanted: set[int] = set()
        for index, (start, end) in zip(indexes, pairwise([*starts, len(self._hashes)]), strict=True):
            wanted.update(map(hash, keys_by_index[index]))
            if self._has_any(wanted, start, end):
                return False
        return True

    def _has_any(self, wanted: set[int], start: int, end: int) -> bool:
        with memoryview(self._hashes)[start:end] as hashes:
            if len(wanted) > _SEARCHES_MAX:
                return not wanted.isdisjoint(hashes)
            packed = hashes.tobytes()
        return any(pack("q", each) in packed for each in wanted)

    def stamped(self, db: Db, args: list[bytes], read: Callable[[list[bytes], Db], Reply]) -> Reply:
        """Executes a `STAMPED_OP`, whose commands `read` executes."""
        index, since = db.wait_for_engine().applied, transaction_of(args).since
        reply: list[Reply] = [index, db.now_ms, read(args, db)]
        # `since` may exceed `index` by vouched entries. Those write none of the keys, or the read would have waited.
        if since >= 0 and self.are_unchanged(db, list(keys_of(args)), since, 0):
            reply.append(1)
        return reply

    def are_unchanged(self, db: Db, keys: list[bytes], index: int, read_at_ms: int) -> bool:
        """Whether `keys` (with database prefix) are as a read saw them at log index `index` and time `read_at_ms`.

        Returns False if that index is too old to tell.
        """
        if db.batch is not None and (db.batch.cleared or any(map(db.has_written, keys))):
            return False
        if index < self._indexes[-1] and not self.are_unwritten({index: keys}):
            return False
        return not db.wait_for_engine().expiring_count or not _may_have_expired(db, keys, read_at_ms)


def _may_have_expired(db: Db, keys: list[bytes], since_ms: int) -> bool:
    """Whether one of `keys`, or of their hash fields, may have expired after `since_ms`."""
    if any(since_ms < at_ms <= db.now_ms for at_ms in filter(None, map(db.wait_for_engine().expiry, keys))):
        return True
    return db.wait_for_engine().bucket_size(TIMERS_BUCKET) > 0 and any(may_have_expired_fields(db, key) for key in keys)


def may_have_expired_fields(db: Db, key: bytes) -> bool:
    """Whether `key` may hold hash fields that have expired, and that no entry has removed yet."""
    return db.has_expired(timer_key(key))
