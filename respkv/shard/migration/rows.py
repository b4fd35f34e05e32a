"""Reads the stored records of single keys for a copy attempt, as the rows or chunks that the target writes.

Values are not decoded, except for the root of a large collection, which holds the collection id of its pages. The
target gets those pages under another id, and the collection's name page together with each copy of its root. Once
the target has a large string or document, it gets only the deltas, until the source rewrites the value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from hashlib import blake2b
from typing import Final

from respkv.keyspace.collections.data_types import DATA_TYPES
from respkv.keyspace.collections.tree import collection_id_and_last, with_collection_id
from respkv.keyspace.prefetch import Lookup, Prefetch
from respkv.keyspace.slots import CopyAttempt
from respkv.keyspace.system import COLLECTION_ID_BYTES, PAGES_BUCKET, TYPE, client_key, page_key, parse_page_key
from respkv.keyspace.values import STRING, TREE_FLAG
from respkv.shard.protocol.migration import Chunk
from respkv.storage import delta
from respkv.storage.engine import LargeValueReader, Reader, Row
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch
from respkv.storage.record import MARKER, MARKER_VALUE, TOMBSTONE, Record
from respkv.storage.unreadable import is_marker_error

PREFETCH_BYTES: Final = 8 << 20
_PLAIN_TYPES: Final = frozenset((STRING, TOMBSTONE, TYPE, MARKER))  # the records that are not pages


class StringStream:
    """Reads a large string in chunks, as it was when its base record had the version `base_version`."""

    def __init__(self, key: bytes, value: LargeValueReader, base_version: int | None) -> None:
        self.key = key
        self.base_version = base_version
        self.close = value.close
        self._chunks = enumerate(value)
        self._remaining_bytes = value.value_bytes

    @property
    def is_exhausted(self) -> bool:
        return not self._remaining_bytes

    def next_chunk(self) -> Chunk:
        """Raises `Damaged` if the value is corrupt."""
        index, data = next(self._chunks)
        self._remaining_bytes -= len(data)
        return Chunk(self.key, index, self.is_exhausted, data)


class RowReader:
    """Reads the applied state of `engine` for `attempt`. Its methods may raise `Damaged` and `UnknownType`.

    A marker is copied like any other record if `is_lost` says that no replica has the value of its key.

    Attributes:
        staged_ids: the target's id for each large collection whose root has been read, by the source's id.
        new_collections: the id and highest page number of those whose pages the caller has yet to look up.
    """

    def __init__(self, engine: Reader, attempt: CopyAttempt, is_lost: Callable[[bytes], bool]) -> None:
        self.staged_ids: dict[bytes, bytes] = {}
        self.new_collections: list[tuple[bytes, int]] = []
        self._engine = engine
        self._is_lost = is_lost
        self._salt = b"%d %d %d" % (attempt.migration, attempt.term, attempt.counter)
        self._streamed: dict[bytes, int | None] = {}  # the base version of each large value that the target has
        self._prefetch: Prefetch | None = None

    def clone(self) -> RowReader:
        """Returns a reader in the same state, whose reads do not affect this one."""
        clone = copy(self)
        clone.staged_ids, clone.new_collections, clone._streamed = dict(self.staged_ids), [], dict(self._streamed)
        return clone

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Starts to prefetch `keys`, up to about `PREFETCH_BYTES`, unless the last prefetch is still in progress."""
        if self._prefetch is not None and not self._prefetch.is_done:
            return
        left_bytes = PREFETCH_BYTES

        def look_up(key: bytes) -> list[Lookup] | Fetch | None:
            nonlocal left_bytes
            if self._engine.fetcher.can_probe and self._engine.is_short(key):
                return self._engine.begin_fetch(key)
            left_bytes -= self.size_of(key)
            return [partial(self._engine.fetch, key)] if left_bytes > 0 and key not in self._streamed else []

        self._prefetch = Prefetch(self._engine.fetcher, (partial(look_up, key) for key in list(keys) if left_bytes > 0))

    def size_of(self, key: bytes) -> int:
        """Returns about how many bytes `read` would load for `key`, or 0 if that is less than 4 KiB."""
        if self._engine.is_short(key):
            return 0
        return sum(self._engine.sizes_of_deltas(key)) if self._is_streamed(key) else self._engine.stored_bytes(key)

    def read(self, key: bytes) -> list[Row]:
        """Returns the rows that bring the target's copy of the stored key, timer or page `key` up to date."""
        if self._streamed:
            if self._is_streamed(key):
                return [self._joined_delta(key)]
            self._streamed.pop(key, None)
        engine = self._engine
        bucket = engine.bucket_of(key)
        records = self._records(key, bucket)
        if bucket == PAGES_BUCKET:
            collection_id, number = parse_page_key(key)
            key = page_key(self.staged_ids[collection_id], number)
        elif records[0].type not in _PLAIN_TYPES:
            data_type = DATA_TYPES[records[0].type & ~TREE_FLAG]
            if records[0].type & TREE_FLAG:
                return self._root_rows(key, records)
            if data_type.join_deltas and self._may_follow_by_deltas(records[0]):
                self._streamed[key] = engine.base_version(key)
        return [(key, *record) for record in records]

    def _records(self, key: bytes, bucket: int) -> list[Record]:
        engine = self._engine
        try:
            records = [] if engine.is_short(key) else engine.versions(key, bucket)
            return records or [engine.get(key, bucket) or Record(TOMBSTONE, 0, b"")]
        except Damaged as corruption:
            if not (is_marker_error(engine, corruption) and self._is_lost(key)):
                raise
        return [Record(MARKER, engine.stored_expiry(key) or 0, MARKER_VALUE)]

    # -- large collections

    def _root_rows(self, key: bytes, records: list[Record]) -> list[Row]:
        collection_id, last = collection_id_and_last(records)
        if collection_id not in self.staged_ids:
            self.staged_ids[collection_id] = self._staged_id(collection_id)
            self.new_collections.append((collection_id, last))
        staged, (base, *deltas) = self.staged_ids[collection_id], records
        base = base._replace(value=with_collection_id(base.value, staged))
        return [(page_key(staged, 0), TYPE, 0, key), *[(key, *record) for record in (base, *deltas)]]

    def _staged_id(self, collection_id: bytes) -> bytes:
        """Returns a new id for each copy attempt: the target may still be sweeping the pages of an earlier one."""
        return blake2b(collection_id + self._salt, digest_size=COLLECTION_ID_BYTES).digest()

    # -- large strings and documents

    def _may_follow_by_deltas(self, base: Record) -> bool:
        return len(base.value) >= self._engine.tunables.migration_large_key_bytes and base.expire_ms <= delta.EXPIRY_MAX

    def open_stream(self, key: bytes) -> StringStream | None:
        """Starts reading a large string in chunks. Returns None if `key` must be read with `read`. Raises OSError."""
        engine = self._engine
        base_version = engine.base_version(key)  # first, because a cold read must not leave the value open
        value = None if self._is_streamed(key) else engine.read_long(key, engine.bucket_of(key), 1)
        if value is None:
            return None
        if value.type != STRING or value.expire_ms > delta.EXPIRY_MAX:
            value.close()
            return None
        return StringStream(key, value, base_version)

    def note_streamed(self, stream: StringStream) -> None:
        """Records that the target has written the string. The next `read` returns its expiry and later changes."""
        self._streamed[stream.key] = stream.base_version

    def forget_streamed(self, databases: frozenset[int]) -> None:
        """Records that the target loses its large values in `databases`, so that they are sent whole again."""
        self._streamed = {key: base for key, base in self._streamed.items() if client_key(key)[0] not in databases}

    def _is_streamed(self, key: bytes) -> bool:
        """Whether the target has a large value that differs from the current one only by deltas."""
        return key in self._streamed and self._streamed[key] == self._engine.base_version(key)

    def _joined_delta(self, key: bytes) -> Row:
        """Joins all deltas of a value. Applying those that the target's copy already includes changes nothing."""
        expire_ms = self._engine.stored_expiry(key) or 0
        record_type = self._engine.type_of(key)
        join = DATA_TYPES[record_type].join_deltas
        assert join is not None
        value = join(self._engine.deltas_of(key))
        return key, record_type, delta.flagged(expire_ms, joined=bool(value), empty=not value), value
