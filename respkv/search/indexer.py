"""Keeps one index in step with the keys of one replica.

Applying an entry only marks the keys that it writes as *pending*. They are indexed in the background, and a query first
indexes those that are left. A new index is *built* by scanning all keys.

A query inside an execution also indexes what that execution has written, and what has expired by its time. Neither may
ever be committed, so those keys stay pending.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from itertools import compress, count, takewhile
from typing import Any, Final

import structlog
from pyroaring import BitMap
from sortedcontainers import SortedList

from respkv import errors
from respkv.keyspace.collections.document_pages import Document
from respkv.keyspace.db import Db
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import SlotSet
from respkv.keyspace.suspension import Check, in_chunks
from respkv.keyspace.system import buckets_of, client_key
from respkv.keyspace.values import TREE_FLAG, ReadNeedsLog
from respkv.printable import printable
from respkv.reply import RespError
from respkv.search.contents import Contents
from respkv.search.index import Entry, Index, NotIndexable
from respkv.search.parsed import LARGE_BYTES, ParsedDocuments
from respkv.search.pin import Pin
from respkv.search.schema import Definition
from respkv.storage.errors import Damaged

log = structlog.get_logger()

_NUMBER_BITS: Final = 32
_NUMBER_MASK: Final = (1 << _NUMBER_BITS) - 1
_DOCUMENT_BYTES: Final = 10  # its slot and its due time
_DUE_BYTES: Final = 48
_KEY_BYTES: Final = 120  # of a key that is pending or has failed
_SCAN_STEP_KEYS: Final = 500
_HIDDEN_STEP_DOCUMENTS: Final = 20_000


class Indexer:
    """The index of one definition on the shard of `db`. `is_empty` says that the shard has no documents to scan.

    Attributes:
        pending: the keys that may differ from what the index holds.
        failures: why each document that cannot be indexed was left out, oldest first.
        is_broken: indexing has hit a bug, so the index cannot be trusted.
        queries: the number of queries that are using the index. It must not change while there are any.
        pin: that of the slow query that is using the index in the background. Only that query may change the index.
    """

    def __init__(self, definition: Definition, db: Db, *, is_empty: bool = False) -> None:
        self.definition = definition
        self.index = Index(definition)
        self.pending: dict[bytes, None] = {}
        self.failures: dict[bytes, str] = {}
        self.is_broken = False
        self.queries = 0
        self.pin: Pin | None = None
        self._db = db
        self._parsed = ParsedDocuments()
        self._scan = None if is_empty else db.engine.scan(buckets_of(0))
        self._scanned: dict[bytes, None] = {}  # found by the scan, and not indexed yet
        self._examined = 0  # by the scan
        self._in_progress: bytes | None = None  # the key whose indexing is suspended
        self._in_progress_bytes = 0
        self._unreadable: set[bytes] = set()  # keys with a corrupt record
        self._staged: set[bytes] = set()  # large hashes of hidden slots, whose pages may be missing
        self._slots = array("H")  # by document number
        self._due_ms = array("q")  # by document number: when it or one of its fields expires; 0 for never
        self._due = SortedList()  # each due time, followed by the bits of its document number
        self._hidden: tuple[SlotSet, BitMap] | None = None  # the documents of these hidden slots

    # -- following the keyspace

    def mark(self, keys: Iterable[bytes]) -> None:
        """Makes those of `keys`, which belong to database 0, pending that the definition covers."""
        prefixes = self.definition.prefixes
        if not self.is_broken:
            self.pending.update((key, None) for key in keys if key.startswith(prefixes))

    def on_slots_changed(self) -> None:
        """Call it after the hidden slots have changed. A staged large hash may be complete now."""
        staged, self._staged = self._staged, set()
        self.mark(staged)
        self._hidden = None
        self.unpin()

    def unpin(self) -> None:
        """Removes the pin. If its query has not ended, that query's next check raises `PinLost`."""
        if self.pin is not None:
            self.pin.is_lost, self.pin = True, None

    # -- the state

    @property
    def is_building(self) -> bool:
        return self._scan is not None or bool(self._scanned)

    @property
    def is_within_large_document(self) -> bool:
        """Whether the indexing of a large document is suspended. `catch_up` would discard that work."""
        return self._in_progress is not None and self._in_progress_bytes >= LARGE_BYTES

    @property
    def unbuilt_keys(self) -> int:
        """About how many keys the build has yet to examine."""
        unscanned = 0 if self._scan is None else self._db.engine.key_count(buckets_of(0)) - self._examined
        return max(0, unscanned) + len(self._scanned)

    @property
    def progress(self) -> float:
        """The part of the build that is done. It is 1 only after its end."""
        total = max(1, self._db.engine.key_count(buckets_of(0)))
        return max(0.0, min(0.99, 1 - self.unbuilt_keys / total)) if self.is_building else 1.0

    @property
    def has_work(self) -> bool:
        return not self.is_broken and (bool(self.pending) or self.is_building or self.index.has_upkeep)

    @property
    def is_behind(self) -> bool:
        """Whether writes must wait, because too many keys are pending or a slow query could never catch up.

        They do not wait for a pin that is ready: no pending key is indexed until its query ends.
        """
        if self.pin is not None:
            return bool(self.pending) and not self.pin.is_ready
        return len(self.pending) > self._db.tunables.index_pending_keys_max

    @property
    def memory_bytes(self) -> int:
        own_bytes = _DOCUMENT_BYTES * len(self.index) + _DUE_BYTES * len(self._due) + self._parsed.memory_bytes
        return self.index.memory_bytes + own_bytes + _KEY_BYTES * (len(self.pending) + len(self.failures))

    # -- indexing

    def advance(self, contents: Contents, check: Check) -> None:
        """Does a bounded amount of background work. Raises `Damaged` if the keys cannot be listed."""
        keys_max = self._db.tunables.index_step_keys
        self._index_applied(self.pending, contents, check, keys_max)
        if not self._scanned:
            self._scan_further()
        self._index_applied(self._scanned, contents, check, keys_max)
        if not (self.pending or self.is_building):
            self.index.keep_up()

    def _scan_further(self) -> None:
        if self._scan is None:
            return
        engine, prefixes, until = self._db.engine, self.definition.prefixes, self._examined + _SCAN_STEP_KEYS
        try:
            for _, keys in self._scan:
                self._scanned.update((key, None) for key in keys if key.startswith(prefixes))
                self._examined += len(keys)
                if self._examined >= until:
                    return
        except Damaged:
            self._scan, self._examined = engine.scan(buckets_of(0)), 0
            raise
        self._scan = None

    def _index_applied(self, keys: dict[bytes, None], contents: Contents, check: Check, keys_max: int = -1) -> None:
        """Takes up to `keys_max` of `keys`, or all, and indexes them as of the last applied entry."""
        while keys and keys_max:
            key, keys_max, hidden = keys.popitem()[0], keys_max - 1, self._db.hidden
            self._unreadable.discard(key)
            try:
                if hidden and hidden.covers(key) and self._db.engine.type_of(key) & TREE_FLAG:
                    self._staged.add(key)
                    self._remove(key)
                else:
                    self._index(key, contents, check)
            except Damaged:  # the engine has reported it to the replica
                self._unreadable.add(key)
            except BaseException:
                self.pending[key] = None
                raise
            check()

    def _index(self, key: bytes, contents: Contents, check: Check) -> None:
        """Replaces what the index holds for `key`. Whoever indexes during a `check` takes that over."""
        found = contents.indexable(self.definition, key)
        if found is None:
            self._remove(key)
            return
        self._in_progress, self._in_progress_bytes = key, found.size_bytes
        try:
            entry = self._analyze(found.content, contents, check)
        except (NotIndexable, RespError) as reason:
            if self._in_progress is key:
                self._remove(key)
                self.failures[key] = str(reason)
        else:
            if self._in_progress is key:
                self.failures.pop(key, None)
                self._track(self.index.put(key, entry), key, found.due_ms)
        finally:
            if self._in_progress is key:  # else it belongs to work that took over, and may be suspended too
                self._in_progress = None

    def _analyze(self, content: Any, contents: Contents, check: Check) -> Entry:
        if not isinstance(content, Document):
            return self.index.analyze(content, check)
        with self._parsed.content(content, contents.before_parsing) as value:
            return self.index.analyze(value, check)

    def _remove(self, key: bytes) -> None:
        self._parsed.discard(key)
        self.failures.pop(key, None)
        number = self.index.remove(key)
        if number is not None:
            self._set_due(number, 0)

    def _track(self, number: int, key: bytes, due_ms: int) -> None:
        """Records the slot and the due time of a document that has just been indexed."""
        while len(self._slots) <= number:
            self._slots.append(0)
            self._due_ms.append(0)
        slot = self._slots[number] = slot_of(key)
        self._set_due(number, due_ms)
        if self._hidden is not None:
            hidden, numbers = self._hidden
            (numbers.add if slot in hidden.slots else numbers.discard)(number)

    def _set_due(self, number: int, due_ms: int) -> None:
        before = self._due_ms[number]
        if due_ms != before:
            self._due_ms[number] = due_ms
            if before:
                self._due.remove(before << _NUMBER_BITS | number)
            if due_ms:
                self._due.add(due_ms << _NUMBER_BITS | number)

    def _due_keys(self, now_ms: int) -> Iterator[bytes]:
        """Yields the documents that have expired by `now_ms`, or have a field that has."""
        end = (now_ms + 1) << _NUMBER_BITS
        return (self.index.key_of(each & _NUMBER_MASK) for each in takewhile(end.__gt__, self._due))

    # -- queries

    def is_current(self, now_ms: int) -> bool:
        """Whether a read at the time `now_ms` can use the index as it is."""
        is_stale = self.pending or self.is_building or self._in_progress is not None or self._unreadable
        return not is_stale and next(self._due_keys(now_ms), None) is None

    def catch_up(self, db: Db, check: Check, before_parsing: Callable[[int], None]) -> None:
        """Makes the index equal to what `db` holds, including the changes of its open write transaction.

        Raises:
            ReadNeedsLog: a document has expired after the timestamp of the last applied entry.
            Damaged: a document is corrupt.
        """
        if self._in_progress is not None:
            self.pending[self._in_progress], self._in_progress = None, None
        applied = Contents(db.engine, before_parsing)
        while self.is_building:
            self._scan_further()
            self._index_applied(self._scanned, applied, check)
            check()
        for keys in in_chunks(self._due_keys(db.engine.clock_ms), check):
            self.mark(keys)
        self.mark(self._unreadable)
        self._index_applied(self.pending, applied, check)
        for key in self._unreadable:
            applied.indexable(self.definition, key)  # raises `Damaged` again
        if db.batch is not None:
            uncommitted = [*self._due_keys(db.now_ms), *db.batch.changes]
            self._index_uncommitted(db, uncommitted, Contents(db.engine, before_parsing, db), check)
        elif next(self._due_keys(db.now_ms), None) is not None:
            raise ReadNeedsLog

    def _index_uncommitted(self, db: Db, keys: list[bytes], contents: Contents, check: Check) -> None:
        """Indexes `keys` as the execution sees them. They stay pending, because its entry may never be committed."""
        prefixes = self.definition.prefixes
        for key in keys:
            if key.startswith(prefixes) and client_key(key)[0] == 0 and not (db.hidden and db.hidden.covers(key)):
                self.pending[key] = None
                self._index(key, contents, check)
                check()

    def visible(self, hidden: SlotSet, check: Check) -> BitMap:
        """Returns the numbers of the documents outside the `hidden` slots."""
        if not hidden:
            return self.index.numbers
        if self._hidden is None or self._hidden[0].slots != hidden.slots:
            numbers = BitMap()
            for start in range(0, len(self._slots), _HIDDEN_STEP_DOCUMENTS):
                slots = self._slots[start : start + _HIDDEN_STEP_DOCUMENTS]
                numbers.update(compress(count(start), map(hidden.slots.__contains__, slots)))
                check()
            self._hidden = hidden, numbers
        return self.index.numbers - self._hidden[1]

    def fail(self, bug: Exception) -> None:
        """Gives up the index after an unexpected exception."""
        log.error("index_failed", index=printable(self.definition.name), exc_info=bug)
        self.is_broken = True
        self.unpin()
        self.pending.clear()

    def require_intact(self) -> None:
        if self.is_broken:
            name = printable(self.definition.name)
            raise errors.generic(f"index {name} has failed, see the server's log; drop it and create it again")
