"""`ReadView`: reads the keys of one shard as of a given time.

The caller sets that time in `now_ms`; this module reads no clock. A key whose expiry is at or before `now_ms` is absent
for every reader. Its record is removed later, by a Raft log entry. Methods take stored keys (`respkv.keyspace.system`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from respkv.keyspace.ahead import AheadView, with_expiry
from respkv.keyspace.changes import Changes
from respkv.keyspace.idle import IdleTimes
from respkv.keyspace.slots import SlotRecord, decode_slot_record, load_slot_record, slot_set
from respkv.keyspace.strings import LargeStringCache
from respkv.keyspace.suspension import Suspender
from respkv.keyspace.system import (
    NONE,
    RECORDS_BUCKET,
    SLOT_RECORD_KEY,
    SystemRecord,
    system_key,
    unpack,
)
from respkv.keyspace.usage import Frequency, Recency, Usage
from respkv.keyspace.values import STRING, TREE_FLAG, ReadNeedsLog
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.replies.reply_limit import Meter, too_large
from respkv.storage.batch import Batch, Patch, is_expiry
from respkv.storage.delta import with_pieces
from respkv.storage.engine import KeyReader, Measure, Reader
from respkv.storage.overlay import WHOLE_BYTES_MAX, StoredString
from respkv.storage.record import LargeRecord, Record
from respkv.system.pending_jump import PendingJump

NO_EXPIRY: Final = 0

Found = bytes | Record | Patch | Measure
"""The contents of a live key, without loading a large value: `bytes` for a string without expiry, a `Patch` for a large
string's pending partial updates, a `Measure` (type, expiry and length) for a large value, or else a `Record`."""


def length_of(found: Record | Patch | Measure) -> int:
    """The length of a string, given its record, its pending partial update (`Patch`) or only its metadata
    (`Measure`)."""
    if isinstance(found, Record):
        return len(found.value)
    return found.length if isinstance(found, Patch) else found.value_bytes


