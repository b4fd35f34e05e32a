"""Reads the contents of documents from a shard's keyspace."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeVar

from respkv.documents.codec import ONE_STEP_BYTES_MAX
from respkv.documents.lazy_free import hold
from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.collections.document_pages import Document, Loan
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.collections.field_pages import plain_hash
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.pages import earliest
from respkv.keyspace.collections.values import Collection, Mapping
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import without_waiting
from respkv.keyspace.suspension import Check
from respkv.keyspace.values import JSON, TREE_FLAG, ColdRead
from respkv.search.cold_documents import ColdDocuments, Wait
from respkv.search.parsed import LARGE_BYTES
from respkv.search.schema import Definition
from respkv.storage.engine import Reader

T = TypeVar("T")


class Indexable(NamedTuple):
    """The part of a document that an index needs. It is valid until the time `due_ms`, or forever if that is 0.

    For an applied JSON document, `content` is its unparsed page, which then belongs to the caller.
    """

    content: Any
    size_bytes: int
    due_ms: int


class LargeHash(NamedTuple):
    """The content of a hash of many pages, which is read on demand. `read` runs each step that may load pages."""

    value: HashValue
    now_ms: int
    read: Callable[[Callable[[], Any]], Any]

    def get(self, name: bytes) -> bytes | None:
        text: bytes | None = self.read(lambda: None if self._has_expired(name) else Mapping.get(self.value, name))
        return text

    def read_all(self) -> dict[bytes, bytes]:
        content: dict[bytes, bytes] = {}
        cursor = 0
        while True:
            cursor, items = self.read(partial(self._page, cursor))
            content.update(items)
            if not cursor:
                return content

    def _page(self, cursor: int) -> tuple[int, list[tuple[bytes, bytes]]]:
        cursor, items = self.value.scan(cursor, 1)
        return cursor, [item for item in items if not self._has_expired(item[0])] if self.value.root.due_ms else items

    def _has_expired(self, name: bytes) -> bool:
        return 0 < self.value.expire_at_ms(name) <= self.now_ms


def is_staged(db: Db, key: bytes) -> bool:
    """Whether `key` is a large collection of a hidden slot. It must not be read, because its pages may be missing."""
    return bool(db.hidden and db.hidden.covers(key) and db.wait_for_engine().type_of(key) & TREE_FLAG)


class Contents:
    """Reads the applied state, or if `db` is given, that state with the changes of its open write transaction.

    Applied documents bypass the page cache, so that reading millions of them evicts nothing. The exception is a large
    JSON document that a query loads: it shares its parsed form with the commands. `before_parsing` is like that of
    `Db`, and may suspend the caller or raise like a `Check`. `wait` is that of `ColdDocuments`.

    `indexable` and `load` do not handle cold reads, so call them through `read`.
    """

    def __init__(
        self, engine: Reader, before_parsing: Callable[[int], None], db: Db | None = None, wait: Wait | None = None
    ) -> None:
        self.cold = ColdDocuments(engine, wait)
        self.before_parsing = before_parsing
        self._engine = engine
        self._db = db
        self._loan: Loan | None = None  # of the JSON document that was loaded last

    @cached_property
    def _applied(self) -> Applied:
        return Applied(self._engine, self.before_parsing)

    @property
    def now_ms(self) -> int:
        """The time by which keys and hash fields expire."""
        return self._engine.clock_ms if self._db is None else self._db.now_ms

    def _is_changed(self, key: bytes) -> bool:
        batch = None if self._db is None else self._db.batch
        return batch is not None and (key in batch.changes or bool(batch.cleared))

    def read(self, key: bytes, read: Callable[[], T]) -> T:
        """Works like `ColdDocuments.read`. A changed key is in the execution's page cache, which may suspend it."""
        return read() if self._is_changed(key) else self.cold.read(key, read)

    def _find(self, key: bytes) -> tuple[Collection | None, int]:
        """Returns the unexpired collection under `key`, and its expiry."""
        if self._db is not None and self._is_changed(key):
            return self._db.any_collection(key, whole=False), self._db.expire_at_ms(key)
        expire_ms = self._engine.expiry(key) or 0
        return None if 0 < expire_ms <= self.now_ms else self._applied.find(key), expire_ms

    def indexable(self, definition: Definition, key: bytes) -> Indexable | None:
        """Returns None if `key` is not a document of the definition's type."""
        if self._db is None and not definition.on_json and (plain := self._plain_hash(definition, key)) is not None:
            return plain
        value, expire_ms = self._find(key)
        if definition.on_json:
            if not isinstance(value, DocumentValue):
                return None
            if self._is_changed(key):
                return Indexable(value.content(), value.size_bytes, expire_ms)
            self._applied.pages.drop(key)
            return Indexable(value.root, value.size_bytes, expire_ms)
        if not isinstance(value, HashValue):
            return None
        names = definition.identifiers
        if not value.root.type & TREE_FLAG and len(value) < len(names):
            names = [name for name, _ in Mapping.items(value) if name in definition.identifier_set]
        content = {name: text for name in names if (text := Mapping.get(value, name)) is not None}
        size_bytes = sum(map(len, content.values()))
        if not value.root.due_ms:
            return Indexable(content, size_bytes, expire_ms)
        now_ms, expiries = self.now_ms, dict(value.expiries())
        remaining = [at_ms for at_ms in expiries.values() if at_ms > now_ms]
        if len(expiries) - len(remaining) == len(value):
            return None
        content = {name: text for name, text in content.items() if not 0 < expiries.get(name, 0) <= now_ms}
        return Indexable(content, size_bytes, earliest([expire_ms, *remaining]))

    def _plain_hash(self, definition: Definition, key: bytes) -> Indexable | None:
        """Reads the usual hash, of one page and without expiring fields, in half the time. Returns None for others."""
        engine = self._engine
        expire_ms = engine.expiry(key) or 0
        records = [] if 0 < expire_ms <= engine.clock_ms else engine.versions(key, engine.bucket_of(key))
        if not records or (data := plain_hash(key, records)) is None:
            return None
        content = {name: data[name] for name in data.keys() & definition.identifier_set}
        return Indexable(content, sum(map(len, content.values())), expire_ms)

    def whole(self, key: bytes, check: Check) -> Any:
        """Returns the content of the document `key`, which must exist, for `respkv.search.loading`.

        It is valid until the next document is read.
        """
        if self._db is not None:
            self._db.note_uses([key])
        return self.read(key, partial(self.load, key, check))()

    def load(
        self, key: bytes, check: Check | None = None, require_unchanged: Callable[[], None] = lambda: None
    ) -> Callable[[], Any]:
        """Like `whole`, but leaves any parsing to the function that it returns.

        Without `check`, that function may be called after later writes, and repeatedly. With it, a large hash is read
        on demand, and `require_unchanged` must raise if that hash has been written since.
        """
        if self._db is not None and (cached := self._db.writer_pages.parsed_document(key)) is not None:
            return partial(self._borrow, cached.value, cached.size_bytes, cached.lend())
        if not self._is_changed(key):  # most documents are one small page, for which a page cache is only overhead
            records = self._engine.versions(key, self._engine.bucket_of(key))
            if (fields := plain_hash(key, records)) is not None:
                return lambda: fields
            if records[0].type == JSON:
                page = Document.load(JSON, key, records)
                page.version = self._engine.record_version(key) or 0
                return partial(self._parse, page, check is not None)
        value, _ = self._find(key)
        if isinstance(value, DocumentValue):
            return lambda: self._borrow(value.content(), value.size_bytes, None)
        assert isinstance(value, HashValue)
        if check is not None and value.root.type & TREE_FLAG:
            return partial(LargeHash, value, self.now_ms, partial(self._read_pages, key, check, require_unchanged))
        content = _fields(value, self.now_ms)
        return lambda: content

    def _read_pages(self, key: bytes, check: Check, require_unchanged: Callable[[], None], read: Callable[[], T]) -> T:
        def attempt() -> T:
            require_unchanged()
            return read()

        check()
        return self.read(key, attempt)

    def _parse(self, page: Document, shares: bool) -> Any:
        if page.size_bytes < LARGE_BYTES:
            return self._borrow(page.peek(self.before_parsing), page.size_bytes, None)
        page.parse(self.before_parsing)
        if not shares or self._db is None:
            return self._borrow(page.value, page.size_bytes, None)
        with suppress(ColdRead):
            without_waiting(self._engine.fetcher, partial(self._db.writer_pages.offer, page))
        return self._borrow(page.value, page.size_bytes, page.lend())

    def _borrow(self, value: Any, size_bytes: int, loan: Loan | None) -> Any:
        self._loan = loan
        if size_bytes > ONE_STEP_BYTES_MAX and isinstance(value, dict | list):
            hold(value)  # which tells `respkv.search.loading` to print it in steps
        return value


def _fields(value: HashValue, now_ms: int) -> dict[bytes, bytes]:
    """The fields that have not expired by `now_ms`."""
    content = dict(value.items())
    if value.root.due_ms:
        for name, at_ms in value.expiries():
            if at_ms <= now_ms:
                del content[name]
    return content
