"""`CollectionOps`: looks up, creates and replaces hashes, lists, sets, sorted sets and streams."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from respkv import errors
from respkv.keyspace.collections import timers
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.kinds import VALUES
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.values import C, Collection
from respkv.keyspace.values import PARTED
from respkv.keyspace.view import NO_EXPIRY
from respkv.keyspace.write_txn import WriteTxn
from respkv.storage.batch import Batch, is_expiry
from respkv.storage.engine import Engine
from respkv.storage.record import Record


class CollectionOps(WriteTxn):
    """Adds collections to `WriteTxn`. Their contents are changed through the `Collection` objects that it returns."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self.encodings = Encodings()

    def collection(self, kind: type[C], key: bytes, *, whole: bool = True) -> C | None:
        """The collection stored under `key`; None if the key is absent.

        Pass `whole=False` if the command accesses only the hash fields that it names: expired fields are then not
        removed first.

        Raises:
            RespError: WRONGTYPE, the key holds another type.
            ReadNeedsLog: only a write transaction can answer this read (`respkv.keyspace.values`).
            Damaged: the collection is corrupt.
        """
        root = self._root(key, whole=whole)
        if root is None:
            return None
        if root.type & ~PARTED != kind.type:
            raise errors.wrong_type()
        return kind(self, key, root)

    def changing(self, kind: type[C], key: bytes, *, whole: bool = True) -> C:
        """Like `collection`, but returns an empty collection for an absent key. The first insert creates the key."""
        found = self.collection(kind, key, whole=whole)
        return kind(self, key, kind.page_of(key, ())) if found is None else found

    def any_collection(self, key: bytes, *, whole: bool = True) -> Collection | None:
        """Like `collection`, for a collection of any type. Returns None for a string."""
        record_type = self.type_of(key)
        if record_type not in VALUES:
            return None
        root = self._root(key, whole=whole)
        return None if root is None else VALUES[record_type](self, key, root)

    def _root(self, key: bytes, *, whole: bool = True) -> Page | None:
        """The root page of a collection of any type. Raises RespError (WRONGTYPE) for a string."""
        batch = self._batch
        if batch is None:
            root = None if 0 < (self.engine.expiry(key) or 0) <= self.now_ms else self.pages.applied(key)
        else:
            root = self._changed_root(batch, key)
            if root is None and self.exists(key) and ((state := batch.changes.get(key)) is None or is_expiry(state)):
                root = self.pages.applied(key)
        if root is None:
            if self.exists(key):
                raise errors.wrong_type()
            return None
        if whole and 0 < root.due_ms <= self.now_ms:
            return timers.without_expired(self, key, root)
        return root

    def _changed_root(self, batch: Batch, key: bytes) -> Page | None:
        """The root page of a live collection that the open write transaction has created or changed."""
        root = self.pages.changed.get(key)
        if root is None:
            return None
        state = batch.changes.get(key)
        if not isinstance(state, Record) or state.type != root.type or 0 < state.expire_ms <= self.now_ms:
            return None
        return root

    def set_collection(self, kind: type[Collection], key: bytes, items: Any, expire_at_ms: int = NO_EXPIRY) -> None:
        """Replaces `key` with a collection of `items` (`Collection.page_of`). Without items the key is deleted, unless
        it is a stream."""
        page = kind.page_of(key, items)
        if len(page) or kind.may_be_empty:
            self._put_root(key, page, expire_at_ms)
        else:
            self.delete(key)

    def expire_fields(self, key: bytes, expiries: Iterable[tuple[bytes, int]]) -> None:
        """Sets the expiry times of existing fields of a hash."""
        value = self.changing(HashValue, key, whole=False)
        for name, at_ms in expiries:
            value.expire(name, at_ms)

    def open_collection(self, key: bytes, root: Page) -> None:
        """Registers `root` as the value of `key` in the open write transaction, before `root` is changed."""
        batch = self._batch
        if batch is None or self._changed_root(batch, key) is not root:
            self._put_root(key, root, self.expire_at_ms(key))
            return
        self._begin_write(key)
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)

    def _put_root(self, key: bytes, root: Page, expire_ms: int) -> None:
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)
        self._begin_write(key).batch.changes[key] = Record(root.type, expire_ms, b"")  # `Pages.finish` adds the value
        self.pages.open(key, root)
