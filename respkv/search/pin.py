"""Lets a slow query read one state of an index while the shard goes on applying writes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check, Suspender
from respkv.keyspace.values import TREE_FLAG, ReadNeedsLog
from respkv.search.contents import Contents, Indexable, is_staged
from respkv.search.schema import Definition

if TYPE_CHECKING:
    from respkv.search.index import Index

KEPT_BYTES_MAX: Final = 16 << 20
KEPT_HASH_BYTES_MAX: Final = 1 << 20  # of the hashes of several pages that one entry writes
_KEY_BYTES: Final = 300  # what keeping a document costs besides its value
_FIELD_BYTES: Final = 100


class PinLost(ReadNeedsLog):
    """The pinned state is gone, so the query must start again."""


class Pin:
    """A *pin* holds an index at one applied state: keys that are written later stay pending, and the pin keeps their
    earlier contents.

    `db` is the query's, and must have no write transaction. `suspender` is the query's too.

    Attributes:
        written: the keys that were written after the pinned state.
        is_ready: the index has caught up with that state, and no longer changes.
        is_lost: something else had to change the index.
    """

    def __init__(self, index: Index, db: Db, suspender: Suspender) -> None:
        self.written: set[bytes] = set()
        self.is_ready = self.is_lost = self._has_begun = False
        self._index = index
        self._db = db
        self._contents = Contents(db.engine, self.before_parsing, db)
        self._suspender = suspender
        self._kept: dict[bytes, Callable[[], Any]] = {}
        self._unindexed: dict[bytes, Indexable | None] = {}  # of the written keys that the query has yet to index
        self._room_bytes = KEPT_BYTES_MAX

    def begin(self) -> None:
        """Pins the state of the last applied entry."""
        self._db.now_ms, self._has_begun = self._db.engine.clock_ms, True

    @property
    def now_ms(self) -> int:
        return self._db.now_ms

    def check(self) -> None:
        self._suspender.check()
        if self.is_lost:
            raise PinLost

    def before_parsing(self, text_bytes: int) -> None:
        self._db.before_parsing(text_bytes, self._suspender)
        if self.is_lost:
            raise PinLost

    def keep(self, keys: Iterable[bytes], is_stale: Callable[[bytes], bool]) -> None:
        """Takes the keys that one entry is about to write. It skips contents that would delay the entry for long.

        `is_stale` tells whether the index may differ from the pinned state in a key.
        """
        fresh = [key for key in dict.fromkeys(keys) if key not in self.written] if self._has_begun else []
        self.written.update(fresh)
        reads_left, large_bytes_left = self._db.tunables.index_pending_keys_max, KEPT_HASH_BYTES_MAX
        for key in fresh:
            if not reads_left:
                return
            if is_staged(self._db, key):
                continue
            if is_stale(key):
                found = self._unindexed[key] = self._contents.indexable(self._index.definition, key)
                if found is None:
                    continue
            elif self._index.number_of(key) is None:
                continue
            reads_left -= 1
            if self._db.engine.type_of(key) & TREE_FLAG:
                large_bytes_left -= self._keep_large_hash(key, large_bytes_left)
            else:
                measure = self._db.engine.measure(key, self._db.engine.bucket_of(key))
                self._keep_content(
                    key, self._db.tunables.large_string_bytes if measure is None else measure.value_bytes
                )

    def _keep_large_hash(self, key: bytes, bytes_max: int) -> int:
        """Returns the bytes that it has read, which are about `bytes_max` at most."""
        value = Applied(self._db.engine).find(key) if bytes_max > 0 else None
        if value is None or value.is_larger_than(min(self._room_bytes, bytes_max)):
            return 0
        size_bytes = sum(len(name) + len(text) + _FIELD_BYTES for name, text in value.items())
        self._keep_content(key, size_bytes)
        return size_bytes

    def _keep_content(self, key: bytes, size_bytes: int) -> None:
        if size_bytes <= self._room_bytes:
            self._room_bytes -= size_bytes + _KEY_BYTES
            self._kept[key] = self._contents.load(key, lambda: None)

    def indexable(self, definition: Definition, key: bytes) -> Indexable | None:
        """Works like `Contents.indexable` on the pinned state, once for each key."""
        if key not in self.written:
            return self._contents.indexable(definition, key)
        if key not in self._unindexed:
            raise PinLost
        return self._unindexed.pop(key)

    def content(self, key: bytes, check: Check) -> Any:
        """Returns the content that the document `key` has in the pinned state."""
        check()
        if key in self._kept:
            return self._kept[key]()

        def check_unchanged() -> None:
            check()
            if key in self.written:  # a large hash is read on demand, so keeping it now would come too late
                raise PinLost

        if key in self.written:
            raise PinLost
        return self._contents.whole(key, check_unchanged)
