"""Lets a slow query read one state of an index while the shard goes on applying writes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import without_waiting
from respkv.keyspace.suspension import Check, Suspender
from respkv.keyspace.values import TREE_FLAG, ColdRead, ReadNeedsLog
from respkv.search.contents import Contents, Indexable, is_staged
from respkv.search.schema import Definition
from respkv.storage.fetching import Fetch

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
        self._contents = Contents(db.wait_for_engine(), self.before_parsing, db, self.wait)
        self.cold = self._contents.cold
        self._suspender = suspender
        self._kept: dict[bytes, Callable[[], Any]] = {}
        self._unindexed: dict[bytes, Indexable | None] = {}  # of the written keys that the query has yet to index
        self._room_bytes = KEPT_BYTES_MAX
        self._large_bytes_left = 0  # for the entry that is being applied

    def begin(self) -> None:
        """Pins the state of the last applied entry."""
        self._db.now_ms, self._has_begun = self._db.wait_for_engine().clock_ms, True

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

    def wait(self, fetch: Fetch) -> None:
        self._suspender.wait_for(fetch)
        if self.is_lost:
            raise PinLost

    def to_keep(self, keys: Iterable[bytes], is_stale: Callable[[bytes], bool]) -> list[bytes]:
        """Returns those of `keys` that `keep` would read."""
        fresh = (key for key in dict.fromkeys(keys) if key not in self.written and self._has_begun)
        needed = (key for key in fresh if is_stale(key) or self._is_visible(key))
        return list(islice(needed, self._db.tunables.index_pending_keys_max))

    def _is_visible(self, key: bytes) -> bool:
        return self._index.number_of(key) is not None and not (self._db.hidden and self._db.hidden.covers(key))

    def keep(self, keys: list[bytes], is_stale: Callable[[bytes], bool]) -> None:
        """Takes the keys that one entry is about to write. It skips contents that would delay the entry for long,
        including those on the disk.

        `is_stale` tells whether the index may differ from the pinned state in a key.
        """
        needed, self._large_bytes_left = self.to_keep(keys, is_stale), KEPT_HASH_BYTES_MAX
        if self._has_begun:
            self.written.update(keys)
        for key in needed:
            with suppress(ColdRead):
                without_waiting(self._db.wait_for_engine().fetcher, partial(self._keep_document, key, is_stale(key)))

    def _keep_document(self, key: bytes, is_stale: bool) -> None:
        engine = self._db.wait_for_engine()
        if is_staged(self._db, key):
            return
        if is_stale:
            found = self._unindexed[key] = self._contents.indexable(self._index.definition, key)
            if found is None:
                return
        if engine.type_of(key) & TREE_FLAG:
            self._large_bytes_left -= self._keep_large_hash(key, self._large_bytes_left)
        else:
            measure = engine.measure(key, engine.bucket_of(key))
            self._keep_content(key, self._db.tunables.large_string_bytes if measure is None else measure.value_bytes)

    def _keep_large_hash(self, key: bytes, bytes_max: int) -> int:
        """Returns the bytes that it has read, which are about `bytes_max` at most."""
        value = Applied(self._db.wait_for_engine()).find(key) if bytes_max > 0 else None
        if value is None or value.is_larger_than(min(self._room_bytes, bytes_max)):
            return 0
        size_bytes = sum(len(name) + len(text) + _FIELD_BYTES for name, text in value.items())
        self._keep_content(key, size_bytes)
        return size_bytes

    def _keep_content(self, key: bytes, size_bytes: int) -> None:
        if size_bytes <= self._room_bytes:
            self._kept[key] = self._contents.load(key)
            self._room_bytes -= size_bytes + _KEY_BYTES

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
        self._db.note_uses([key])
        return self.cold.read(key, partial(self._load, key, check))()

    def _load(self, key: bytes, check: Check) -> Callable[[], Any]:
        if key in self._kept:
            return self._kept[key]
        self._require_unchanged(key)
        # A large hash is read on demand, so keeping it at a later write would come too late.
        return self._contents.load(key, check, partial(self._require_unchanged, key))

    def _require_unchanged(self, key: bytes) -> None:
        if key in self.written:
            raise PinLost
