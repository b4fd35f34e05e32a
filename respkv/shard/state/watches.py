"""WATCH on the leader: a stamp for each watched key, which lasts until the key is written.

WATCH asks the leader for stamps, and EXEC brings them back. The transaction is refused if the leader lacks one of them:
the key was written, or another leader gave the stamp, or it is older than `WATCH_S`, or there were more than
`STAMPS_MAX`. Clients try again then, so refusing is always safe.

Stamps are kept in memory, by the leader alone. A key that expires has changed; that its record is removed later is no
further change.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable
from typing import Any, Final

from respkv.keyspace.changes import Changes
from respkv.keyspace.db import Db
from respkv.raft.group import Clock
from respkv.shard.protocol.transaction import Watched

STAMPS_MAX: Final = 65_536
WATCH_S: Final = 3600.0


class Watches:
    """The stamps of one shard. `stamps`: by key, the stamp and when it was last asked for, the longest ago first."""

    def __init__(self) -> None:
        self.stamps: dict[bytes, tuple[int, float]] = {}
        self._numbers = itertools.count(random.getrandbits(62))  # no other leader's, nor this one's before a restart

    def clear(self) -> None:
        """To be called when another leader may have written."""
        self.stamps.clear()

    def issue(self, db: Db, keys: list[bytes]) -> list[Any]:
        """The reply to `WATCH_OP`."""
        found: list[Any] = []
        now = Clock.now()
        for key in keys:
            stamps = db.stamps if db.has_written(key) else self.stamps  # what was written is seen in this run alone
            known = stamps.pop(key, None)
            stamp = next(self._numbers) if known is None else known[0]
            stamps[key] = stamp, now
            found += (db.fingerprint(key), stamp)
        self._drop_old(now)
        return found

    def _drop_old(self, now: float) -> None:
        stamps = self.stamps
        while stamps:
            oldest = next(iter(stamps))
            if len(stamps) <= STAMPS_MAX and now - stamps[oldest][1] <= WATCH_S:
                return
            del stamps[oldest]

    def applied(self, keys: Iterable[bytes], changes: Changes | None) -> None:
        """An entry that writes `keys` was applied; `changes` if it was run here."""
        stamps = self.stamps
        if changes is not None and changes.batch.forgot:
            stamps.clear()
        for key in stamps.keys() & set(keys if changes is None else changes.touched):
            del stamps[key]
        if changes is not None:
            stamps.update(changes.stamps)
        self._drop_old(Clock.now())

    def vouches(self, watched: Watched) -> bool:
        """Whether nothing that was applied has written the key since."""
        return self.stamps.get(watched.key, (-1, 0.0))[0] == watched.stamp
