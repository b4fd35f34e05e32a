"""Applies moments to the mirror, and notes what the current update has changed."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from respkv.admin.backup.moments import Moment, ShardWrites
from respkv.admin.backup.replay import Replay
from respkv.admin.backup.restoring import OWN_KEYS, RestoreScope
from respkv.admin.standby.data_types import STANDBY_TYPES
from respkv.commands.core.glob import key_matcher
from respkv.keyspace.collections.pages import decode
from respkv.keyspace.collections.tree import collection_id_and_last
from respkv.keyspace.slots import load_slot_record, slot_set
from respkv.keyspace.system import (
    DATABASES_MAX,
    LAYOUT,
    PAGES_BUCKET,
    RECORDS_BUCKET,
    alias_key,
    buckets_of,
    client_key,
    index_key,
    library_key,
    parse_page_key,
)
from respkv.keyspace.values import BLOOM, HASH, SET, SORTED_SET, TREE_FLAG
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.protocol.entry import Row, rows_of
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.opening import engine_of, open_engine
from respkv.storage.record import MARKER, Record
from respkv.storage.unreadable import is_marker_error

EDITED_BYTES_MIN = 1024
"""A smaller value is written whole, which costs less than comparing it with its earlier state."""
UPDATE_KEYS = 10_000
UPDATE_RECORD_BYTES = 2 << 20
UPDATE_EARLIER_BYTES = 16 << 20
"""An update ends at any of these sizes, so that its commands fit into one transaction."""

_MAINTAIN_EVERY_S: Final = 1.0
_MAINTAIN_FOR_S: Final = 0.25
_SYNC_EVERY_BYTES: Final = 64 << 20


def is_lost(engine: Engine, key: bytes) -> bool:
    """Whether the source has replaced a key or page with a marker (`respkv.storage.unreadable`)."""
    try:
        return engine.type_of(key) == MARKER
    except Damaged as error:
        if not is_marker_error(engine, error):
            raise
        return True


class EarlierValue(NamedTuple):
    """A large value at the start of an update. A string or document has no `records`, and a collection no `deltas`."""

    type: int
    expire_ms: int
    records: list[Record]
    base_version: int | None = None
    deltas: list[bytes] = []  # noqa: RUF012 - it never changes


@dataclass
class ShardUpdate:
    """What an update has changed in one shard, by stored key.

    Attributes:
        keys: the selected keys that were written or deleted.
        earlier: those of them that can be edited.
        collections: the keys of the large collections among `earlier`, by collection id.
        fields: by key, the last value that a page's deltas have given each field or member; None if it was removed.
            For a Bloom filter, the bits that deltas have set in each written page.
        pages: the records of each page before the first write that `fields` does not describe; none for a new page.
    """

    keys: set[bytes] = field(default_factory=set)
    earlier: dict[bytes, EarlierValue] = field(default_factory=dict)
    collections: dict[bytes, bytes] = field(default_factory=dict)
    fields: defaultdict[bytes, dict[bytes, Any]] = field(default_factory=lambda: defaultdict(dict))
    pages: dict[bytes, list[Record]] = field(default_factory=dict)


@dataclass
class Update:
    """What the moments of an update have changed.

    Attributes:
        flushed: the databases that are emptied first.
        definitions: the stored keys of the libraries, indexes and aliases that were written or deleted.
    """

    shards: defaultdict[int, ShardUpdate] = field(default_factory=lambda: defaultdict(ShardUpdate))
    flushed: set[int] = field(default_factory=set)
    definitions: set[bytes] = field(default_factory=set)
    record_bytes: int = 0
    earlier_bytes: int = 0

    def ends_before(self, moment: Moment) -> bool:
        """A flush or a handover comes first in its update, so that a key's earlier and later state are in one place."""
        if not self.record_bytes:
            return False
        return (
            self.record_bytes >= UPDATE_RECORD_BYTES
            or self.earlier_bytes >= UPDATE_EARLIER_BYTES
            or sum(len(shard.keys) for shard in self.shards.values()) >= UPDATE_KEYS
            or any(writes.is_handover or writes.cleared for writes in moment.writes)
        )


