"""`Db`: the keyspace of one shard, on which commands are executed. It holds typed values with expiries.

`Db` is assembled from layers. They are base classes, because delegation would add calls to every command:

| class           | adds                                                             |
| --------------- | ---------------------------------------------------------------- |
| `ReadView`      | reads of strings and of any key's metadata                       |
| `WriteTxn`      | write transactions, deletion, flushes and keyspace events        |
| `StringOps`     | string writes                                                    |
| `CollectionOps` | access to hashes, lists, sets, sorted sets and streams           |
| `Db`            | databases, and operations that depend on the type of their key   |

The keys of database 0 are stored unchanged, so `Db` itself serves as database 0. `Database` serves the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, cast

from respkv.keyspace.changes import require_room
from respkv.keyspace.collection_ops import CollectionOps
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.collections.values import C, Collection
from respkv.keyspace.events import Observer
from respkv.keyspace.keys import Keys
from respkv.keyspace.polls import Polls
from respkv.keyspace.sampling import CachedSample
from respkv.keyspace.slots import SlotRecord
from respkv.keyspace.string_ops import StringOps
from respkv.keyspace.suspension import Suspender
from respkv.keyspace.system import page_key, prefix_of
from respkv.keyspace.usage import Usage
from respkv.keyspace.values import STRING
from respkv.keyspace.view import NO_EXPIRY
from respkv.replies import errors
from respkv.storage.batch import Batch, Patch, is_expiry
from respkv.storage.delta import EXPIRY_MAX
from respkv.storage.engine import Reader, Writer
from respkv.storage.record import OVERHEAD_BYTES, Record
from respkv.system.pending_jump import PendingJump

__all__ = ["NO_EXPIRY", "Database", "Db"]

REWRITTEN_BYTES_MAX: Final = 128
"""A cached string up to this length is rewritten in full when its expiry changes.

