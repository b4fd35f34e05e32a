"""The expiry of hash fields.

No reader ever sees an expired field. The root page of a hash holds a lower bound for its earliest field expiry
(`Page.due_ms`). After that time, the hash cannot be read as a whole until its expired fields are removed, which needs a
Raft log entry. A command that accesses only the fields it names, such as HGET, treats an expired field as absent. A
read that is served without a log entry raises `ReadNeedsLog` for such a field and is repeated through the log, because
otherwise the field could reappear under a new leader whose clock is behind.

Fields that are never read are removed by active expiry, like keys. Each hash with field expiries has a timer, which
*fires* by expiring at `due_ms`. A timer that is out of date, because its hash was replaced, is corrected when it fires.
If many fields expire at once, the timer fires repeatedly.
"""

from __future__ import annotations

import sys

from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.values import CollectionOwner
from respkv.keyspace.events import GENERIC
from respkv.keyspace.events import HASH as HASH_EVENT
from respkv.keyspace.system import TYPE, timer_key
from respkv.keyspace.values import HASH, ReadNeedsLog
from respkv.storage.batch import GONE
from respkv.storage.record import Record


def without_expired(db: CollectionOwner, key: bytes, root: Page) -> Page | None:
    """Removes the expired fields of the hash under `key`. Returns its root page, or None if no field is left.

    Raises:
        ReadNeedsLog: the caller is a read that is served without a log entry, so it cannot write.
    """
    if db.batch is None:
        raise ReadNeedsLog
    value = HashValue(db, key, root)
    _remove(db, value, sys.maxsize)
    return value.root if len(value) else None


def _remove(db: CollectionOwner, value: HashValue, fields_max: int) -> int:
    """Removes the expired ones among about `fields_max` fields of the hash `value`, and reports the keyspace events.
    Returns the number of fields examined."""
    removed, examined = value.remove_expired(fields_max)
    if removed:
        db.notify(HASH_EVENT, b"hexpired", value.key)
        if not len(value):
            db.notify(GENERIC, b"del", value.key)
    return examined


def fire(db: CollectionOwner, key: bytes, fields_max: int) -> int:
    """Handles the expired timer of the hash under `key`: examines about `fields_max` fields, removes the expired ones
    and resets the timer. Returns the number of fields examined."""
    value = db.collection(HashValue, key, whole=False) if db.type_of(key) == HASH else None
    examined = 0
    if value is not None and 0 < value.root.due_ms <= db.now_ms:
        examined = _remove(db, value, fields_max)
    due_ms = 0 if value is None else value.root.due_ms
    db.written.changes[timer_key(key)] = Record(TYPE, due_ms, b"") if due_ms else GONE
    return examined