class Mirror:
    """Opens the shards of a fetched `replay`, which `cleanup` closes. Any method may raise StorageError and OSError.

    Attributes:
        update: what has changed in `scope`; the caller replaces it to begin the next update.
        ahead_ms: by shard, how far its time is ahead. That is subtracted from the expiries that the standby gets.
        highest_ahead_ms: `StandbyPosition.ahead_ms`. The constructor takes its value so far.
    """

    def __init__(
        self, replay: Replay, scope: RestoreScope, cleanup: ExitStack, highest_ahead_ms: Mapping[int, int] | None = None
    ) -> None:
        self.ahead_ms = defaultdict[int, int](int)
        self.highest_ahead_ms = dict(highest_ahead_ms or {})
        self.engines: dict[int, Engine] = {}
        self.update = Update()
        self.databases = range(DATABASES_MAX) if scope.database is None else (scope.database,)
        self.scope = scope
        self._matches = key_matcher(scope.pattern or b"*")
        self._definition_prefixes = (
            *([library_key(b"")] if scope.with_functions else []),
            *([index_key(b""), alias_key(b"")] if scope.with_indexes else []),
        )
        self._cleanup = cleanup
        self._lost_keys = replay.lost_keys
        self._maintain_at = 0.0
        self._synced_bytes: dict[int, int] = {}
        for shard, engine in replay.open_shards():
            self._add(shard, engine)
            self.note_ahead(shard, replay.ahead_ms(shard, engine))

    def note_ahead(self, shard: int, ahead_ms: int) -> None:
        self.ahead_ms[shard] = ahead_ms
        if ahead_ms > self.highest_ahead_ms.get(shard, 0):
            self.highest_ahead_ms[shard] = ahead_ms

    def latest_expired_ms(self, shard: int, unix_ms: int) -> int:
        """Returns the latest expiry in the shard's time that may have passed at the standby by `unix_ms`.

        A shard that is ahead runs slow, so the expiries that were sent earlier come sooner than its own. Their keys
        may have moved to another shard since.
        """
        slewed_ms = max((ms - self.ahead_ms[each] for each, ms in self.highest_ahead_ms.items()), default=0)
        return unix_ms + self.ahead_ms[shard] + slewed_ms

    def _add(self, shard: int, engine: Engine) -> None:
        self.engines[shard] = self._cleanup.enter_context(closing(engine))
        self._cleanup.callback(engine.fail)  # skips the final sync

    def keys(self, shard: int, database: int) -> Iterator[bytes]:
        """Yields the selected stored keys that a shard owns."""
        engine = self.engines[shard]
        hidden = slot_set(load_slot_record(engine).hidden)
        keys = filter(self._is_selected, engine.in_disk_order(buckets_of(database)))
        return (key for key in keys if not (hidden and hidden.covers(key)))

    def owned(self, shard: int, keys: Iterable[bytes]) -> list[bytes]:
        """Returns those of the stored `keys` that are selected, and that a shard has and owns."""
        engine = self.engines[shard]
        hidden = slot_set(load_slot_record(engine).hidden)
        return hidden.exclude([key for key in keys if key in engine and self._is_selected(key)])

    def definitions(self) -> list[bytes]:
        """Returns the stored keys of the selected libraries, indexes and aliases: shard 0's, as in a restore."""
        keys = self.engines[COORDINATOR_SHARD].keys_in(RECORDS_BUCKET)
        return [key for key in keys if key.startswith(self._definition_prefixes)]

    def _is_selected(self, key: bytes) -> bool:
        database, name = client_key(key)
        return database in self.databases and name not in OWN_KEYS and bool(self._matches(name))

    def apply(self, moment: Moment) -> None:
        """Adds a moment to the update, for which `Update.ends_before` must be false."""
        for writes in moment.writes:
            if writes.shard not in self.engines:
                first = self.engines[COORDINATOR_SHARD].path
                self._add(writes.shard, open_engine(first.with_name(str(writes.shard)), engine_of(first), **LAYOUT))
        cleared = {writes.shard: writes.cleared for writes in moment.writes if writes.cleared}
        if cleared:
            self._note_flush(cleared)
        for writes in moment.writes:
            engine = self.engines[writes.shard]
            self._note_writes(writes, may_edit=not cleared)
            engine.append(engine.applied + 1, engine.applied_term, engine.clock_ms, writes.columns)
            self._lost_keys.note(writes.shard, writes.columns)
        if pair := {writes.shard: self.engines[writes.shard] for writes in moment.writes if writes.is_handover}:
            self._lost_keys.hand_over(pair)

    def _note_flush(self, cleared: dict[int, list[bytes]]) -> None:
        """A cluster client flushes one shard at a time, so the keys of a flush may have to be deleted one by one."""
        if any(client_key(key)[0] == 0 for keys in cleared.values() for key in keys):
            self.update.definitions.update(self.definitions())  # it drops indexes, at the source and at the standby
        for database in self.databases:
            holders = {shard for shard in self.engines if self._owns_keys(shard, database)}
            emptied = {
                shard
                for shard in holders
                if any(not key or client_key(key)[0] == database for key in cleared.get(shard, ()))
            }
            if emptied and emptied == holders and self.scope.pattern is None:
                self.update.flushed.add(database)
            else:
                for shard in emptied:
                    self.update.shards[shard].keys.update(self.keys(shard, database))

    def _owns_keys(self, shard: int, database: int) -> bool:
        engine = self.engines[shard]
        hidden = slot_set(load_slot_record(engine).hidden)
        return any(hidden.exclude(list(keys)) for _, keys in engine.scan(buckets_of(database)))

    def _note_writes(self, writes: ShardWrites, *, may_edit: bool) -> None:
        """Notes the keys of `writes`, and keeps the earlier state of large values before it is overwritten."""
        update, columns, engine = self.update, writes.columns, self.engines[writes.shard]
        shard, keys = update.shards[writes.shard], columns.keys[len(writes.cleared) :]
        update.record_bytes += len(columns.records)
        new = [key for key in set(keys) - shard.keys if self._is_selected(key) and writes.is_visible(key)]
        shard.keys.update(new)
        if not columns.fields:  # only plain strings, which are written whole
            return
        for key in new if may_edit else ():
            self._keep_earlier(engine, shard, key)
        for row in rows_of(columns) if shard.collections and PAGES_BUCKET in columns.buckets else ():
            if row.bucket == PAGES_BUCKET and row.key not in shard.pages:
                self._note_page(engine, shard, row)
        if writes.shard == COORDINATOR_SHARD and RECORDS_BUCKET in columns.buckets:
            update.definitions.update(key for key in keys if key.startswith(self._definition_prefixes))

    def _note_page(self, engine: Engine, shard: ShardUpdate, row: Row) -> None:
        """Keeps a page before it is first written, unless the record itself says what changes."""
        collection_id = parse_page_key(row.key)[0]
        if (key := shard.collections.get(collection_id)) is None:
            return
        if row.field < 0 and row.encoded[0] in (HASH, SET, SORTED_SET) and (value := row.value):
            words = decode(value)
            if isinstance(words[0], float):  # the order by score, which follows from the members
                return
            if isinstance(words[0], bytes) and int not in map(type, words):  # an integer is a field's expiry
                shard.fields[key].update(zip(words[::2], words[1::2], strict=True))
                return
        if row.encoded[0] == BLOOM:
            bits = shard.fields[key].setdefault(row.key, [])
            if row.field < 0 and row.value and list not in map(type, words := decode(row.value)):
                bits += words
                return
        if is_lost(engine, row.key):  # it has no earlier state to compare with
            shard.earlier.pop(key, None)
        else:
            records = shard.pages[row.key] = engine.versions(row.key, PAGES_BUCKET)
            self.update.earlier_bytes += sum(len(record.value) for record in records)

    def _keep_earlier(self, engine: Engine, shard: ShardUpdate, key: bytes) -> None:
        if is_lost(engine, key):
            return
        kind, expire_ms = engine.type_of(key), engine.expiry(key) or 0
        if not (kind & TREE_FLAG or engine.stored_bytes(key) >= EDITED_BYTES_MIN):
            return
        if STANDBY_TYPES[kind & ~TREE_FLAG].edit_deltas:
            deltas = list(filter(None, engine.deltas_of(key)))
            shard.earlier[key] = EarlierValue(kind, expire_ms, [], engine.base_version(key), deltas)
            self.update.earlier_bytes += sum(map(len, deltas))
        else:
            records = engine.versions(key, engine.bucket_of(key))
            shard.earlier[key] = EarlierValue(kind, expire_ms, records)
            self.update.earlier_bytes += sum(len(record.value) for record in records)
            if kind & TREE_FLAG:
                shard.collections[collection_id_and_last(records)[0]] = key

    def maintain(self) -> None:
        """Frees the disk space of overwritten records. Call it only between updates, as it changes record versions."""
        if time.monotonic() < self._maintain_at:
            return
        self._maintain_at = time.monotonic() + _MAINTAIN_EVERY_S
        for shard, engine in self.engines.items():
            if engine.written_bytes - self._synced_bytes.get(shard, 0) >= _SYNC_EVERY_BYTES:
                point = engine.sync_point()  # RocksDB keeps unsynced entries in memory
                point.run()
                engine.synced_to(point)
                self._synced_bytes[shard] = engine.written_bytes
            deadline = time.monotonic() + _MAINTAIN_FOR_S / len(self.engines)
            for task in engine.maintain():
                if task is not None:
                    task()
                if time.monotonic() >= deadline:
                    break