A separate record on disk with only the new expiry would be almost as large, and every read would have to handle both
records.
"""
_KEY_LENGTHS_SAMPLED: Final = 200


class Db(StringOps, CollectionOps):
    """The keyspace of one shard. It is single-threaded and owned by the shard's state machine."""

    number: Final = 0
    """The number of the database that this object serves."""

    def __init__(
        self, engine: Writer, now: Callable[[], float] = lambda: 0.0, slot_record: SlotRecord | None = None
    ) -> None:
        """`now` is the clock, in seconds, by which slow commands are suspended. `slot_record` saves reading it."""
        super().__init__(engine, now, slot_record)
        self.writer_pages = self.pages
        """The page cache of the `Db` that executes commands, which differs from `pages` in a `reader`."""
        self.polls = Polls()
        self.keys = Keys(self, 0)
        self.key_lengths = CachedSample(_KEY_LENGTHS_SAMPLED)  # of all databases, for memory estimates
        self._databases: dict[int, Db] = {0: self}

    def reader(self) -> Db:
        """A second `Db` on the same storage engine. It reads the data as of the last applied Raft entry, even while
        this one has a write transaction open."""
        reader = Db(self._writer, self._now, self.slot_record)
        reader.ahead_ms, reader.pending_jump = self.ahead_ms, self.pending_jump
        reader.encodings, reader.polls, reader.usage = self.encodings, self.polls, self.usage
        reader.idle, reader._raws, reader.writer_pages = self.idle, self._raws, self.writer_pages
        return reader

    @property
    def ttl_base_ms(self) -> int:
        """The time from which a new TTL counts: `now_ms`, or the later time to which that is about to jump."""
        return self.now_ms if self.pending_jump is None else max(self.now_ms, self.pending_jump.corrected_ms)

    def ttl_ms(self, at_ms: int) -> int:
        """The time left until the expiry `at_ms`.

        It counts from `ttl_base_ms`, unless the expiry is too early to have been set after the pending jump.
        """
        if self.pending_jump is None or at_ms < self.ttl_base_ms - 1000 * self.tunables.clock_jump_accepted_after_s:
            return at_ms - self.now_ms
        return max(1, at_ms - self.ttl_base_ms)  # RESTORE would take 0 for no expiry

    def database(self, number: int) -> Db:
        """The object through which commands access database `number` of this shard."""
        if number not in self._databases:
            self._databases[number] = cast("Db", Database(self, number))
        return self._databases[number]

    def stored(self, key: bytes) -> bytes:
        """The storage engine's key for the client's `key`: unchanged in database 0, and prefixed in the others."""
        return key

    # --- operations on keys of any type

    def rename(self, source: bytes, target: bytes, there: Db | None = None) -> None:
        """Moves the value and expiry of the live key `source` to `target`, in the database `there` if one is given."""
        if there is not None:
            target = there.stored(target)
        value = self.any_collection(source, whole=False)
        if value is None:
            record = self.lookup(source)
            assert record is not None
            self.set_record(target, record)
        else:
            if isinstance(value, DocumentValue):
                value.text()  # the new key needs an image, and only here can parsing it announce a slow step
            root = self.pages.renamed(value.root, target)
            self._put_root(target, root, self.expire_at_ms(source))
            self.retain(target, self._begin_write().retained.pop(source, 0))
        self.delete(source)

    def copy(self, source: bytes, target: bytes, there: Db | None = None) -> None:
        """Copies the value and expiry of the live key `source` to `target`, in the database `there` if one is given.

        Raises RespError if it does not fit into one log entry.
        """
        if there is not None:
            target = there.stored(target)
        value = self.any_collection(source, whole=False)
        if value is not None:
            bytes_max = self.tunables.entry_written_bytes_max
            if value.is_larger_than(bytes_max):
                raise errors.batch_too_large(bytes_max)
            self.set_collection(type(value), target, value.exported(), self.expire_at_ms(source))
            if isinstance(value, HashValue):
                self.expire_fields(target, value.expiries())
            return
        record = self.lookup(source)
        assert record is not None
        require_room(len(record.value), self.batch, self.tunables)
        self.set_record(target, record)

    def set_expiry(self, key: bytes, at_ms: int) -> bool:
        """Sets the expiry of a key (`NO_EXPIRY` removes it), or deletes the key if that time has passed. Returns False
        if the key is absent."""
        if not self.exists(key):
            return False
        if self.observer is not None:
            self.observer.writing(self, key, puts=False)
        changes = self._begin_write(key, keeps_value=True)
        batch = changes.batch
        state = batch.changes.get(key)
        plain: object = self._cached(key) if state is None else state
        if type(plain) is tuple:  # a cached string with an expiry
            plain = plain[1]
        if 0 < at_ms <= self.now_ms:
            batch.delete(key)
        elif type(state) is Patch:
            state.expire_ms = at_ms
        elif type(plain) is bytes and len(plain) <= REWRITTEN_BYTES_MAX:
            if self.is_raw(key):
                changes.raws.add(key)
            batch.put(key, plain, STRING, at_ms)
        elif self.patches and at_ms <= EXPIRY_MAX and (state is None or is_expiry(state)):
            self._keep_pages(key)
            batch.expire(key, at_ms)
        elif (collection := self.any_collection(key)) is not None:
            self._put_root(key, collection.root, at_ms)
        elif (record := batch.get(key)) is None:  # every field of the hash had expired
            return False
        else:
            if self.is_raw(key):
                changes.raws.add(key)
            batch.put(key, record.value, record.type, at_ms)
        return True

    def _keep_pages(self, key: bytes) -> None:
        """Keeps the cached pages of `key` valid although the write transaction changes its expiry."""
        changes = self._in_flight.last_write(key) if self.is_ahead else None
        root = self.pages.cached(key) if changes is None else changes.roots.get(key)
        if root is not None:
            self.pages.expiry_changed[key] = root

    def memory_usage(self, key: bytes, samples: int) -> int:
        """The bytes that MEMORY USAGE with this SAMPLES count reports for `key`: the disk space of its records plus the
        memory of its index entries; 0 if it is absent.

        The size of a large collection is extrapolated from about `samples` leaf pages of each tree; 0 means all pages.
        """
        if not self.exists(key):
            return 0
        collection = self.any_collection(key)
        engine = self.wait_for_engine()
        if collection is None:
            return engine.key_index_bytes(key) + OVERHEAD_BYTES + len(key) + (self.string_length(key) or 0)
        root = collection.root
        usage = engine.key_index_bytes(key) + (engine.stored_bytes(key) or len(root.image()))
        if isinstance(root, Root):
            for order, top in enumerate(root.tops):
                items = pages_bytes = 0
                for node, at in _sample_leaves(collection, root, order, samples):
                    page = page_key(root.collection_id, node.numbers[at])
                    items += node.counts[at]
                    pages_bytes += engine.key_index_bytes(page) + engine.stored_bytes(page)
                usage += pages_bytes * top.items // max(1, items)
        return usage


