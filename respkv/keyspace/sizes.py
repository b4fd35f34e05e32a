"""MEMORY USAGE: what a key takes in the data files, and in memory what the keydir has of it."""

from __future__ import annotations

from collections.abc import Iterator
from sys import getsizeof
from typing import TYPE_CHECKING

from respkv.keyspace.collections.tree import Node, Root
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.system import part_key
from respkv.storage.record import OVERHEAD_BYTES

if TYPE_CHECKING:
    from respkv.keyspace.db import Db


def memory_usage(db: Db, key: bytes, samples: int) -> int:
    """Bytes; 0 if there is no such live key. Of a large collection about `samples` parts are looked at; 0: all."""
    if not db.exists(key):
        return 0
    collection = db.any_collection(key)
    if collection is None:
        return _held(db, key) + OVERHEAD_BYTES + len(key) + (db.string_length(key) or 0)
    root = collection.root
    usage = _held(db, key) + (db.engine.stored_bytes(key) or len(root.image()))
    if isinstance(root, Root):
        for order, top in enumerate(root.tops):
            items = part_bytes = 0
            for node, at in _places(collection, root, order, samples):
                part = part_key(root.family, node.numbers[at])
                items += node.counts[at]
                part_bytes += _held(db, part) + db.engine.stored_bytes(part)
            usage += part_bytes * top.items // max(1, items)
    return usage


def _held(db: Db, key: bytes) -> int:
    """The key itself, and its shares of the tables."""
    engine = db.engine
    usage = getsizeof(key)
    for table in (engine.buckets[engine.bucket_of(key)], engine.expires):
        if key in table:
            usage += getsizeof(table[key]) + getsizeof(table) // len(table)
    return usage


def _places(collection: Collection, root: Root, order: int, samples: int) -> Iterator[tuple[Node, int]]:
    """Where the pages with the items hang, evenly spread."""
    count = root.tops[order].items  # of a stream that of entries, or of groups with what they wait for
    position, step = 0, count // samples if samples else 0
    while position < count:
        path, offset = collection.way_to(root, order, position)
        node, at = path[-1]
        yield node, at
        position += max(step, node.counts[at] - offset)
