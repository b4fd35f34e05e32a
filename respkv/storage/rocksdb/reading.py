"""The members of `respkv.storage.engine.Reader`, on RocksDB. The protocol documents each of them."""

from __future__ import annotations

import random
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final, Literal

from respkv.constants.tunables import Tunables
from respkv.storage import record
from respkv.storage.cache import MEDIUM_BYTES_MAX, ReadCache, end_of_time, unexpired
from respkv.storage.engine import BASE, Measure, ReplacementListener, StoredRecord, StringLayout
from respkv.storage.errors import Damaged, OnDamage
from respkv.storage.fetching import Fetch, NotCached
from respkv.storage.record import MARKER, STRING, Record, make_record
from respkv.storage.rocksdb import rows
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.listing import Deadlines, KeyTable
from respkv.storage.rocksdb.metadata import Metadata
from respkv.storage.rocksdb.read_ahead import read_ahead
from respkv.storage.rocksdb.rows import Head, Layout
from respkv.storage.rocksdb.salvage import salvage
from respkv.storage.rocksdb.values import FrozenView, LargeValueReader, Values
from respkv.storage.unreadable import marker_error

_HEADS_MAX: Final = 256
_HEAD_KEYS_BYTES: Final = 256 << 10  # fewer heads are cached if their keys are long
_SAMPLED_HEADS: Final = 128


