"""`Db`: the keys of one shard, as they are stored: typed values with an expiry. For commands it is database 0, and
`Db.database` has the others.

Between `begin` and `end` commands may write, and read what they have written; the state stays as it is until `append`
applies the records. A key whose expiry is at or before `now_ms`, the only clock here, is absent for every reader. Its
record is removed later, by an entry.

A slot is a bucket of the storage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar, cast

from respkv import errors
from respkv.keyspace.changes import Changes
from respkv.keyspace.collections import timers
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.kinds import VALUES
from respkv.keyspace.collections.memory import Pages
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.collections.values import Collection
from respkv.keyspace.databases import Database
from respkv.keyspace.events import MISS, Observer
from respkv.keyspace.expiry import Deadlines
from respkv.keyspace.idle import IdleTimes
from respkv.keyspace.keys import Keys
from respkv.keyspace.sizes import memory_usage
from respkv.keyspace.strings import HeldStrings, RawStrings
from respkv.keyspace.suspension import Suspender
from respkv.keyspace.system import (
    NONE,
    RECORDS_BUCKET,
    TYPE,
    SystemRecord,
    buckets_of,
    client_key,
    pack,
    prefix_of,
    system_key,
    unpack,
)
from respkv.keyspace.usage import Frequency, Recency, Usage
from respkv.keyspace.values import PARTED, STRING, InDoubt
from respkv.reply import RespError
from respkv.reply_limit import Meter
from respkv.storage.batch import CLEAR_FIELD, EXPIRED, Batch, Columns, Patch, is_expiry
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.chain import EXPIRY_MAX, expiry_of
from respkv.storage.bitcask.reading import LONG_BYTES, Measure
from respkv.storage.record import LongRecord, Record

NO_EXPIRY: Final = 0
REWRITTEN_BYTES_MAX: Final = 128
"""A string of this length that gets an expiry is written again, if it need not be read for that: another record for the
expiry alone would take nearly as much, and have to be found with each read."""

C = TypeVar("C", bound=Collection)


def _length(found: Record | Patch | Measure) -> int:
    if isinstance(found, Record):
        return len(found.value)
    return found.length if isinstance(found, Patch) else found.value_bytes


def _with_expiry(found: bytes | Record | Measure, expire_ms: int) -> Record | Measure:
    return Record(STRING, expire_ms, found) if isinstance(found, bytes) else found._replace(expire_ms=expire_ms)


class Db:
    """The keys of one shard. Single-threaded; owned by the shard's machine."""

    number: Final = 0
    """Of the database whose keys its methods take."""

    def __init__(self, engine: Bitcask, deadlines: Deadlines | None = None) -> None:
        self.engine = engine
        self.now_ms = engine.clock_ms
        self.ahead_ms = 0
        """How far `now_ms` is ahead of Unix time, to convert times in commands and replies."""
        self.patches = True
        """Whether a change of a part of a long string is written as that."""
        self.deadlines = deadlines or Deadlines(engine.expires)
        self.idle = IdleTimes(engine)
        self.usage: Usage | None = None  # while an eviction policy needs it
        self.observer: Observer | None = None
        self.suspender = Suspender()
        self.pages = Pages(engine, check=self.suspender.check)
        self.encodings = Encodings()
        self.keys = Keys(self, 0)
        self.awaited: Mapping[bytes, object] = {}
        """Keys for which somebody waits. Those of them that are written are noted in `ready`."""
        self.ready: dict[bytes, None] = {}
        self._raws = RawStrings(engine)
        self._strings = HeldStrings(engine)
        self._expires = engine.expires
        self._bucket_of = engine.bucket_of
        self._stored = engine.find
        self._at_hand = engine.cache.at_hand
        self._batch: Batch | None = None
        self._source: Bitcask | Batch = engine
        self._changes: Changes | None = None
        self._databases: dict[int, Db] = {0: self}

    def reader(self) -> Db:
        """Another one on the same state, to read from it while commands are being run on this one."""
        reader = Db(self.engine, self.deadlines)
        reader.ahead_ms, reader.encodings = self.ahead_ms, self.encodings
        reader.idle, reader._raws = self.idle, self._raws
        return reader

    # --- databases

    def database(self, number: int) -> Db:
        """What commands see of another database of the shard."""
        if number not in self._databases:
            self._databases[number] = cast("Db", Database(self, number))
        return self._databases[number]

    def stored(self, key: bytes) -> bytes:
        """How the shard calls this key of the database."""
        return key

    # --- the machine's side ---

    @property
    def written(self) -> Batch:
        """What commands have written since `begin`."""
        return self._writing().batch

    @property
    def batch(self) -> Batch | None:
        """The same; None outside of a run."""
        return self._batch

    def begin(self) -> None:
        """Begins a run: commands may write, and reads see what they write."""
        if self._changes is not None:
            raise RuntimeError("commands are being run already")
        self.pages.begin()
        self._changes = Changes(self.engine.batch())
        self._batch = self._source = self._changes.batch

    def end(self) -> Changes:
        """Ends the run, and returns what it has written. Reads see the applied state again.

        Encoding large collections may suspend the run. If this raises, the caller must call `forget_run`.
        """
        changes = self._writing()
        self.pages.finish(changes.batch)
        self._leave_run()
        return changes

    def forget_run(self) -> None:
        """Drops the in-memory changes of the current or last run: it gets no entry, or its entry is applied from the
        log like another leader's. Never suspends."""
        self._leave_run()
        self.pages.forget()

    def _leave_run(self) -> None:
        self._changes, self._batch, self._source = None, None, self.engine

    def append(self, index: int, term: int, now_ms: int, columns: Columns, changes: Changes | None = None) -> None:
        """Appends what entry `index` holds."""
        self.engine.append(index, term, now_ms, columns, {} if changes is None else changes.batch.changes)
        self.applied(columns, changes)

    def applied(self, columns: Columns, changes: Changes | None) -> None:
        """`columns` were appended to the log. `changes`: those of the run, if it was here."""
        fields = columns.fields
        if fields and fields[0] == CLEAR_FIELD:
            self.idle.clear()
            self.pages.clear()
        if self._expires is not self.engine.expires:  # all was cleared
            self._expires = self.engine.expires
            self.deadlines = Deadlines(self._expires)
        elif fields:
            self._note_deadlines(columns.keys, fields)
        self.idle.forget(columns.keys)
        if changes is None:
            self.pages.forget()
            return
        self.pages.settle()
        for key in changes.patched:
            state = changes.batch.changes.get(key)
            if isinstance(state, Patch) and state.value is not None:
                self._strings.hold(key, state.value)
        if changes.raws:
            self._raws.note(changes.raws, sum(columns.sizes))
        for call in changes.after:
            call()

    def _note_deadlines(self, keys: Sequence[bytes], fields: Sequence[int]) -> None:
        if min(fields) > 0:
            self.deadlines.add_all(keys, fields)
            return
        expiring = [(key, expiry_of(field)) for key, field in zip(keys, fields, strict=True) if field > CLEAR_FIELD]
        expiring = [(key, at_ms) for key, at_ms in expiring if at_ms]
        self.deadlines.add_all([key for key, _ in expiring], [at_ms for _, at_ms in expiring])

    def put_encoded(self, keys: list[bytes], sizes: list[int], records: bytes) -> None:
        """Plain SETs, as their records: `respkv.storage.encode_puts`."""
        if self.observer is not None:
            self.observer.putting(self, keys)
        changes = self._writing()
        changes.long_bytes += len(records)
        changes.batch.put_encoded([], keys, sizes, records)
        self._note_awaited(keys)
        changes.raws.difference_update(keys)
        if changes.stamps:
            for key in keys:
                changes.stamps.pop(key, None)

    def put_long(self, key: bytes, value: list[memoryview]) -> None:
        """A plain SET of a value in parts."""
        if self.observer is not None:
            self.observer.putting(self, [key])
        changes = self._writing(key)
        changes.long_bytes += sum(map(len, value))
        changes.batch.put_long(0, key, value)

    @property
    def stamps(self) -> dict[bytes, tuple[int, float]]:
        """`Changes.stamps` of what is being run."""
        return self._writing().stamps

    def _writing(self, key: bytes | None = None, *, keeps_value: bool = False) -> Changes:
        """`key` is about to be written."""
        changes = self._changes
        if changes is None:
            raise RuntimeError("a write outside of a run")
        if key is not None:
            if key in self.awaited:
                self.ready[key] = None
            if changes.raws and not keeps_value:
                changes.raws.discard(key)
            if changes.stamps:
                changes.stamps.pop(key, None)
        return changes

    def _note_awaited(self, keys: Iterable[bytes]) -> None:
        """`keys` are about to be written."""
        if self.awaited:
            self.ready.update(dict.fromkeys(self.awaited.keys() & keys))

    def when_applied(self, call: Callable[[], None]) -> None:
        """Has `call` done when the run is applied; at once outside of one."""
        if self._changes is None:
            call()
        else:
            self._changes.after.append(call)

    # --- reading one key ---

    def _find(self, key: bytes) -> bytes | Record | Patch | Measure | None:
        """What is known of a live key without reading a long value; None if it is absent. `bytes`: a string without
        expiry."""
        batch = self._batch
        state = None if batch is None else batch.changes.get(key)
        found: bytes | Record | Patch | Measure | None
        if state is None or is_expiry(state):
            if batch is not None and batch.cleared and batch.is_cleared(self._bucket_of(key)):
                return None
            found = self._stored(key)
            if state is not None and found is not None:
                found = _with_expiry(found, self.expire_at_ms(key))
            if found is None or isinstance(found, bytes):
                return found
        elif isinstance(state, bytes):
            return state
        else:
            found = Record(STRING, NO_EXPIRY, state.value) if isinstance(state, LongRecord) else state
        return None if not found.type or 0 < found.expire_ms <= self.now_ms else found

    def lookup(self, key: bytes) -> Record | None:
        """The record of a live key; None if it is absent."""
        found = self._find(key)
        if found is None or isinstance(found, Record):
            return found
        return Record(STRING, NO_EXPIRY, found) if isinstance(found, bytes) else self._source.get(key)

    def string(self, key: bytes) -> bytes | None:
        """The value of a string key; None if absent. Raises RespError (WRONGTYPE) for another type."""
        found = self._find(key)
        return found if found is None or isinstance(found, bytes) else self._whole(key, found).value

    def string_and_expiry(self, key: bytes) -> tuple[bytes | None, int]:
        """`string`, and when it expires (`NO_EXPIRY` if never)."""
        found = self._find(key)
        if found is None or isinstance(found, bytes):
            return found, NO_EXPIRY
        return self._whole(key, found).value, found.expire_ms

    def read_string(self, key: bytes) -> bytes | None:
        """`string`, for a command that writes and answers with what was there: that counts as reading the key."""
        value, changes = self.string(key), self._writing()
        if value is None:
            changes.misses += 1
            self.notify(MISS, b"keymiss", key)
        else:
            changes.hits += 1
        return value

    def _whole(self, key: bytes, found: Record | Patch | Measure) -> Record:
        """A string that was found. Raises RespError (WRONGTYPE)."""
        if found.type != STRING:
            raise errors.wrong_type()
        whole = found if isinstance(found, Record) else self._source.get(key)
        assert whole is not None
        return whole

    def strings(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of string keys; None for those that are absent or hold another type. Raises RespError when those
        that have to be loaded exceed the reply size limit."""
        one, meter = self._string_or_none, Meter()
        if self._batch is not None:
            return meter.collect(map(one, keys))
        found = zip(keys, map(self.engine.cache.at_hand, keys), strict=True)
        return [value if isinstance(value, bytes) else meter.add(one(key)) for key, value in found]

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
        return _length(found)

    def string_part(self, key: bytes, start: int, end: int) -> bytes:
        """`[start:end]` of a string; empty if absent. A long one stays in memory. Raises RespError (WRONGTYPE)."""
        found = self._find(key)
        if isinstance(found, bytes):
            return found[start:end]
        if found is None or isinstance(found, Record):
            return (self.string(key) or b"")[start:end]
        if found.type != STRING:
            raise errors.wrong_type()
        if isinstance(found, Patch):
            assert self._batch is not None
            return bytes(self._batch.whole(key, found)[start:end])
        string = self._strings.take(key)
        if string is None:
            string = bytearray(self.string(key) or b"")
        self._strings.hold(key, string)
        return bytes(string[start:end])

    def require_certainty(self, key: bytes) -> None:
        """Raises `InDoubt` if a read finds `key` expired, and no entry has reached that time."""
        if self._batch is None and self.engine.clock_ms < self._expires.get(key, 0) <= self.now_ms:
            raise InDoubt

    # --- collections

    def collection(self, kind: type[C], key: bytes, *, whole: bool = True) -> C | None:
        """What the live key `key` holds; None if it is absent. `whole`: not only fields of a hash are asked for that a
        command names.

        Raises:
            RespError: WRONGTYPE, it is of another kind.
            InDoubt: see `respkv.keyspace.values`.
            Damaged: it cannot be read.
        """
        root = self._root(key, whole=whole)
        if root is None:
            return None
        if root.type & ~PARTED != kind.type:
            raise errors.wrong_type()
        return kind(self, key, root)

    def changing(self, kind: type[C], key: bytes, *, whole: bool = True) -> C:
        """As `collection`; an absent one is made as soon as something is put into it."""
        found = self.collection(kind, key, whole=whole)
        return kind(self, key, kind.page_of(key, ())) if found is None else found

    def _root(self, key: bytes, *, whole: bool = True) -> Page | None:
        """The root of any collection. Raises RespError (WRONGTYPE) for a string."""
        batch = self._batch
        if batch is None:
            root = None if 0 < self._expires.get(key, 0) <= self.now_ms else self.pages.applied(key)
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
        """The root of a live collection that the run has made or changed."""
        root = self.pages.changed.get(key)
        if root is None:
            return None
        state = batch.changes.get(key)
        if not isinstance(state, Record) or state.type != root.type or 0 < state.expire_ms <= self.now_ms:
            return None
        return root

    def any_collection(self, key: bytes, *, whole: bool = True) -> Collection | None:
        """The same whatever its type is; None also for a string."""
        record_type = self.type_of(key)
        if record_type not in VALUES:
            return None
        root = self._root(key, whole=whole)
        return None if root is None else VALUES[record_type](self, key, root)

    def set_collection(self, kind: type[Collection], key: bytes, items: Any, expire_at_ms: int = NO_EXPIRY) -> None:
        """Makes `key` a collection of these (`Collection.page_of`), whatever it was. Only a stream may have none."""
        page = kind.page_of(key, items)
        if len(page) or kind.may_be_empty:
            self._put_root(key, page, expire_at_ms)
        else:
            self.delete(key)

    def expire_fields(self, key: bytes, expiries: Iterable[tuple[bytes, int]]) -> None:
        """Lets fields of a hash, which has them, expire at these times."""
        value = self.changing(HashValue, key, whole=False)
        for name, at_ms in expiries:
            value.expire(name, at_ms)

    def open_collection(self, key: bytes, root: Page) -> None:
        """`root` is about to be changed, and is what `key` has from now on."""
        batch = self._batch
        if batch is None or self._changed_root(batch, key) is not root:
            self._put_root(key, root, self.expire_at_ms(key))
            return
        self._writing(key)
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)

    def _put_root(self, key: bytes, root: Page, expire_ms: int) -> None:
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)
        self._writing(key).batch.changes[key] = Record(root.type, expire_ms, b"")  # `Pages.finish` gives it a value
        self.pages.open(key, root)

    # --- values of any type

    def type_of(self, key: bytes) -> int:
        """The type of a live key (`respkv.keyspace.values`); 0 if it is absent."""
        if self._batch is None and isinstance(self._at_hand(key), bytes):
            return STRING
        if not self.exists(key):
            return 0
        state = None if self._batch is None else self._batch.changes.get(key)
        if state is None or is_expiry(state):
            return self.engine.type_of(key) & ~PARTED
        return state.type & ~PARTED if isinstance(state, Record) else STRING

    def rename(self, source: bytes, target: bytes, there: Db | None = None) -> None:
        """Moves what the live key `source` has, its expiry included, to `target`, in the database `there` if given."""
        if there is not None:
            target = there.stored(target)
        value = self.any_collection(source, whole=False)
        if value is None:
            record = self.lookup(source)
            assert record is not None
            self.set_record(target, record)
        else:
            root = self.pages.renamed(value.root, target)
            self._put_root(target, root, self.expire_at_ms(source))
        self.delete(source)

    def copy(self, source: bytes, target: bytes, there: Db | None = None) -> None:
        """Gives `target`, in the database `there` if given, the same as the live key `source` has, expiry included."""
        if there is not None:
            target = there.stored(target)
        value = self.any_collection(source, whole=False)
        if value is not None:
            self.set_collection(type(value), target, value.content(), self.expire_at_ms(source))
            if isinstance(value, HashValue):
                self.expire_fields(target, value.expiries())
            return
        record = self.lookup(source)
        assert record is not None
        self.set_record(target, record)

    def place_of(self, key: bytes) -> int:
        """Keys in the order of this have their values one after the other on the disk."""
        return self.engine.buckets[self.engine.bucket_of(key)].get(key, 0)

    def exists(self, key: bytes) -> bool:
        batch = self._batch
        if batch is not None and (batch.cleared or key in batch.changes):
            return batch.has(key) and not 0 < batch.expire_of(key) <= self.now_ms
        if isinstance(self._at_hand(key), bytes):
            return True
        at_ms = self._expires.get(key)
        return at_ms > self.now_ms if at_ms else key in self.engine.buckets[self._bucket_of(key)]

    def fingerprint(self, key: bytes) -> bytes:
        """A checksum of the key's contents, the same on every replica; empty if it is absent."""
        return self._source.fingerprint(key) if self.exists(key) else b""

    def has_written(self, key: bytes) -> bool:
        """Whether this run has written `key` so far. The removal of an expired key does not count."""
        batch = self._batch
        if batch is None:
            return False
        return batch.forgot or batch.changes.get(key, EXPIRED) is not EXPIRED

    def expire_at_ms(self, key: bytes) -> int:
        """When the live key `key` expires, Unix time in milliseconds; `NO_EXPIRY` (0) if never or if absent."""
        at_ms = self._expire_of(key)
        return at_ms if at_ms > self.now_ms else NO_EXPIRY

    def _expire_of(self, key: bytes) -> int:
        return self._expires.get(key, 0) if self._batch is None else self._batch.expire_of(key)

    def idle_ms(self, key: bytes) -> int:
        """For how long a live key was not used, as far as is known (see `idle`)."""
        if self._batch is not None and (key in self._batch.changes or key not in self.engine):
            return 0
        used_ms = self.idle.used_ms(key)
        if isinstance(self.usage, Recency):
            used_ms = max(used_ms, self.usage.used_ms(key))
        return max(0, self.now_ms - used_ms)

    def frequency(self, key: bytes) -> int | None:
        """How often a key was used (see `usage`); None if that is not counted."""
        return self.usage.count(key) if isinstance(self.usage, Frequency) else None

    def is_raw(self, key: bytes) -> bool:
        """Whether a string was changed in place, as far as is known (see `Changes.raws`)."""
        changes = self._changes
        if changes is not None and (state := changes.batch.changes.get(key)) is not None and not is_expiry(state):
            return key in changes.raws
        return key in self._raws

    def memory_usage(self, key: bytes, samples: int) -> int:
        """See `sizes`."""
        return memory_usage(self, key, samples)

    def has_record(self, key: bytes) -> bool:
        """Whether there is a record of `key`, expired or not."""
        return key in self.engine if self._batch is None else self._batch.has(key)

    # --- writing ---

    @property
    def is_full(self) -> bool:
        """Whether the run has written as much as one entry may."""
        return self._changes is not None and self._changes.are_full

    def notify(self, kind: int, event: bytes, key: bytes) -> None:
        """A command has done `event` (`respkv.keyspace.events`)."""
        if self.observer is not None:
            self.observer.event(kind, event, key)

    def set_record(self, key: bytes, record: Record) -> None:
        """Gives `key` the contents of a live record, its expiry included."""
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)
        self._writing(key).batch.put(key, record.value, record.type, record.expire_ms)

    def set_idle(self, key: bytes, idle_ms: int) -> None:
        """Notes that a live key was not used for so long. Replicas do not share this."""
        self.when_applied(partial(self.idle.note, key, self.now_ms - idle_ms, self.now_ms))

    def set_frequency(self, key: bytes, count: int) -> None:
        """Notes that a live key was used so often, while that is counted. Replicas do not share this."""
        usage = self.usage
        if isinstance(usage, Frequency):
            self.when_applied(lambda: usage.set_count(key, count))

    def set_string(self, key: bytes, value: bytes, expire_at_ms: int = NO_EXPIRY, *, raw: bool = False) -> None:
        """Makes `key` a string. `raw`: it was changed in place (see `Changes.raws`)."""
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)
        changes = self._writing(key)
        if raw:
            changes.raws.add(key)
        if expire_at_ms == NO_EXPIRY or expire_at_ms > self.now_ms:
            changes.batch.put(key, value, STRING, expire_at_ms)
        else:
            changes.batch.delete(key)

    def set_strings(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Makes each of `keys` a string without expiry."""
        changes = self._writing()
        if self.observer is not None or changes.raws or changes.stamps:
            for key, value in zip(keys, values, strict=True):
                self.set_string(key, value)
        else:
            self._note_awaited(keys)
            changes.batch.put_strings(keys, values)

    def append_to(self, key: bytes, data: bytes, length_max: int) -> int:
        """Adds `data` to the end of a string. Returns its length. Raises RespError (WRONGTYPE, too long)."""
        found = self._find(key)
        if found is None:
            self.set_string(key, data)
            return len(data)
        length = len(found) if isinstance(found, bytes) else self.string_length(key) or 0
        if length + len(data) > length_max:
            raise errors.string_too_long()
        if not isinstance(found, bytes) or length >= LONG_BYTES:
            return self.write_part(key, length, data)
        self.set_string(key, found + data, raw=True)
        return length + len(data)

    def write_part(self, key: bytes, offset: int, data: bytes) -> int:
        """Writes `data` into a string as SETRANGE does. Returns the string's length. Raises RespError (WRONGTYPE)."""
        found = self._find(key)
        patch = self._patch(key, found)
        if patch is None:
            old, expire_at_ms = (found, NO_EXPIRY) if isinstance(found, bytes) else self.string_and_expiry(key)
            old = old or b""
            value = b"".join((old[:offset].ljust(offset, b"\0"), data, old[offset + len(data) :]))
            self.set_string(key, value, expire_at_ms, raw=True)
            return len(value)
        if self.observer is not None:
            self.observer.writing(self, key, puts=True)
        length = patch.length
        patch.write(offset, data)
        self._writing().batch.put_bytes += patch.length - length
        return patch.length

    def _patch(self, key: bytes, found: bytes | Record | Patch | Measure | None) -> Patch | None:
        """The changes of a long string, to be added to; None if `key`, which has `found`, is to be written whole."""
        if isinstance(found, bytes) and len(found) < LONG_BYTES:
            return None
        if isinstance(found, Patch):
            self._writing(key)
            return found
        if found is None or not self.patches or self._batch is None:
            return None
        state = self._batch.changes.get(key)
        if not (state is None or is_expiry(state)) or (not isinstance(found, bytes) and found.type != STRING):
            return None
        if (len(found) if isinstance(found, bytes) else _length(found)) < LONG_BYTES:
            return None
        changes = self._writing(key)
        changes.patched.append(key)
        patch = changes.batch.patch(key)
        patch.value = self._strings.take(key)
        return patch

    def _value_at_hand(self, key: bytes) -> bytes | None:
        held = self._at_hand(key)
        return held[1] if isinstance(held, tuple) else held

    def set_expiry(self, key: bytes, at_ms: int) -> bool:
        """Gives a live key another expiry (or `NO_EXPIRY`), or deletes it if that has passed. False if it is absent."""
        if not self.exists(key):
            return False
        if self.observer is not None:
            self.observer.writing(self, key, puts=False)
        changes = self._writing(key, keeps_value=True)
        batch = changes.batch
        state = batch.changes.get(key)
        plain = self._value_at_hand(key) if state is None else state
        if 0 < at_ms <= self.now_ms:
            batch.delete(key)
        elif isinstance(state, Patch):
            state.expire_ms = at_ms
        elif isinstance(plain, bytes) and len(plain) <= REWRITTEN_BYTES_MAX:
            if self.is_raw(key):
                changes.raws.add(key)
            batch.put(key, plain, STRING, at_ms)
        elif self.patches and at_ms <= EXPIRY_MAX and (state is None or is_expiry(state)):
            self.pages.outlast(key)
            batch.expire(key, at_ms)
        elif (collection := self.any_collection(key)) is not None:
            self._put_root(key, collection.root, at_ms)
        elif (record := batch.get(key)) is None:  # all fields of a hash had expired
            return False
        else:
            if self.is_raw(key):
                changes.raws.add(key)
            batch.put(key, record.value, record.type, at_ms)
        return True

    def delete(self, key: bytes) -> bool:
        """Removes `key`. Returns whether it was live."""
        batch = self._writing(key).batch
        if not batch.has(key):
            return False
        if self.observer is not None:
            self.observer.writing(self, key, puts=False)
        was_live = not 0 < batch.expire_of(key) <= self.now_ms
        batch.remove(key, expired=not was_live)
        self.pages.drop(key)
        timers.stop(self, key)
        return was_live

    def remove_expired(self, key: bytes) -> bool:
        """Removes `key` if its expiry has passed. Returns whether it did."""
        batch = self._writing().batch
        if not 0 < batch.expire_of(key) <= self.now_ms:
            return False
        if self.observer is not None:
            self.observer.writing(self, key, puts=False)
        self._writing(key).batch.remove(key, expired=True)
        self.pages.drop(key)
        timers.stop(self, key)
        return True

    def flush(self, number: int = 0) -> None:
        """Removes all keys of one database."""
        batch = self._writing().batch
        if batch.key_count() == batch.key_count(buckets_of(number)):
            self.flush_all()
            return
        if self.observer is not None:
            self.observer.flushing()
        self.ready.update(dict.fromkeys(key for key in self.awaited if client_key(key)[0] == number))
        batch.clear(prefix_of(number) or b"0")

    def flush_all(self) -> None:
        """Removes all keys of all databases."""
        if self.observer is not None:
            self.observer.flushing()
        self.ready.update(dict.fromkeys(self.awaited))
        batch = self._writing().batch
        kept = [(key, batch.get(key)) for key in batch.keys_in(RECORDS_BUCKET)]
        batch.clear()
        for key, record in kept:
            assert record is not None
            batch.put(key, record.value, record.type)

    # --- records of the system's own ---

    def system_record(self, name: bytes) -> SystemRecord:
        """`NONE` if it was never written."""
        record = self._source.get(system_key(name))
        return NONE if record is None else unpack(record.value)

    def system_value(self, key: bytes) -> bytes | None:
        """What is stored under a key that is no client's."""
        record = self._source.get(key)
        return None if record is None else record.value

    def system_keys(self, prefix: bytes) -> list[bytes]:
        """The keys that begin like this and are no client's."""
        return [key for key in self._source.keys_in(RECORDS_BUCKET) if key.startswith(prefix)]

    def set_system_record(self, name: bytes, record: SystemRecord) -> None:
        self._writing().batch.put(system_key(name), pack(record), TYPE)