def _sample_leaves(collection: Collection, root: Root, order: int, samples: int) -> Iterator[tuple[TreeNode, int]]:
    """Yields about `samples` evenly spaced leaf pages of one of the collection's trees, each as its parent node and its
    index in that node."""
    count = root.tops[order].items  # for a stream: entries, or the rows of its groups
    position, step = 0, count // samples if samples else 0
    while position < count:
        path, offset = collection.path_to(root, order, position)
        node, at = path[-1]
        yield node, at
        position += max(step, node.counts[at] - offset)


class Database:
    """A database other than 0. It has the part of `Db`'s interface that commands use, and prefixes each key."""

    def __init__(self, db: Db, number: int) -> None:
        self.number = number
        self.keys = Keys(db, number)
        self.tunables = db.tunables
        self.fetcher = db.fetcher
        self._db = db
        self._prefix = prefix_of(number)

    def stored(self, key: bytes) -> bytes:
        return self._prefix + key

    # --- shared by all databases of the shard

    def wait_for_engine(self) -> Reader:
        return self._db.wait_for_engine()

    @property
    def batch(self) -> Batch | None:
        return self._db.batch

    @property
    def now_ms(self) -> int:
        return self._db.now_ms

    @property
    def ahead_ms(self) -> int:
        return self._db.ahead_ms

    @property
    def pending_jump(self) -> PendingJump | None:
        return self._db.pending_jump

    @property
    def ttl_base_ms(self) -> int:
        return self._db.ttl_base_ms

    def ttl_ms(self, at_ms: int) -> int:
        return self._db.ttl_ms(at_ms)

    @property
    def encodings(self) -> Encodings:
        return self._db.encodings

    @property
    def observer(self) -> Observer | None:
        return self._db.observer

    @property
    def pages(self) -> PageCache:
        return self._db.pages

    @property
    def writer_pages(self) -> PageCache:
        return self._db.writer_pages

    @property
    def polls(self) -> Polls:
        return self._db.polls

    @property
    def suspender(self) -> Suspender:
        return self._db.suspender

    @property
    def usage(self) -> Usage | None:
        return self._db.usage

    def database(self, number: int) -> Db:
        return self._db.database(number)

    def when_applied(self, call: Callable[[], None]) -> None:
        self._db.when_applied(call)

    def wait_for_log(self) -> None:
        self._db.wait_for_log()

    def flush_all(self) -> None:
        self._db.flush_all()

    # --- keys of any type

    def lookup(self, key: bytes) -> Record | None:
        return self._db.lookup(self._prefix + key)

    def exists(self, key: bytes) -> bool:
        return self._db.exists(self._prefix + key)

    def type_of(self, key: bytes) -> int:
        return self._db.type_of(self._prefix + key)

    def expire_at_ms(self, key: bytes) -> int:
        return self._db.expire_at_ms(self._prefix + key)

    def check_expiry_applied(self, keys: Iterable[bytes]) -> None:
        self._db.check_expiry_applied([self._prefix + key for key in keys])

    def note_uses(self, keys: Iterable[bytes]) -> None:
        self._db.note_uses([self._prefix + key for key in keys])

    def record_all_uses(self, track_usage: Callable[[Usage], None]) -> None:
        self._db.record_all_uses(track_usage)

    def idle_ms(self, key: bytes) -> int:
        return self._db.idle_ms(self._prefix + key)

    def frequency(self, key: bytes) -> int | None:
        return self._db.frequency(self._prefix + key)

    def memory_usage(self, key: bytes, samples: int) -> int:
        return self._db.memory_usage(self._prefix + key, samples)

    def notify(self, kind: int, event: bytes, key: bytes) -> None:
        self._db.notify(kind, event, self._prefix + key)

    def set_record(self, key: bytes, record: Record) -> None:
        self._db.set_record(self._prefix + key, record)

    def set_expiry(self, key: bytes, at_ms: int) -> bool:
        return self._db.set_expiry(self._prefix + key, at_ms)

    def set_idle(self, key: bytes, idle_ms: int) -> None:
        self._db.set_idle(self._prefix + key, idle_ms)

    def set_frequency(self, key: bytes, count: int) -> None:
        self._db.set_frequency(self._prefix + key, count)

    def delete(self, key: bytes) -> bool:
        return self._db.delete(self._prefix + key)

    def remove_expired(self, key: bytes) -> bool:
        return self._db.remove_expired(self._prefix + key)

    def rename(self, source: bytes, target: bytes, there: Db | None = None) -> None:
        self._db.rename(self._prefix + source, (there or self).stored(target))

    def copy(self, source: bytes, target: bytes, there: Db | None = None) -> None:
        self._db.copy(self._prefix + source, (there or self).stored(target))

    def flush(self) -> None:
        self._db.flush(self.number)

    # --- strings

    def string(self, key: bytes) -> bytes | None:
        return self._db.string(self._prefix + key)

    def string_and_expiry(self, key: bytes) -> tuple[bytes | None, int]:
        return self._db.string_and_expiry(self._prefix + key)

    def strings(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._db.strings([self._prefix + key for key in keys])

    def string_length(self, key: bytes) -> int | None:
        return self._db.string_length(self._prefix + key)

    def string_part(self, key: bytes, start: int, end: int) -> bytes:
        return self._db.string_part(self._prefix + key, start, end)

    def read_string(self, key: bytes) -> bytes | None:
        return self._db.read_string(self._prefix + key)

    def is_raw(self, key: bytes) -> bool:
        return self._db.is_raw(self._prefix + key)

    def set_string(self, key: bytes, value: bytes, expire_at_ms: int = NO_EXPIRY, *, raw: bool = False) -> None:
        self._db.set_string(self._prefix + key, value, expire_at_ms, raw=raw)

    def set_strings(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        self._db.set_strings([self._prefix + key for key in keys], values)

    def append_to(self, key: bytes, data: bytes, length_max: int) -> int:
        return self._db.append_to(self._prefix + key, data, length_max)

    def set_bit(self, key: bytes, offset: int, bit: int) -> int | None:
        return self._db.set_bit(self._prefix + key, offset, bit)

    def write_part(self, key: bytes, offset: int, data: bytes) -> int:
        return self._db.write_part(self._prefix + key, offset, data)

    # --- collections

    def collection(self, kind: type[C], key: bytes, *, whole: bool = True) -> C | None:
        return self._db.collection(kind, self._prefix + key, whole=whole)

    def changing(self, kind: type[C], key: bytes, *, whole: bool = True) -> C:
        return self._db.changing(kind, self._prefix + key, whole=whole)

    def before_parsing(self, text_bytes: int, suspender: Suspender | None = None) -> None:
        self._db.before_parsing(text_bytes, suspender)

    def any_collection(self, key: bytes, *, whole: bool = True) -> Collection | None:
        return self._db.any_collection(self._prefix + key, whole=whole)

    def set_collection(self, kind: type[Collection], key: bytes, items: Any, expire_at_ms: int = NO_EXPIRY) -> None:
        self._db.set_collection(kind, self._prefix + key, items, expire_at_ms)

    def expire_fields(self, key: bytes, expiries: Iterable[tuple[bytes, int]]) -> None:
        self._db.expire_fields(self._prefix + key, expiries)
