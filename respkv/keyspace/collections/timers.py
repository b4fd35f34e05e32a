"""The expiry of hash fields.

No reader ever sees an expired field. A hash knows a time at or before its first field expiry (`Page.due_ms`). After
that time, the hash cannot be read as a whole until its expired fields are removed, which needs a log entry. A command
that names its fields (`Db.collection` with `whole=False`) treats an expired field as absent. Outside a write
transaction it raises `ReadNeedsLog` for such a field, because no entry would tell the next leader of the expiry.

Fields that are never read are removed by active expiry, like keys. Each hash with field expiries has a *timer*: a
hidden record that expires at `due_ms` (`respkv.keyspace.system`). A timer that is out of date, because its hash was
replaced, is corrected when it fires. If many fields expire at once, the timer fires repeatedly.
"""

from __future__ import annotations

import sys
from typing import Final

from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.values import CollectionOwner
from respkv.keyspace.events import GENERIC
from respkv.keyspace.events import HASH as HASH_EVENT
from respkv.keyspace.system import TYPE, timer_key
from respkv.keyspace.values import HASH, ReadNeedsLog
from respkv.storage.batch import GONE
from respkv.storage.record import Record

FIELDS_MAX: Final = 30_000
"""The number of fields that active expiry examines in one step, which takes about 10 ms."""


def without_expired(db: CollectionOwner, key: bytes, root: Page) -> Page | None:
    """Removes the expired fields of the hash under `key`. Returns its root, or None if no field is left.

    Raises:
        ReadNeedsLog: no write transaction is open.
    """
    if db.batch is None:
        raise ReadNeedsLog
    value = HashValue(db, key, root)
    _remove(db, value, sys.maxsize)
    return value.root if len(value) else None


def _remove(db: CollectionOwner, value: HashValue, fields_max: int) -> int:
    """Calls `HashValue.remove_expired` and reports the keyspace events. Returns the number of fields examined."""
    removed, examined = value.remove_expired(fields_max)
    if removed:
        db.notify(HASH_EVENT, b"hexpired", value.key)
        if not len(value):
            db.notify(GENERIC, b"del", value.key)
    return examined


def fire(db: CollectionOwner, key: bytes, fields_max: int) -> int:
    """Handles the expired timer of the hash under `key`: removes expired fields and resets the timer. Returns the
    number of fields examined."""
    value = db.collection(HashValue, key, whole=False) if db.type_of(key) == HASH else None
    examined = 0
    if value is not None and 0 < value.root.due_ms <= db.now_ms:
        examined = _remove(db, value, fields_max)
    due_ms = 0 if value is None else value.root.due_ms
    db.written.changes[timer_key(key)] = Record(TYPE, due_ms, b"") if due_ms else GONE
    return examined
