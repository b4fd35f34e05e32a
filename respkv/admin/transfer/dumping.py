"""Reads all keys of a shard whose data files this process has opened, as DUMP payloads."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from respkv.commands.keys.transfer import payload_of
from respkv.keyspace.collections.shifting import shifted_ms
from respkv.keyspace.db import Db
from respkv.keyspace.system import DATABASES_MAX


def ahead_ms_at(unix_ms: int, clock_ms: int, reported_ms: int) -> int:
    """Returns how far a shard's time was ahead at `unix_ms`, when its last entry had the timestamp `clock_ms`.

    `reported_ms` is what a node said at that time or later, and 0 before release 0.9. Both give lower bounds.
    """
    return max(reported_ms, (clock_ms - unix_ms) // 1000 * 1000)


def live_keys(
    shard: Db, now_ms: int, is_selected: Callable[[int, bytes], bool] = lambda _database, _name: True
) -> Iterator[tuple[int, bytes, int, bytes]]:
    """Yields the database, name, expiry and payload of each selected key that has not expired by `now_ms`.

    `now_ms` is in shard time. The expiries are Unix times, converted by `shard.ahead_ms`.

    Removing a hash's expired fields needs a write, so the shard is read as of time 0. As in the RDB files of Redis, a
    payload may therefore contain expired fields, which are dropped when it is loaded.
    """
    shard.now_ms = 0
    for number in range(DATABASES_MAX):
        db = shard.database(number)
        for name in db.keys.in_disk_order():
            if not is_selected(number, name):
                continue
            expire_ms = db.expire_at_ms(name)
            if not 0 < expire_ms <= now_ms:
                payload = payload_of(db, name)
                assert payload is not None
                yield number, name, shifted_ms(expire_ms, -shard.ahead_ms), payload
