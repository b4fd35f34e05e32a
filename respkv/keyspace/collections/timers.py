"""Fields of hashes that expire.

No reader ever sees a field that has expired. A hash knows when its first field expires, or a time before that
(`Page.due_ms`). From then on nobody reads it as a whole before its expired fields are removed, which takes an entry. To
commands that name their fields (`Db.collection` not `whole`) one that has expired is absent, and only outside of a run,
where no entry tells the next leader of it, somebody has to wait.

What nobody asks for is removed as expired keys are: each such hash has a *timer*, a record whose expiry is that time
(`respkv.keyspace.system`). Where a timer is wrong, as the hash was replaced, it is set right when it rings. So many
fields may expire at once that a timer has to ring again for the others.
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
from respkv.keyspace.values import HASH, InDoubt
from respkv.storage.batch import GONE
from respkv.storage.record import Record

FIELDS_MAX: Final = 30_000
"""So many are looked at in one go where nobody waits for it. That takes about 10 ms."""


def without_expired(db: CollectionOwner, key: bytes, root: Page) -> Page | None:
    """The hash under `key` without the fields that have expired; None if those are all.

    Raises:
        InDoubt: this is not a run.
    """
    if db.batch is None:
        raise InDoubt
    value = HashValue(db, key, root)
    _remove(db, value, sys.maxsize)
    return value.root if len(value) else None


def _remove(db: CollectionOwner, value: HashValue, fields_max: int) -> int:
    """As `HashValue.remove_expired`. Returns how many fields it has looked at."""
    removed, looked = value.remove_expired(fields_max)
    if removed:
        db.notify(HASH_EVENT, b"hexpired", value.key)
        if not len(value):
            db.notify(GENERIC, b"del", value.key)
    return looked


def ring(db: CollectionOwner, key: bytes, fields_max: int) -> int:
    """The timer of the hash under `key` has expired: removes fields, and sets the timer anew. Returns how many
    fields it has looked at."""
    value = db.collection(HashValue, key, whole=False) if db.type_of(key) == HASH else None
    looked = 0
    if value is not None and 0 < value.root.due_ms <= db.now_ms:
        looked = _remove(db, value, fields_max)
    due_ms = 0 if value is None else value.root.due_ms
    db.written.changes[timer_key(key)] = Record(TYPE, due_ms, b"") if due_ms else GONE
    return looked
