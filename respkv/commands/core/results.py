"""Helpers for list, set, sorted set and hash commands: they emit keyspace events and store results (SUNIONSTORE).

`event` is the name of a keyspace notification, such as `lpop`.
"""

from __future__ import annotations

from typing import Any, Final

from respkv.keyspace import events, values
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.db import Db

_CLASSES: Final = {
    values.LIST: events.LIST,
    values.SET: events.SET,
    values.SORTED_SET: events.SORTED_SET,
    values.HASH: events.HASH,
}


def notify_removal(db: Db, kind: type[Collection], event: bytes, key: bytes) -> None:
    """Emits `event` for a removal from a collection, and also `del` if the collection became empty."""
    if db.observer is not None:
        db.notify(_CLASSES[kind.type], event, key)
        if not db.exists(key):
            db.notify(events.GENERIC, b"del", key)


def store(db: Db, kind: type[Collection], event: bytes, key: bytes, items: Any) -> int:
    """Stores `items` as a collection at `key`, or deletes the key if there are none. Returns the number of items.

    `items` holds list elements or set members, or is a dict of hash values or scores.
    """
    if items:
        db.set_collection(kind, key, items)
        db.notify(_CLASSES[kind.type], event, key)
    elif db.delete(key):
        db.notify(events.GENERIC, b"del", key)
    return len(items)
