"""MEMORY USAGE: what a key takes in the data files, and in memory what the keydir has of it."""

from __future__ import annotations

from collections.abc import Iterator

from respkv.keyspace.collections.tree import Node, Root
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.system import part_key
from respkv.keyspace.view import ReadView
from respkv.storage.record import OVERHEAD_BYTES


def memory_usage(db: ReadView, key: bytes, collection: Collection | None, samples: int) -> int:
    """Bytes; 0 if there is no such live key. Of a large collection about `samples` parts are looked at; 0: all."""
    if collection is None:
        return db.engine.key_index_bytes(key) + OVERHEAD_BYTES + len(key) + (db.string_length(key) or 0)
    root = collection.root
    usage = db.engine.key_index_bytes(key) + (db.engine.stored_bytes(key) or len(root.image()))
    if isinstance(root, Root):
        for order, top in enumerate(root.tops):
            items = part_bytes = 0
            for node, at in _places(collection, root, order, samples):
                part = part_key(root.family, node.numbers[at])
                items += node.counts[at]
                part_bytes += db.engine.key_index_bytes(part) + db.engine.stored_bytes(part)
            usage += part_bytes * top.items // max(1, items)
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
