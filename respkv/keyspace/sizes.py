"""MEMORY USAGE: the disk space of a key's value plus the memory of its entries in the storage engine's key index."""

from __future__ import annotations

from collections.abc import Iterator

from respkv.keyspace.collections.tree import Node, Root
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.system import page_key
from respkv.keyspace.view import ReadView
from respkv.storage.record import OVERHEAD_BYTES


def memory_usage(db: ReadView, key: bytes, collection: Collection | None, samples: int) -> int:
    """The size of the unexpired key `key` in bytes. `collection` is its value, or None for a string.

    The size of a large collection is extrapolated from about `samples` leaf pages of its B+ tree; 0 means all pages.
    """
    if collection is None:
        return db.engine.key_index_bytes(key) + OVERHEAD_BYTES + len(key) + (db.string_length(key) or 0)
    root = collection.root
    usage = db.engine.key_index_bytes(key) + (db.engine.stored_bytes(key) or len(root.image()))
    if isinstance(root, Root):
        for order, top in enumerate(root.tops):
            items = pages_bytes = 0
            for node, at in _sample_leaves(collection, root, order, samples):
                page = page_key(root.collection_id, node.numbers[at])
                items += node.counts[at]
                pages_bytes += db.engine.key_index_bytes(page) + db.engine.stored_bytes(page)
            usage += pages_bytes * top.items // max(1, items)
    return usage


def _sample_leaves(collection: Collection, root: Root, order: int, samples: int) -> Iterator[tuple[Node, int]]:
    """Yields about `samples` evenly spaced leaf pages of one of the collection's B+ trees, each as its parent node and
    its index in that node. `order` selects the tree: sorted sets and streams have two, and the other types one."""
    count = root.tops[order].items  # for a stream: entries, or the rows of its groups
    position, step = 0, count // samples if samples else 0
    while position < count:
        path, offset = collection.path_to(root, order, position)
        node, at = path[-1]
        yield node, at
        position += max(step, node.counts[at] - offset)
