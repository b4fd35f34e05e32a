"""Reads a shard's collections as of the last applied Raft entry, for background work that scans many of them.

The reader loads pages into a small cache of its own, so it does not evict the pages that commands use, and it never
sees changes that are not applied yet.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.keyspace.collections.data_types import VALUES
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.values import TREE_FLAG
from respkv.storage.engine import Reader

MEMORY_BYTES: Final = 8 << 20


class Applied:
    """A reader of the collections in one storage engine, including expired ones.

    `before_parsing` is like that of `Db`.
    """

    def __init__(self, engine: Reader, before_parsing: Callable[[int], None] = lambda _text_bytes: None) -> None:
        self._before_parsing = before_parsing
        self.pages = PageCache(engine, MEMORY_BYTES)
        self.encodings = Encodings()  # the defaults, so that the order of items does not depend on a node's settings

    def before_parsing(self, text_bytes: int) -> None:
        self._before_parsing(text_bytes)

    def find(self, key: bytes) -> Collection | None:
        """The collection stored under `key`; None if there is none. It is valid until the next Raft entry is applied.
        Raises `Damaged` if it is corrupt."""
        root = self.pages.applied(key)
        if root is None:
            return None
        return VALUES[root.type & ~TREE_FLAG](self, key, root)  # type: ignore[arg-type]  # reads need no `Db`
