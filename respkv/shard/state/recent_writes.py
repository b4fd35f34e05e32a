"""Remembers which keys the last few log entries of a shard wrote, to validate reads that span shards.

Such a read fetches its values from each shard, and then asks each shard whether they are still current. If all are,
they were current together at the moment between the two phases.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from respkv.keyspace.db import Db
from respkv.keyspace.system import timer_key
from respkv.storage.batch import CLEAR_FIELD, Columns

ENTRIES_MAX: Final = 32
KEYS_MAX: Final = 4096  # an entry with more keys counts as writing all keys


class RecentWrites:
    """The keys of the last `ENTRIES_MAX` entries that a replica has applied after the log index `applied`."""

    def __init__(self, applied: int) -> None:
        self._known_after = applied
        self._entries: deque[tuple[int, list[bytes]]] = deque()

    def note(self, index: int, columns: Columns) -> None:
        """Records the keys that the applied entry `index` wrote. `columns` holds its writes as parallel lists."""
        entries, fields = self._entries, columns.fields
        if len(columns.keys) > KEYS_MAX or (fields and fields[0] == CLEAR_FIELD):
            self.forget(index)
            return
        entries.append((index, columns.keys))
        if len(entries) > ENTRIES_MAX:
            self._known_after = entries.popleft()[0]

    def forget(self, index: int) -> None:
        """Counts the applied entry `index` as writing all keys."""
        self._known_after = index
        self._entries.clear()

    def are_unchanged(self, db: Db, keys: list[bytes], index: int, read_at_ms: int) -> bool:
        """Whether `keys` (with database prefix) are as a read saw them at log index `index` and time `read_at_ms`.

        Returns False if that index is too old to tell.
        """
        if index < self._known_after or (db.batch is not None and (db.batch.cleared or any(map(db.has_written, keys)))):
            return False
        wanted = set(keys)
        if not all(wanted.isdisjoint(written) for at, written in self._entries if at > index):
            return False
        return not db.engine.expiring_count or not any(_may_have_expired(db, key, read_at_ms) for key in wanted)


def _may_have_expired(db: Db, key: bytes, since_ms: int) -> bool:
    """Whether `key`, or one of its hash fields, may have expired after `since_ms`."""
    expiry = db.engine.expiry
    return since_ms < (expiry(key) or 0) <= db.now_ms or 0 < (expiry(timer_key(key)) or 0) <= db.now_ms