class RocksDBReader:
    """The read path. The most recently read heads are cached until the next write, because one command looks up the
    same key several times."""

    path: Path
    tunables: Tunables
    on_damage: OnDamage
    reads_when_writing = True
    replacement_listener: ReplacementListener | None = None

    def __init__(self, database: Database, layout: Layout, cache_bytes: int) -> None:
        self._database = database
        self.fetcher = database.fetcher
        self._layout = layout
        self._metadata = metadata = Metadata(database, layout)
        self._keys = KeyTable(database, metadata, rows.HEADS, metadata.keys)
        self._values = Values(database)
        self._heads: dict[bytes, Head | None] = {}
        self.bucket_of = layout.bucket_of
        self.group_of = layout.group_of
        self.bucket_count = layout.bucket_count
        self.hidden = layout.hidden
        self.cache = ReadCache(cache_bytes)
        self.expiry: Callable[[bytes], int | None] = self._expiry
        self.deadlines = Deadlines(database, layout, metadata, self._expiry)

    def _head(self, key: bytes, bucket: int | None = None, may_wait: bool = True) -> Head | None:
        heads = self._heads
        if key in heads:
            return heads[key]
        if bucket is None:
            bucket = self.bucket_of(key)
        if not self._metadata.keys.by_bucket[bucket]:
            return None
        stored = self._database.get(rows.head_row(bucket, key), may_wait)
        if len(heads) >= _HEADS_MAX or len(heads) * len(key) > _HEAD_KEYS_BYTES:
            heads.clear()
        head = heads[key] = None if stored is None else rows.decode_head(stored)
        return head

    def _value_head(self, key: bytes, bucket: int | None = None) -> Head | None:
        """Works like `_head` for a caller that needs the type or the value. Raises `Damaged` for a marker."""
        head = self._head(key, bucket)
        if head is not None and head.type == MARKER:
            raise self._marked(key)
        return head

    def _fetched_head(self, key: bytes, bucket: int | None = None) -> Head | None:
        """Works like `_value_head`, and fetches all value rows together."""
        head = self._value_head(key, bucket)
        if head is not None and head.chain is not None:
            self._values.fetch(head.chain)
        return head

    def fetch(self, key: bytes) -> None:
        self._fetched_head(key)

    def begin_fetch(self, key: bytes) -> Fetch | None:
        if key in self._heads or self.cache.get_cached(key) is not None:
            return None
        return self._database.begin_fetch(rows.head_row(self.bucket_of(key), key))

    def fetch_for_write(self, key: bytes) -> None:
        head, listener = self._head(key), self.replacement_listener
        if head is not None and listener is not None and head.type in listener.types:
            self.fetch(key)

    def _marked(self, key: bytes) -> Damaged:
        corruption = marker_error(self.path, key)
        self.on_damage(corruption)
        return corruption

    # --- one key

    def __contains__(self, key: bytes) -> bool:
        return self.cache.get_cached(key) is not None or self._head(key) is not None

    def has(self, key: bytes, bucket: int) -> bool:
        return self.cache.get_cached(key) is not None or self._head(key, bucket) is not None

    def is_live(self, key: bytes, now_ms: int) -> bool:
        expire_ms = self.stored_expiry(key)
        return expire_ms is not None and not 0 < expire_ms <= now_ms

    def stored_expiry(self, key: bytes) -> int | None:
        cached = self.cache.get_cached(key)
        if cached is not None:
            return 0 if isinstance(cached, bytes) else cached[0]
        head = self._head(key)
        return None if head is None else head.expire_ms

    def _expiry(self, key: bytes) -> int | None:
        return (self.stored_expiry(key) or None) if self._metadata.expiring.total else None

    def type_of(self, key: bytes) -> int:
        head = self._value_head(key)
        return 0 if head is None else head.type

    def get(self, key: bytes, bucket: int | None = None) -> Record | None:
        head = self._fetched_head(key, bucket)
        if head is None:
            return None
        if head.chain is None:
            value = head.value
        else:
            value = b"".join(self._values.contents(key, head) if head.type == STRING else self._values.base(head))
        return make_record((head.type, head.expire_ms, value))

    def get_plain(
        self, bucket: int, key: bytes, now_ms: Callable[[], int] = end_of_time
    ) -> bytes | Literal[False] | None:
        held = self.cache.get_cached(key)
        if held is None:
            head = self._head(key, bucket)
            if head is None:
                return None
            if head.type != STRING:
                return False
            if head.chain is None:
                value = head.value
            elif head.chain.length <= min(MEDIUM_BYTES_MAX, self.tunables.large_value_bytes):
                self._values.fetch(head.chain)
                value = b"".join(self._values.contents(key, head))
            else:
                return False
            held = (head.expire_ms, value) if head.expire_ms else value
            self.cache.add(key, held)
        return held if isinstance(held, bytes) else unexpired(held, now_ms)

    def find(self, key: bytes, before_read: Callable[[bytes], None] | None = None) -> bytes | Record | Measure | None:
        """Never calls `before_read`, because the head holds the metadata of a large value."""
        cached = self.cache.get_cached(key)
        if cached is not None:
            return cached if isinstance(cached, bytes) else make_record((STRING, cached[0], cached[1]))
        head = self._head(key)
        if head is None:
            return None
        if head.type == MARKER:
            raise self._marked(key)
        if head.chain is not None and head.chain.base_id:
            return self.measure(key, self.bucket_of(key)) or self.get(key)
        if head.type == STRING:
            self.cache.add(key, (head.expire_ms, head.value) if head.expire_ms else head.value)
            if not head.expire_ms:
                return head.value
        return make_record((head.type, head.expire_ms, head.value))

    def measure(self, key: bytes, bucket: int) -> Measure | None:
        head = self._value_head(key, bucket)
        if head is None:
            return None
        length = len(head.value) if head.chain is None else head.chain.length
        return Measure(head.type, head.expire_ms, length) if length >= self.tunables.large_string_bytes else None

    def is_short(self, key: bytes) -> bool:
        try:
            head = self._head(key, may_wait=False)
        except (Damaged, NotCached):
            return False
        return head is not None and head.chain is None

    def read_long(self, key: bytes, bucket: int, value_bytes_min: int) -> LargeValueReader | None:
        head = self._value_head(key, bucket)
        if head is None or head.chain is None or head.chain.length < value_bytes_min:
            return None
        if head.type != STRING and head.chain.has_deltas:
            return None
        self.fetch(key)
        return LargeValueReader(self._database, key, head, head.chain.length)

    def base(self, key: bytes, bucket: int) -> Record | None:
        head = self._value_head(key, bucket)
        return None if head is None else _to_record(next(self._values.records(key, head)))

    def versions(self, key: bytes, bucket: int) -> list[Record]:
        head = self._fetched_head(key, bucket)
        return [] if head is None or head.type == STRING else list(map(_to_record, self._values.records(key, head)))

    def deltas_of(self, key: bytes) -> list[bytes]:
        return [b"".join(each.chunks) for each in self._deltas(key)]

    def sizes_of_deltas(self, key: bytes) -> list[int]:
        return [each.value_bytes for each in self._deltas(key)][::-1]

    def _deltas(self, key: bytes) -> Iterable[StoredRecord]:
        head = self._head(key)
        return () if head is None else self._values.deltas(key, head)

    def has_deltas(self, key: bytes) -> bool:
        head = self._head(key)
        return head is not None and head.chain is not None and head.chain.has_deltas

    def fingerprint(self, key: bytes) -> bytes:
        head = self._head(key)
        if head is None:
            return b""
        chain = head.chain
        if chain is not None and not chain.has_deltas:
            return record.fingerprint_with(head.type, head.expire_ms, key, chain.base_bytes, chain.base_crc)
        return record.fingerprint_of(key, Record(head.type, head.expire_ms, b"".join(self._values.contents(key, head))))

    def stored_bytes(self, key: bytes) -> int:
        head = self._head(key)
        return 0 if head is None else head.stored_bytes(key)

    # --- parts of a string, in which the position of a delta is the number of its first row

    def _string_head(self, key: bytes) -> Head:
        head = self._value_head(key)
        assert head is not None
        return head

    def string_layout(self, key: bytes) -> StringLayout:
        head = self._string_head(key)
        if head.chain is None:
            return StringLayout(len(head.value), 0, 0)
        return StringLayout(head.chain.base_bytes, head.chain.deltas_id, head.chain.delta_rows)

    def read_deltas(self, key: bytes, position: int) -> tuple[dict[int, bytes], int]:
        chain = self._string_head(key).chain
        return ({}, 0) if chain is None else self._values.deltas_from(chain, position, self.tunables.value_chunk_bytes)

    def read_parts(self, key: bytes, bounds: Mapping[int, tuple[int, int]]) -> dict[int, bytes]:
        head = self._string_head(key)
        if head.chain is None or not head.chain.base_id:
            return {BASE: head.value[slice(*bounds[BASE])]}
        return self._values.parts(head.chain, bounds)

    # --- detecting changes

    def record_version(self, key: bytes) -> int | None:
        head = self._head(key)
        return None if head is None else head.version

    def live_version(self, key: bytes, now_ms: int) -> int | None:
        head = self._head(key)
        return None if head is None or 0 < head.expire_ms <= now_ms else head.version

    def value_version(self, key: bytes) -> int | None:
        head = self._head(key)
        return None if head is None else head.version if head.chain is None else head.chain.value_version

    def base_version(self, key: bytes) -> int | None:
        head = self._head(key)
        return None if head is None else head.version if head.chain is None else head.chain.base_version

    def appended_versions(self) -> Container[int]:
        return (self._metadata.last.sequence,)

    def mark_time(self) -> None:
        """Does nothing: each head holds the exact time of its write."""

    def written_ms(self, keys: Iterable[bytes]) -> list[int]:
        return [self._metadata.last.clock_ms if head is None else head.written_ms for head in map(self._head, keys)]

    # --- counting, listing and sampling

    def __len__(self) -> int:
        return self.key_count()

    def __iter__(self) -> Iterator[bytes]:
        yield from self._keys.keys(range(self.hidden.start))
        yield from self._keys.keys(range(self.hidden.stop, self.bucket_count))

    def key_count(self, buckets: range | None = None) -> int:
        counts = self._metadata.keys
        return counts.total - counts.within(self.hidden) if buckets is None else counts.within(buckets)

    def bucket_size(self, bucket: int) -> int:
        return self._metadata.keys.by_bucket[bucket]

    def estimate_bytes(self, buckets: Sequence[int]) -> Iterator[int]:
        """Extrapolates from the first keys, except the largest, which may be an outlier."""
        sizes: list[int] = []
        for bucket in filter(self.bucket_size, buckets):
            with self._database.cursor(rows.position(rows.HEADS, bucket + 1)) as cursor:
                heads = islice(cursor.rows(rows.position(rows.HEADS, bucket)), _SAMPLED_HEADS - len(sizes))
                found = [rows.decode_head(head).stored_bytes(row_key[rows.KEY_AT :]) for row_key, head in heads]
            sizes += found
            yield sum(found)
            if len(sizes) == _SAMPLED_HEADS:
                others = max(0, sum(map(self.bucket_size, buckets)) - len(sizes))
                yield others * (sum(sizes) - max(sizes)) // (len(sizes) - 1)
                return

    def keys_in(self, bucket: int) -> list[bytes]:
        return list(self._keys.keys(range(bucket, bucket + 1)))

    def scan(self, buckets: range, first_hash: int = 0, joined_max: int = 0) -> Iterator[tuple[int, list[bytes]]]:
        return self._keys.scan(buckets, first_hash)

    def live_keys(
        self, buckets: range, now_ms: int, rng: random.Random, check: Callable[[], None]
    ) -> Iterator[list[bytes]]:
        kinds = [self._keys.without(self.deadlines.table, buckets, rng), self.deadlines.later_in(buckets, now_ms)]
        rng.shuffle(kinds)
        for kind in kinds:
            for keys in kind:
                yield keys
                check()

    def key_at(self, buckets: range, position: int) -> bytes:
        return self._keys.key_at(buckets, position)

    def sample(self, buckets: range, sample_size: int, rng: random.Random) -> list[bytes]:
        return self._keys.sample(buckets, sample_size, rng)

    def bulk_reader(self) -> None:
        """Returns None, because the keys of a bucket are stored together."""

    def freeze(self, buckets: range) -> FrozenView:
        return FrozenView(self._database, buckets)

    def export(self) -> Iterator[StoredRecord]:
        with closing(self.freeze(range(self.bucket_count))) as view:
            for key, head in view.heads():
                yield from view.values.records(key, head)

    def stored_records(self, key: bytes) -> list[Record]:
        head = self._fetched_head(key)
        return [] if head is None else list(map(_to_record, self._values.records(key, head)))

    def checksums(self, key: bytes) -> bytes:
        head = self._head(key)
        return b"" if head is None else self._values.checksums(key, head)

    def salvage(self) -> Iterator[list[StoredRecord]]:
        return salvage(self._database, self._layout)

    def in_disk_order(self, buckets: range) -> Iterator[bytes]:
        """The keys are listed into the block cache, so looking up their heads reads nothing more."""
        heads = ((key, head) for key in self._keys.keys(buckets) if (head := self._head(key)) is not None)
        return (key for key, _ in read_ahead(self._database, heads))

    # --- expiries

    @property
    def expiring_count(self) -> int:
        return self._metadata.expiring.total

    def expiring_count_in(self, buckets: range) -> int:
        return self._metadata.expiring.within(buckets)

    def expiring(self, buckets: range) -> Iterator[bytes]:
        return self.deadlines.table.keys(buckets)


def _to_record(stored: StoredRecord) -> Record:
    return Record(stored.type, stored.field, b"".join(stored.chunks))
