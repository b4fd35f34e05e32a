"""`CollectionOps`: looks up, creates and replaces the values of all types but strings."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from respkv.keyspace.collections import timers
from respkv.keyspace.collections.data_types import VALUES
from respkv.keyspace.collections.document_pages import Document
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.list_pages import Items
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.values import C, Collection
from respkv.keyspace.slots import SlotRecord
from respkv.keyspace.suspension import CHUNK_ITEMS, Suspender, checked
from respkv.keyspace.values import HASH, STRING, TREE_FLAG
from respkv.keyspace.view import NO_EXPIRY
from respkv.keyspace.write_txn import WriteTxn
from respkv.replies import errors
from respkv.replies.reply_limit import size_of
from respkv.storage.batch import State, is_expiry
from respkv.storage.engine import Writer
from respkv.storage.record import Record, make_record

_PARSING_COST: Final = 16  # parsing JSON takes about this many times as long as loading a string of the same size


class CollectionOps(WriteTxn):
    """Adds collections to `WriteTxn`. A collection's contents are changed through the `Collection` objects that these
    methods return."""

    def __init__(self, engine: Writer, now: Callable[[], float], slot_record: SlotRecord | None = None) -> None:
        super().__init__(engine, now, slot_record)
        self.encodings = Encodings()
        self.found_key: bytes | None = None
        """The last key that a lookup has found alive. It spares `Machine.answer` two more lookups of that key."""

    def type_of(self, key: bytes) -> int:
        """Takes the type from a cached root page if possible, which saves reading its record."""
        if self.batch is None and (root := self.pages.cached(key)) is not None:
            code = root.type & ~TREE_FLAG if self.exists(key) else 0
        else:
            code = super().type_of(key)
        if code:
            self.found_key = key
        return code

    def collection(self, kind: type[C], key: bytes, *, whole: bool = True) -> C | None:
        """The collection of class `kind` stored under `key`; None if the key is absent.

        Pass `whole=False` if the command accesses only the hash fields that it names: expired fields are then not
        removed first.

        Raises:
            RespError: WRONGTYPE, the key holds another type.
            ReadNeedsLog: the read must be repeated in a write transaction, for example to remove expired fields.
            Damaged: the collection is corrupt.
        """
        if key in self._open_collections and (value := self._still_open(kind, key)) is not None:
            return value
        root = self._root(key, whole)
        if root is None:
            return None
        if root.type & ~TREE_FLAG != kind.type:
            raise errors.wrong_type()
        return kind(self, key, root)

    def changing(self, kind: type[C], key: bytes, *, whole: bool = True) -> C:
        """Like `collection`, but returns an empty collection for an absent key. The first insert creates the key."""
        if key in self._open_collections and (value := self._still_open(kind, key)) is not None:
            return value
        root = self._root(key, whole)
        if root is None:
            root = kind.page_of(key, ())
        elif root.type & ~TREE_FLAG != kind.type:
            raise errors.wrong_type()
        return kind(self, key, root)

    def _still_open(self, kind: type[C], key: bytes) -> C | None:
        """The object through which an earlier command of the write transaction changed `key`, if it can be reused.

        Nothing has to invalidate that object. It is reused only if `PageCache.finish` would write its root page under
        the same placeholder record, which any deletion, overwrite or change of expiry replaces.
        """
        value, placeholder = self._open_collections[key]
        changes, root = self._changes, value.root
        if changes is None or changes.batch.changes.get(key) is not placeholder:
            return None
        if self.pages.changed.get(key) is not root or type(value) is not kind:
            return None
        if root.due_ms or 0 < placeholder.expire_ms <= self.now_ms:
            return None
        # A reused object skips `_begin_write`, which tells watches, blocked clients and the observer of a change.
        return None if self.observer is not None or key in changes.pending_watches or key in self.awaited else value

    def any_collection(self, key: bytes, *, whole: bool = True) -> Collection | None:
        """Like `collection`, for a collection of any type. Returns None for a string."""
        record_type = self.type_of(key)
        if record_type <= STRING:  # 0 if the key is absent
            return None
        root = self._root(key, whole)
        return None if root is None else VALUES[record_type](self, key, root)

    def _root(self, key: bytes, whole: bool) -> Page | None:
        """The root page of a collection of any type. Raises RespError (WRONGTYPE) for a string."""
        batch, engine = self.batch, self._engine
        state = None if batch is None else batch.changes.get(key)
        if state is not None and not is_expiry(state):
            root = self._changed_root(key, state)
            if root is None and not self.exists(key):
                return None
        elif self.is_ahead and self._in_flight.has_change(key):
            if not self.exists(key):
                return None
            root = self._root_in_flight(key)
        else:
            if batch is None or (state is None and not batch.cleared):
                version = engine.live_version(key, self.now_ms)
            else:
                version = engine.record_version(key) if batch.is_live(key, self.now_ms) else None
            if version is None:
                return None
            root = self.pages.at_version(key, version)
        if root is None:
            raise errors.wrong_type()
        if whole and 0 < root.due_ms <= self.now_ms:
            return timers.without_expired(self, key, root)
        self.found_key = key
        return root

    def _root_in_flight(self, key: bytes) -> Page | None:
        """The root page of the live key `key`, which an entry in flight has changed; None if it is a string."""
        if (changes := self._in_flight.last_write(key)) is not None:
            if (root := changes.roots.get(key)) is not None and self.pages.reuse(root):
                return root
            if self.type_of(key) == STRING:
                return None
            self.wait_for_log()  # the page was evicted or discarded
        return self.pages.applied(key)

    def _changed_root(self, key: bytes, state: State) -> Page | None:
        """The root page of `key`, whose pending change in the open write transaction is `state`; None unless that
        change stores an unexpired collection."""
        root = self.pages.changed.get(key)
        if root is None or type(state) is not Record or state.type != root.type or 0 < state.expire_ms <= self.now_ms:
            return None
        return root

    def set_collection(self, kind: type[Collection], key: bytes, items: Any, expire_at_ms: int = NO_EXPIRY) -> None:
        """Replaces `key` with a collection of type `kind` that holds `items`: a list's elements, a set's members, a
        dict of hash values or scores, a JSON value, or the content of a stream or Bloom filter. Without items the key
        is deleted, unless the type `may_be_empty`."""
        is_member_list = kind is SetValue and type(items) is list
        page = kind.page_of(key, checked(items, self.suspender.check) if is_member_list else items)
        if len(page) or kind.may_be_empty:
            self._put_root(key, page, expire_at_ms)
            if len(page) >= CHUNK_ITEMS:
                self.suspender.check()
            if isinstance(page, Fields | Items | Document):
                self.retain(key, _item_bytes(page))
            else:
                self.retain(key, max(size_of(items), page.memory_bytes))  # an empty filter may have a large root
        else:
            self.delete(key)

    def retain(self, key: bytes | None, size: int) -> None:
        """Counts `size` bytes against the size limit of the open write transaction. They are new items of the
        collection `key` or, if `key` is None, Pub/Sub messages to publish after the commit."""
        if self._changes is not None:
            self._changes.retain(key, size)

    def before_parsing(self, text_bytes: int, suspender: Suspender | None = None) -> None:
        """Call this before each step of work on a large document or Bloom filter, with the size of its input. It
        may suspend the caller, and announces a slow step if that input is large, as a very long string is.

        Work outside the shard's executions passes its own `suspender`.
        """
        if text_bytes * _PARSING_COST >= self.tunables.slow_load_bytes:
            (suspender or self.suspender).before_slow_step()
        else:
            (suspender or self.suspender).check()

    def expire_fields(self, key: bytes, expiries: Iterable[tuple[bytes, int]]) -> None:
        """Sets the expiry times of existing fields of a hash."""
        value = self.changing(HashValue, key, whole=False)
        for name, at_ms in expiries:
            value.expire(name, at_ms)

    def open_collection(self, key: bytes, value: Collection) -> None:
        """Registers `value` as that of `key` in the open write transaction, before it is changed."""
        state: Any = None if self.batch is None else self.batch.changes.get(key)
        if state is None or self._changed_root(key, state) is not value.root:
            self._put_root(key, value.root, self.expire_at_ms(key))
            return
        self._open_collections[key] = value, state  # only now, because most keys are written once per transaction
        self._begin_write(key)
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)

    def _put_root(self, key: bytes, root: Page, expire_ms: int) -> None:
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)
        changes = self._begin_write(key)
        changes.batch.changes[key] = make_record((root.type, expire_ms, b""))  # `PageCache.finish` adds the value
        if changes.retained:
            changes.retained.pop(key, None)
        self.pages.open(key, root)


def _item_bytes(page: Fields | Items | Document) -> int:
    """The total length of a page's items, including the values of a hash."""
    if isinstance(page, Document):
        return page.size_bytes
    size = sum(map(len, page.data))
    return size + sum(map(len, page.data.values())) if isinstance(page, Fields) and page.type == HASH else size
