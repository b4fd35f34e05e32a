"""Finds the pages that large collections refer to, but that are not stored, because a rebuild has dropped them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import compress

from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.system import PAGES_BUCKET, page_key
from respkv.keyspace.values import TREE_FLAG
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged


def missing_pages(engine: Reader) -> Iterator[bytes]:
    """Yields the stored keys of the missing pages. It reads the type of every key, and skips unreadable pages."""
    cache = PageCache(engine, 0)
    for key in engine:
        with suppress(Damaged):
            if engine.type_of(key) & TREE_FLAG and isinstance(root := cache.applied(key), Root):
                for top in root.tops:
                    yield from _missing_below(engine, root.collection_id, top)


def _missing_below(engine: Reader, collection_id: bytes, node: TreeNode) -> Iterator[bytes]:
    for number in compress(node.numbers, node.counts):  # see `Root.is_flat`
        key = page_key(collection_id, number)
        if not engine.has(key, PAGES_BUCKET):
            yield key
        elif node.height:
            with suppress(Damaged):
                records = engine.versions(key, PAGES_BUCKET)
                yield from _missing_below(engine, collection_id, TreeNode.load(records[0].type, key, records))
