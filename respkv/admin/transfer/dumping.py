"""Reads all keys of a shard whose data files this process has opened, as DUMP payloads."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from respkv.commands.keys.transfer import payload_of
from respkv.keyspace.db import Db
from respkv.keyspace.system import DATABASES_MAX


def live_keys(
    shard: Db, now_ms: int, is_selected: Callable[[int, bytes], bool] = lambda _database, _name: True
) -> Iterator[tuple[int, bytes, int, bytes]]:
    """Yields the database, name, expiry and payload of each selected key that has not expired by `now_ms`.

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
                yield number, name, expire_ms, payload
