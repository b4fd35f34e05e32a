"""The written keys of hidden slots, which one index has yet to take.

No query can find these *deferred* keys, so neither queries nor writes wait for them. They are indexed in the
background, and a slot migration waits for that. Any that are left become pending when their slots cease to be hidden.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.collections.tree import Root
from respkv.keyspace.db import Db
from respkv.keyspace.system import PAGES_BUCKET, page_key
from respkv.keyspace.values import HASH, TREE_FLAG
from respkv.search.contents import Contents, Indexable
from respkv.search.schema import Definition

_FEW: Final = 1 / 64  # of the backlog's limit; a query indexes that much within its brief attempt


class DeferredKeys:
    """The deferred keys of one index on the shard of `db`.

    Attributes:
        keys: those that background indexing can take. All values are 0, because they add nothing to the backlog.
        unreadable: those that are tried again only when they are written, or no longer hidden.
    """

    def __init__(self, db: Db) -> None:
        self.keys: dict[bytes, int] = {}
        self.unreadable: set[bytes] = set()
        self._db = db
        self._slots = db.hidden.slots
        self._added = 0.0  # since `keys` was last empty, as a multiple of the backlog's limit
        # The keys that `read_large` has seen, by collection id. A renamed hash may be staged under both of its keys.
        self._large_hashes: dict[bytes, tuple[bytes, ...]] = {}

    def add(self, key: bytes, size_bytes: int) -> None:
        limits = self._db.tunables
        share = max(1 / limits.index_pending_keys_max, size_bytes / limits.index_pending_bytes_max)
        self._added = self._added + share if self.keys else share
        self.keys[key] = 0

    @property
    def are_many(self) -> bool:
        """Whether a migration should wait. Steady writes to its slots may always leave a few keys."""
        return bool(self.keys) and self._added > _FEW

    def take_if_revealed(self) -> dict[bytes, int]:
        """Removes and returns all keys if a slot has ceased to be hidden since the last call."""
        before, self._slots = self._slots, self._db.hidden.slots
        if before is self._slots or not (self.keys or self.unreadable) or before <= self._slots:
            return {}
        taken = self.keys | dict.fromkeys(self.unreadable, 0)
        self.keys.clear()
        self.unreadable.clear()
        return taken

    def read_large(self, definition: Definition, key: bytes) -> Indexable | None:
        """Reads a large collection of a hidden slot. Returns None unless it is a document with all its pages.

        The pages are copied one by one, and may not fit together yet. `owners_of` then names the key again.
        """
        engine = self._db.wait_for_engine()
        if definition.on_json or engine.type_of(key) != HASH | TREE_FLAG:
            return None
        root = PageCache(engine).applied(key)
        assert isinstance(root, Root)
        if key not in (owners := self._large_hashes.get(root.collection_id, ())):
            self._large_hashes[root.collection_id] = (*owners, key)
        top = root.tops[0]
        if top.height or not all(engine.has(page_key(root.collection_id, at), PAGES_BUCKET) for at in top.numbers):
            self.unreadable.add(key)
            return None
        self.unreadable.discard(key)
        # A reader that is reused would miss the pages that have changed without their root.
        return Contents(engine, lambda _text_bytes: None).indexable(definition, key)

    def owners_of(self, collection_ids: Iterable[bytes]) -> list[bytes]:
        """Returns the keys to read again, after a step of a migration has written pages of these collections."""
        known = self._large_hashes
        if not self._db.hidden:
            self._large_hashes = {}
        return [key for each in collection_ids for key in known.get(each, ())] if known else []