class ReadView:
    """Reads the applied state and, while a write transaction is open, the changes made in it. Single-threaded."""

    def __init__(self, engine: Reader, now: Callable[[], float], slot_record: SlotRecord | None = None) -> None:
        self._engine = engine
        self._now = now
        self.tunables = engine.tunables
        self.fetcher = engine.fetcher
        self.now_ms = engine.clock_ms
        self.ahead_ms = 0
        """How far `now_ms` is ahead of Unix time, to convert times in commands and replies."""
        self.pending_jump: PendingJump | None = None
        self.idle = IdleTimes(engine)
        self.usage: Usage | None = None  # set while eviction or idle times need it
        self.suspender = Suspender(now, fetcher=engine.fetcher)
        self._strings = LargeStringCache(engine)
        self.is_ahead = False
        """Whether the open write transaction runs ahead. That ends when it is first suspended."""
        self._in_flight = AheadView(engine)
        self._stored: KeyReader = engine  # the keys without the changes of the open write transaction
        self._cached = engine.cache.get_cached
        self.batch: Batch | None = None
        """The changes of the open write transaction; None if there is none."""
        self._changes: Changes | None = None
        self._source: Reader | Batch = engine
        self.slot_record = SlotRecord()
        """The shard's migration state as of the last applied entry."""
        self.hidden = slot_set(frozenset())
        """The slots whose keys are not listed, counted, expired or evicted (`respkv.keyspace.slots`)."""
        self.use_slot_record(load_slot_record(engine) if slot_record is None else slot_record)

    def wait_for_engine(self) -> Reader:
        """Returns the storage engine, which holds only applied data.

        In a write transaction it first calls `wait_for_log`, which may suspend the caller. Otherwise it never waits.
        """
        if self._changes is not None:
            self.wait_for_log()
        return self._engine

    def wait_for_log(self) -> None:
        """Suspends a write transaction that runs ahead until the entries in flight are applied.

        Whether or not it had to wait, no later transaction runs ahead of this one (`Changes.is_opaque`).
        """
        if (changes := self._changes) is not None:
            changes.is_opaque = True
            if self.is_ahead:
                began_at = self._now()
                self.suspender.wait()  # it is resumed only once the log is applied: see `stop_running_ahead`
                changes.log_wait_s = self._now() - began_at

    @property
    def seen_index(self) -> int:
        """The log index of the last entry whose writes are visible, whether or not it is applied."""
        return self._engine.applied + len(self._in_flight.entries)

    @property
    def has_read_in_flight(self) -> bool:
        """Whether the replies of the last write transaction depend on the entries that it ran ahead of."""
        return self._in_flight.is_read

    @property
    def read_index(self) -> int:
        """Works like `seen_index`, but counts the entries in flight only if the replies wait for their commit."""
        return self.seen_index if self._in_flight.is_read else self._engine.applied

    def depend_on_in_flight(self) -> None:
        self._in_flight.is_read = True

    # --- keys of any type

    def _find(self, key: bytes) -> Found | None:
        """The contents of a live key, without loading a large value; None if the key is absent."""
        batch = self.batch
        state = None if batch is None else batch.changes.get(key)
        found: Found | None
        if state is None or is_expiry(state):
            if batch is not None and batch.cleared and batch.is_cleared(self._engine.bucket_of(key)):
                return None
            found = self._stored.find(key, self._before_measuring)
            if state is not None and found is not None:
                found = with_expiry(found, self.expire_at_ms(key))
            if found is None or isinstance(found, bytes):
                return found
        elif isinstance(state, bytes):
            return state
        else:
            found = Record(STRING, NO_EXPIRY, state.value) if isinstance(state, LargeRecord) else state
        return None if not found.type or 0 < found.expire_ms <= self.now_ms else found

    def _before_measuring(self, key: bytes) -> None:
        if self._engine.stored_bytes(key) >= self.tunables.slow_load_bytes:
            self.suspender.before_slow_step()

    def lookup(self, key: bytes) -> Record | None:
        """The record of a live key; None if it is absent."""
        found = self._find(key)
        if found is None or isinstance(found, Record):
            return found
        return Record(STRING, NO_EXPIRY, found) if isinstance(found, bytes) else self._load(key, found)

    def exists(self, key: bytes) -> bool:
        """Whether `key` is stored and has not expired."""
        batch = self.batch
        if batch is not None and (batch.cleared or key in batch.changes):
            return batch.is_live(key, self.now_ms)
        return type(self._cached(key)) is bytes or self._stored.is_live(key, self.now_ms)

    def has_record(self, key: bytes) -> bool:
        """Whether `key` has a record, expired or not."""
        return key in self._engine if self.batch is None else self.batch.has(key)

    def type_of(self, key: bytes) -> int:
        """The type code of a live key, such as `STRING` (`respkv.keyspace.values`); 0 if it is absent."""
        if self.batch is None and isinstance(self._cached(key), bytes):
            return STRING
        if not self.exists(key):
            return 0
        state = None if self.batch is None else self.batch.changes.get(key)
        if state is None or is_expiry(state):
            return self._stored.type_of(key) & ~TREE_FLAG
        return state.type & ~TREE_FLAG if isinstance(state, Record) else STRING

    def fingerprint(self, key: bytes) -> bytes:
        """A checksum of the key's contents, the same on every replica; empty if it is absent.

        A stored record already has a checksum. If the key has changed since that record, by a delta or a new expiry,
        the value must be read to compute another. For a large value, its stored size and expiry are returned instead.
        """
        if not self.exists(key):
            return b""
        is_in_flight = self.is_ahead and self._in_flight.has_change(key)
        if is_in_flight and self._in_flight.last_write(key) is not None:  # the entry has the value in memory
            return self._source.fingerprint(key)
        state = None if self.batch is None else self.batch.changes.get(key)
        if state is None:
            must_read_value = is_in_flight or self._engine.has_deltas(key)
        else:
            must_read_value = isinstance(state, Patch) or is_expiry(state)
        if must_read_value:
            size_bytes = self._engine.stored_bytes(key)
            if size_bytes > WHOLE_BYTES_MAX or self._has_large_value(key):
                return b"%d %d" % (size_bytes, self.expire_at_ms(key))
        return self._source.fingerprint(key)

    def _has_large_value(self, key: bytes) -> bool:
        """Whether the value is large, which it can be although its records are small, as after SETRANGE."""
        found = self._find(key)
        return found is not None and (len(found) if isinstance(found, bytes) else length_of(found)) > WHOLE_BYTES_MAX

    def expire_at_ms(self, key: bytes) -> int:
        """When `key` expires, in milliseconds on the clock of `now_ms`; `NO_EXPIRY` if it has no expiry or is
        absent."""
        at_ms = (self._engine.expiry(key) or 0) if self.batch is None else self.batch.expire_of(key)
        return at_ms if at_ms > self.now_ms else NO_EXPIRY

    def has_expired(self, key: bytes) -> bool:
        """Whether `key` has a record that has expired, not counting the changes of the open write transaction."""
        return 0 < (self._stored.expiry(key) or 0) <= self.now_ms

    def check_expiry_applied(self, keys: Iterable[bytes]) -> None:
        """Raises `ReadNeedsLog` if a read would find one of `keys` expired, but its expiry is later than the timestamp
        of the last applied entry. Such a read must go through the log, or the key could reappear under a leader whose
        clock is behind."""
        if self.batch is None:
            engine = self._engine
            for key in keys:
                if (at_ms := engine.expiry(key)) and engine.clock_ms < at_ms <= self.now_ms:
                    raise ReadNeedsLog

    def note_uses(self, keys: Iterable[bytes]) -> None:
        """Records a use of `keys`, if uses are tracked (`respkv.keyspace.usage`). Call it before they are written."""
        if isinstance(self.usage, Frequency) and self._changes is not None:  # an execution may be repeated
            self._changes.counter_updates += self.usage.updates_of(keys, self.exists)
        elif self.usage is not None:
            self.usage.note_all(keys, self.exists)

    def record_all_uses(self, track_usage: Callable[[Usage], None]) -> None:
        """Starts to record every use of a key, for `idle_ms`. `track_usage` hands a new record to the read paths."""
        if self.usage is None:
            self.usage = Recency()
            track_usage(self.usage)
        if isinstance(self.usage, Recency) and self.usage.complete_since_ms is None:
            self.usage.begin_complete(self.now_ms)

    def idle_ms(self, key: bytes) -> int:
        """How long a live key has certainly been unused (`respkv.keyspace.idle`). It is 0 until `record_all_uses`."""
        if self.batch is not None and (key in self.batch.changes or key not in self.wait_for_engine()):
            return 0
        if not isinstance(self.usage, Recency):
            return 0
        read_ms = self.usage.last_possible_use_ms(key, self.now_ms, self.idle.noted_ms(key))
        return max(0, self.now_ms - max(read_ms, self.idle.used_ms(key)))

    def frequency(self, key: bytes) -> int | None:
        """The LFU counter of a key (`respkv.keyspace.usage`); None unless the eviction policy is LFU."""
        if not isinstance(self.usage, Frequency):
            return None
        return self.usage.count(key, self.idle.used_ms(key) if key in self._engine else None)

    # --- strings

    def string(self, key: bytes) -> bytes | None:
        """The value of a string key; None if absent. Raises RespError (WRONGTYPE) for another type."""
        found = self._find(key)
        return found if found is None or isinstance(found, bytes) else self._load_string(key, found).value

    def string_and_expiry(self, key: bytes) -> tuple[bytes | None, int]:
        """The value of a string key and its expiry (`NO_EXPIRY` if it has none). Raises RespError (WRONGTYPE)."""
        found = self._find(key)
        if found is None or isinstance(found, bytes):
            return found, NO_EXPIRY
        return self._load_string(key, found).value, found.expire_ms

    def _load_string(self, key: bytes, found: Record | Patch | Measure) -> Record:
        """Returns the complete record of a key that `_find` has found. Raises RespError (WRONGTYPE)."""
        if found.type != STRING:
            raise errors.wrong_type()
        if isinstance(found, Record):
            return found
        whole = self._load(key, found)
        is_applied = self.batch is None or not (key in self.batch.changes or self._in_flight.has_change(key))
        if is_applied and self._cached(key) is None:
            self._engine.cache.add(key, (whole.expire_ms, whole.value) if whole.expire_ms else whole.value)
        return whole

    def _load(self, key: bytes, found: Patch | Measure) -> Record:
        """Loads a large value of which `_find` returned only metadata or pending changes. From `slow_load_bytes` on,
        the command first yields to the event loop."""
        if length_of(found) >= self.tunables.slow_load_bytes:
            self.suspender.before_slow_step()
        whole = self._source.get(key)
        assert whole is not None
        return whole

    def strings(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of string keys; None for those that are absent or hold another type. Raises RespError when the
        values exceed the reply size limit. Outside a write transaction, cached values do not count towards it."""
        if self.batch is not None:
            return Meter(self.tunables).collect(map(self._string_or_none, keys))
        size, bytes_max = 0, self.tunables.reply_bytes_max
        engine, now_ms, values = self._engine, partial(int, self.now_ms), []
        for key in keys:
            value: Any = self._cached(key)
            if type(value) is not bytes:
                value = engine.get_plain(engine.bucket_of(key), key, now_ms)
                if value is False:
                    value = self._string_or_none(key)
                if value and (size := size + len(value)) > bytes_max:
                    raise too_large(self.tunables)
            values.append(value)
        return values

    def _string_or_none(self, key: bytes) -> bytes | None:
        try:
            return self.string(key)
        except RespError:
            return None

    def string_length(self, key: bytes) -> int | None:
        """The length of a string; None if absent. Raises RespError (WRONGTYPE)."""
        found = self._find(key)
        if found is None:
            return None
        if isinstance(found, bytes):
            return len(found)
        if found.type != STRING:
            raise errors.wrong_type()
        return length_of(found)

    def string_part(self, key: bytes, start: int, end: int) -> bytes:
        """The slice `[start:end]` of a string; empty if the key is absent. Raises RespError (WRONGTYPE)."""
        return self._part_of(key, self._find(key), start, end)

    def _part_of(self, key: bytes, found: Found | None, start: int, end: int) -> bytes:
        if isinstance(found, bytes):
            return found[start:end]
        if found is None:
            return b""
        if found.type != STRING:
            raise errors.wrong_type()
        if isinstance(found, Record):
            return found.value[start:end]
        if isinstance(found, Patch):
            if found.value is None and found.length > WHOLE_BYTES_MAX:
                part = self._stored_part(key, start, min(end, found.length))
                return part and with_pieces(part, start, found.within(start, start + len(part)))
            assert self.batch is not None
            return bytes(self.batch.whole(key, found)[start:end])
        if found.value_bytes > WHOLE_BYTES_MAX:
            return self._stored_part(key, start, min(end, found.value_bytes))
        string = self._strings.get(key)
        if string is None:
            string = bytearray(self.string(key) or b"")
            self._strings.hold(key, string)
        return bytes(string[start:end])

    def _stored_part(self, key: bytes, start: int, end: int) -> bytes:
        if end - start >= self.tunables.slow_load_bytes:
            self.suspender.before_slow_step()
        return StoredString(self.wait_for_engine(), key, self.suspender.check).read(start, end) if start < end else b""

    # --- system records

    def system_record(self, name: bytes) -> SystemRecord:
        """The system record with this name; `NONE` (version 0, no content) if it was never written."""
        record = self._source.get(system_key(name))
        return NONE if record is None else unpack(record.value)

    def use_slot_record(self, record: SlotRecord) -> None:
        """Adopts the slot record that the last applied entry has written, and hides the slots that it names."""
        self.slot_record = record
        if record.hidden != self.hidden.slots:
            self.hidden = slot_set(record.hidden)

    def read_slot_record(self) -> SlotRecord:
        """The slot record, including a change by the open write transaction."""
        return decode_slot_record(self.system_value(SLOT_RECORD_KEY))

    def system_value(self, key: bytes) -> bytes | None:
        """The value stored under an internal key, such as that of a script; None if it is absent."""
        record = self._source.get(key)
        return None if record is None else record.value

    def system_keys(self, prefix: bytes) -> list[bytes]:
        """The keys of the system records, scripts and function libraries that start with `prefix`."""
        return [key for key in self._source.keys_in(RECORDS_BUCKET) if key.startswith(prefix)]
