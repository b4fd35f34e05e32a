"""`ChangeIndex`: lets a write transaction list, count and sample keys without visiting all its changes each time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final

from sortedcontainers import SortedList

from respkv.keyspace.suspension import in_chunks
from respkv.keyspace.system import client_key
from respkv.keyspace.view import ReadView
from respkv.storage.batch import State
from respkv.storage.engine import hash_of

_PART_KEYS: Final = 64


class ChangeIndex(dict[bytes, State]):
    """Replaces `Batch.changes` on first use, so that other transactions do not pay for it. A flush discards it.

    It sees item assignment, `update` and `pop`. The *written keys* are the changed keys that are live and not hidden.
    They have positions, in scan order.
    """

    def __init__(self, db: ReadView, changes: dict[bytes, State]) -> None:
        super().__init__(changes)
        self._db = db
        self._now_ms = db.now_ms
        self._written = SortedList()  # of (bucket, hash, key)
        self._replaced: defaultdict[int, set[bytes]] = defaultdict(set)  # by database
        self._unsorted = dict.fromkeys(changes)
        self._uncounted: dict[bytes, None] = {}  # counting may read from disk, so it waits until a command needs it
        self.applied_counts: dict[int, int] = {}
        """The number of live keys before the transaction, for the databases that have been counted."""

    @classmethod
    def of(cls, db: ReadView) -> ChangeIndex:
        """Returns the index of the open write transaction, which is current until its next write."""
        assert db.batch is not None
        index = db.batch.changes
        if not isinstance(index, cls) or index._now_ms != db.now_ms:
            index = db.batch.changes = cls(db, index)
        index._sort()
        return index

    def __setitem__(self, key: bytes, state: State) -> None:
        super().__setitem__(key, state)
        self._unsorted[key] = None

    def update(self, states: Any) -> None:
        for key, state in dict(states).items():
            self[key] = state

    def pop(self, key: bytes, *default: Any) -> Any:
        self._unsorted[key] = None
        return super().pop(key, *default)

    def _sort(self) -> None:
        db, written = self._db, self._written
        for keys in in_chunks(self._unsorted, db.suspender.check):
            for key in db.hidden.exclude(keys):
                item = db.wait_for_engine().bucket_of(key), hash_of(key), key
                written.discard(item)
                if key in self and db.exists(key):
                    written.add(item)
                self._uncounted[key] = None
        self._unsorted.clear()

    def count_replaced(self, database: int) -> int:
        """The number of changed keys of `database` that were live and not hidden before the transaction."""
        for keys in in_chunks(self._uncounted, self._db.suspender.check):
            for key in keys:
                replaced = self._replaced[client_key(key)[0]]
                replaced.discard(key)
                if key in self and self._db.wait_for_engine().is_live(key, self._now_ms):
                    replaced.add(key)
        self._uncounted.clear()
        return len(self._replaced[database])

    def positions(self, buckets: range) -> range:
        """The positions of the written keys of `buckets`."""
        return range(self._written.bisect_left((buckets.start,)), self._written.bisect_left((buckets.stop,)))

    def key_at(self, position: int) -> bytes:
        key: bytes = self._written[position][2]
        return key

    def scan(self, buckets: range) -> Iterator[tuple[int, list[bytes]]]:
        """Works like `Reader.scan`, for the written keys."""
        for bucket, items in groupby(self._written.irange((buckets.start,), (buckets.stop,)), itemgetter(0)):
            keys = map(itemgetter(2), items)
            while part := list(islice(keys, _PART_KEYS)):
                yield bucket, part

    def between(self, bucket: int, first_hash: int, end_hash: int) -> list[bytes]:
        """The written keys of `bucket` in a half-open range of hashes."""
        return [key for _, _, key in self._written.irange((bucket, first_hash), (bucket, end_hash))]
