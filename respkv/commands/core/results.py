"""What commands about collections end with: events, and results that are stored."""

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
    """Something was removed from a collection, perhaps all."""
    if db.observer is not None:
        db.notify(_CLASSES[kind.type], event, key)
        if not db.exists(key):
            db.notify(events.GENERIC, b"del", key)


def store(db: Db, kind: type[Collection], event: bytes, key: bytes, items: Any) -> int:
    """Makes `key` a collection of these (`Collection.page_of`), or removes it if there are none; how many there are."""
    if items:
        db.set_collection(kind, key, items)
        db.notify(_CLASSES[kind.type], event, key)
    elif db.delete(key):
        db.notify(events.GENERIC, b"del", key)
    return len(items)
