"""Implements WATCH on the leader with a version for each watched key, which is valid until the key is written.

WATCH gets the versions from the leader, and EXEC sends them back. The transaction is aborted if the leader no longer
has one of them: the key was written, another leader issued the version, it is older than `WATCH_S`, or more than
`VERSIONS_MAX` keys or `KEYS_BYTES_MAX` of keys are watched. Aborting is always safe, because clients retry.

Versions exist only in the leader's memory. A key's expiry counts as a change; its later removal from storage does not.
"""

from __future__ import annotations

import itertools
import random
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any, Final

from respkv.keyspace.changes import Changes
from respkv.keyspace.db import Db
from respkv.shard.protocol.transaction import Watched
from respkv.system.clock import Clock

VERSIONS_MAX: Final = 65_536
KEYS_BYTES_MAX: Final = 16 << 20
WATCH_S: Final = 3600.0


class Watches:
    """The versions of one shard's watched keys.

    `watch_versions` maps each key to its version and the time of its last WATCH, with the least recently watched key
    first.
    """

    def __init__(self, clock: Clock) -> None:
        self._now = clock.now
        # A plain dict would find its first key more slowly with every key that is removed from the front.
        self.watch_versions: dict[bytes, tuple[int, float]] = OrderedDict()
        self._added_bytes = 0  # of the keys that were watched since `_limit_bytes` last ran
        self._numbers = itertools.count(random.getrandbits(62))  # random, to differ from other leaders and restarts

    def clear(self) -> None:
        """Invalidates all versions. Call it when another leader may have written."""
        self.watch_versions.clear()

    def invalidate(self, is_affected: Callable[[bytes], bool]) -> None:
        """Invalidates the versions of the keys that `is_affected` selects."""
        for key in list(filter(is_affected, self.watch_versions)):
            del self.watch_versions[key]

    def issue(self, db: Db, keys: list[bytes]) -> list[Any]:
        """Executes WATCH: returns the fingerprint (content checksum) and the version of each key, in one flat list."""
        found: list[Any] = []
        now = self._now()
        for key in keys:
            watch_versions = (
                db.watch_versions if db.has_written(key) else self.watch_versions
            )  # a version issued after an unapplied write is kept apart until that write is applied
            known = watch_versions.pop(key, None)
            version = next(self._numbers) if known is None else known[0]
            watch_versions[key] = version, now
            self._added_bytes += len(key)
            found += (db.fingerprint(key), version)
        if self._added_bytes > KEYS_BYTES_MAX // 8:
            self._limit_bytes()
        self._drop_old(now)
        return found

    def _limit_bytes(self) -> None:
        self._added_bytes, excess_bytes = 0, sum(map(len, self.watch_versions)) - KEYS_BYTES_MAX
        while excess_bytes > 0:
            oldest = next(iter(self.watch_versions))
            excess_bytes -= len(oldest)
            del self.watch_versions[oldest]

    def _drop_old(self, now: float) -> None:
        watch_versions = self.watch_versions
        while watch_versions:
            oldest = next(iter(watch_versions))
            if len(watch_versions) <= VERSIONS_MAX and now - watch_versions[oldest][1] <= WATCH_S:
                return
            del watch_versions[oldest]

    def applied(self, keys: Iterable[bytes], changes: Changes | None) -> None:
        """Invalidates the versions of the keys that an applied Raft entry wrote.

        `changes` is given if this node executed the entry's commands. It tells which keys they changed, and holds the
        versions that a WATCH among them issued for keys that the entry had already written.
        """
        watch_versions = self.watch_versions
        if changes is not None and changes.batch.forgot:
            watch_versions.clear()
        for key in watch_versions.keys() & set(keys if changes is None else changes.touched):
            del watch_versions[key]
        if changes is not None:
            watch_versions.update(changes.watch_versions)
        self._drop_old(self._now())

    def is_current(self, watched: Watched) -> bool:
        """Whether the version is still valid, so that no applied entry has written the key since WATCH."""
        return self.watch_versions.get(watched.key, (-1, 0.0))[0] == watched.version
