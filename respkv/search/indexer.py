"""Keeps one index in step with the keys of one replica.

Applying an entry only marks the keys that it writes as *pending*. They are indexed in the background, and a query first
indexes those that are left. They are the *index backlog*. A new index is *built* by scanning all keys, also
if it was loaded from a file (`respkv.search.saving`). Keys of hidden slots are deferred (`respkv.search.deferred`).

A query inside an execution also indexes what that execution has written, and what has expired by its time. Neither may
ever be committed, so those keys stay pending.
"""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from itertools import compress, count, filterfalse, islice, repeat, takewhile
from typing import Any, Final

import structlog
from pyroaring import BitMap
from sortedcontainers import SortedList

from respkv.keyspace.collections.document_pages import Document
from respkv.keyspace.db import Db
from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.slots import SlotSet
from respkv.keyspace.suspension import Check, map_in_chunks
from respkv.keyspace.system import buckets_of, client_key
from respkv.keyspace.values import ReadNeedsLog
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.cold_documents import WINDOW_DOCUMENTS
from respkv.search.contents import Contents, Indexable, is_staged
from respkv.search.deferred import DeferredKeys
from respkv.search.filtering import Filter
from respkv.search.index import Entry, Index, NotIndexable
from respkv.search.index.extraction import TooLarge
from respkv.search.jobs import Compute, compute_inline
from respkv.search.key_scan import KeyScan, Listing
from respkv.search.parsed import LARGE_BYTES, ParsedDocuments
from respkv.search.pin import Pin
from respkv.search.saving import UNKNOWN, ContentHashes, content_hash
from respkv.search.schema import Definition, VectorField
from respkv.storage.errors import Damaged
from respkv.text.printable import printable

log = structlog.get_logger()

_NUMBER_BITS: Final = 32
_NUMBER_MASK: Final = (1 << _NUMBER_BITS) - 1
_DOCUMENT_BYTES: Final = 18  # its slot, its due time and its content hash
_DUE_BYTES: Final = 48
_KEY_BYTES: Final = 120  # of a key that is pending or has failed
_TRANSIENT_CODES: Final = ("OOM", "TRYAGAIN")  # other replicas may index the document, so no result may omit it
_SCAN_STEP_KEYS: Final = 500
_STEP_BYTES: Final = 256 << 10  # a slow query begins only between two steps
_DEFERRED_STEP_KEYS: Final = 32  # fewer, because that query has no use for them
_HIDDEN_STEP_DOCUMENTS: Final = 20_000
_UNREADY_BACKLOG: Final = 4  # back-pressure keeps a replica that has caught up with the log below this
_UNREADY_VECTORS: Final = 20_000  # a query scans those that are in no graph yet


class Indexer:
    """The index of one definition on the shard of `db`. Its build scans the keys of `listing`, if there is one.

    Attributes:
        pending: the keys that may differ from what the index holds, each with the size of its largest write.
        failures: why each document that cannot be indexed was left out, oldest first.
        is_broken: indexing has hit a bug, so the index cannot be trusted.
        is_loading: the build waits for `restore`, unless a query finishes it first.
        unsaved_extra: is added to `unsaved`, and reset by `export`.
        version: the `View.version`, which grows whenever a key outside the hidden slots is indexed.
        queries: the number of queries that are using the index. It must not change while there are any.
        pin: that of the slow query that is using the index in the background. Only that query may change the index.
    """

    def __init__(
        self, definition: Definition, db: Db, listing: Listing | None, compute: Compute = compute_inline
    ) -> None:
        self.definition = definition
        self.index = Index(definition, compute=compute)
        self.pending: dict[bytes, int] = {}
        self.pending_bytes = 0
        self.deferred = DeferredKeys(db)
        self.failures: dict[bytes, str] = {}
        self.is_broken = self.is_loading = False
        self.unsaved_extra = 0
        self.queries = 0
        self.version = random.getrandbits(62)  # to differ from other replicas and builds
        self.pin: Pin | None = None
        self._db = db
        self._compute = compute
        self._filter = Filter(definition.filter) if definition.filter else None
        self._parsed = ParsedDocuments()
        self._scan = None if listing is None else KeyScan(listing, definition.prefixes)
        self._scanned: dict[bytes, int] = {}  # found by the scan, and not indexed yet
        self._in_progress: tuple[bytes, int] | None = None  # the key whose indexing is suspended, and its size
        self._unreadable: set[bytes] = set()  # keys with a corrupt record, or whose indexing has failed for now
        self._too_large: set[bytes] = set()  # the `failures` that are due to a limit
        self._hashes = ContentHashes()
        self._slots = array("H")  # by document number
        self._due_ms = array("q")  # by document number: when it or one of its fields expires; 0 for never
        self._due = SortedList()  # each due time, followed by the bits of its document number
        self._hidden: tuple[SlotSet, BitMap] | None = None  # the documents of these hidden slots

    # -- following the keyspace

    def mark(self, keys: Iterable[bytes], sizes: Iterable[int] = repeat(0)) -> None:
        """Makes those of `keys`, which belong to database 0, pending or deferred that the definition covers."""
        prefixes, pending, hidden = self.definition.prefixes, self.pending, self._db.hidden
        for key, size_bytes in () if self.is_broken else zip(keys, sizes, strict=False):
            if not key.startswith(prefixes):
                continue
            if self.is_loading:  # other builds may have taken the listing past this key
                self._scanned[key] = 0
            elif hidden.slots and hidden.covers(key):
                self.deferred.add(key, size_bytes)
            elif size_bytes > (earlier_bytes := pending.setdefault(key, 0)):
                pending[key] = size_bytes
                self.pending_bytes += size_bytes - earlier_bytes

    def mark_overwritten(self, keys: Iterable[bytes]) -> None:
        """Works like `mark` for keys that are strings now, which matters only if they were documents."""
        prefixes, number_of = self.definition.prefixes, self.index.number_of
        unindexed = self._in_progress and self._in_progress[0]
        self.mark(
            key
            for key in keys
            if key.startswith(prefixes) and (number_of(key) is not None or key in self.failures or key == unindexed)
        )

    def before_writes(self, keys: Iterable[bytes]) -> None:
        """Lets the pin keep what its query needs of `keys`, which belong to database 0 and are about to be written."""
        if (pin := self.pin) is not None:
            prefixes = self.definition.prefixes
            pin.keep([key for key in keys if key.startswith(prefixes)], partial(self._is_stale, now_ms=pin.now_ms))

    def read_before_writes(self, keys: Iterable[bytes]) -> list[bytes]:
        """Returns those of `keys` that `before_writes` would read."""
        return [] if self.pin is None else self.pin.to_keep(keys, partial(self._is_stale, now_ms=self.pin.now_ms))

    def _is_stale(self, key: bytes, now_ms: int) -> bool:
        number = self.index.number_of(key)
        return key in self.pending or (number is not None and 0 < self._due_ms[number] <= now_ms)

    def _is_hidden(self, key: bytes) -> bool:
        return bool(self._db.hidden.slots) and self._db.hidden.covers(key)

    def on_slots_changed(self) -> None:
        """Call it after the hidden slots have changed."""
        if revealed := self.deferred.take_if_revealed():
            self.pending.update(revealed | self.pending)
        unreadable, self._unreadable = self._unreadable, set()
        self.mark(unreadable)
        self._hidden = None
        self.version += 1
        self.unpin()

    def extend(self, definition: Definition) -> None:
        """Adopts further fields, which a document gets when it is next written. It requires `is_extensible`."""
        self._abandon_document()
        self.unpin()
        self.definition, self.index = definition, self.index.extended(definition)
        self._hashes.forget()

    def scan_again(self) -> Iterator[None]:
        """Starts a build that keeps what is unchanged, such as graphs. Returns the steps that free an earlier scan."""
        earlier, self._scan = self._scan, KeyScan(Listing(self._db.wait_for_engine()), self.definition.prefixes)
        return iter(()) if earlier is None else earlier.release()

    def unpin(self) -> None:
        """Removes the pin. If its query has not ended, that query's next check raises `PinLost`."""
        if self.pin is not None:
            self.pin.is_lost, self.pin = True, None

    def release(self) -> Iterator[None]:
        """Frees the memory in small steps. The indexer must not be used once this has begun."""
        yield from self.index.release()
        if self._scan is not None:
            yield from self._scan.release()

    # -- the state

    @property
    def is_building(self) -> bool:
        return self._scan is not None or bool(self._scanned) or bool(self._hashes.unconfirmed)

    @property
    def is_extensible(self) -> bool:
        return not (self.is_loading or self.is_broken or self.queries)

    @property
    def is_within_large_document(self) -> bool:
        """Whether the indexing of a large document is suspended. `catch_up` would discard that work."""
        return self._in_progress is not None and self._in_progress[1] >= LARGE_BYTES

    @property
    def unbuilt_keys(self) -> int:
        """About how many keys the build has yet to examine."""
        unscanned = 0 if self._scan is None else self._scan.keys_left
        return max(unscanned + len(self._scanned), len(self._hashes.unconfirmed))

    @property
    def unindexed_keys(self) -> int:
        """About how many keys should be indexed before the hidden slots are handed over; 0 if they are few.

        A key counts once more for each graph that it has yet to enter, so that every step lowers the number.
        """
        if self.is_broken:
            return 0
        is_behind = self.is_unready or self.deferred.are_many
        keys = self.unbuilt_keys + len(self.deferred.keys) + len(self.pending)
        graphs = sum(isinstance(field, VectorField) for field in self.definition.fields)
        return max(1, keys * (1 + graphs) + self.index.unlinked_vectors) if is_behind else 0

    @property
    def is_unready(self) -> bool:
        """Whether a query would wait for long, as on a replica that has just received much of the log."""
        is_behind = self.backlog > _UNREADY_BACKLOG or self.index.unlinked_vectors > _UNREADY_VECTORS
        return not self.is_broken and (self.is_building or is_behind)

    @property
    def visible_failures(self) -> dict[bytes, str]:
        """The `failures` outside the hidden slots. Do not modify the result."""
        hidden = self._db.hidden
        return {key: self.failures[key] for key in hidden.exclude(list(self.failures))} if hidden else self.failures

    @property
    def progress(self) -> float:
        """The part of the build that is done. It is 1 only after its end."""
        total = max(1, self._db.wait_for_engine().key_count(buckets_of(0)))
        return max(0.0, min(0.99, 1 - self.unbuilt_keys / total)) if self.is_building else 1.0

    @property
    def has_work(self) -> bool:
        is_idle = self.is_broken or self.is_loading
        has_keys = bool(self.pending or self.deferred.keys) or self.is_building
        return not is_idle and (has_keys or self.index.is_changing or self.index.has_upkeep)

    @property
    def stale_keys(self) -> set[bytes]:
        """The keys of which the index may still hold an earlier version, unless it is building."""
        return {*self.pending, *self.deferred.keys, *(self._in_progress[:1] if self._in_progress else ())}

    @property
    def is_busy(self) -> bool:
        """Whether the index may change without a write or a new query."""
        is_used = self.queries or self.pin is not None or self._in_progress is not None
        return bool(is_used or self.is_loading or self.has_work)

    @property
    def backlog(self) -> float:
        """The size of the backlog as a multiple of its limit.

        It is 0 while a query reads the index under a pin: nothing is indexed then, so writes would wait for that query.
        """
        if self.pin is not None and self.pin.is_ready:
            return 0
        limits = self._db.tunables
        return max(
            len(self.pending) / limits.index_pending_keys_max, self.pending_bytes / limits.index_pending_bytes_max
        )

    @property
    def memory_bytes(self) -> int:
        own_bytes = _DOCUMENT_BYTES * len(self.index) + _DUE_BYTES * len(self._due) + self._parsed.memory_bytes
        keys = len(self.pending) + len(self.deferred.keys) + len(self.failures)
        return self.index.memory_bytes + own_bytes + _KEY_BYTES * keys

    # -- indexing

    def advance(self, contents: Contents, check: Check) -> None:
        """Does a bounded amount of background work. Raises `Damaged` if the keys cannot be listed."""
        self.index.finish_changes(check)
        self._index_some(self.pending, contents, check)
        self._build_further(contents, check)
        if self.deferred.keys:
            self._index_some(self.deferred.keys, contents, check, _DEFERRED_STEP_KEYS)
        if not self.is_building:
            self.unsaved_extra += self.index.keep_up()

    def _build_further(self, contents: Contents, check: Check) -> None:
        if not self._scanned:
            if (scan := self._scan) is None:  # the keys of the loaded documents that are left do not exist
                self._scanned.update((self.index.key_of(each), 0) for each in self._hashes.take(_SCAN_STEP_KEYS))
            else:
                contents.cold.read(None, partial(scan.advance, self._scanned, _SCAN_STEP_KEYS))
                if scan.is_done and scan is self._scan:  # FT.ALTER may have replaced it during a cold read
                    self._scan = None
        self._index_some(self._scanned, contents, check)

    def _index_some(self, keys: dict[bytes, int], contents: Contents, check: Check, keys_max: int = 0) -> None:
        """Takes one step's worth of `keys`, and indexes them as of the last applied entry."""
        bytes_left = _STEP_BYTES
        for key in contents.cold.in_windows(
            list(islice(reversed(keys), keys_max or self._db.tunables.index_step_keys))
        ):
            if key in keys:  # or else a query has indexed it meanwhile
                bytes_left -= self._take_and_index(key, keys, contents, check)
                self.index.after_change(check)
            if bytes_left <= 0:
                break
        if not keys:
            keys.clear()  # frees the deleted entries, which each step would have to skip

    def _take_and_index(self, key: bytes, keys: dict[bytes, int], contents: Contents, check: Check) -> int:
        """`key` stays in `keys` during a cold read, so that no query takes the index to be current."""
        size_bytes = keys[key]
        try:
            found = self._read(key, contents)
            self.pending_bytes -= keys.pop(key, 0)
            return self._index_applied(key, found, contents, check)
        except (Damaged, RespError):  # a query tries again, and fails if that does
            self.pending_bytes -= keys.pop(key, 0)
            (self.deferred.unreadable if self._is_hidden(key) else self._unreadable).add(key)
            return 0
        except BaseException:
            if key not in keys:
                self.mark([key], [size_bytes])
            raise

    def _read(self, key: bytes, contents: Contents | Pin) -> Indexable | None:
        """Reads `key` as `contents` has it when this returns. It may wait like a check. Raises `Damaged`."""

        def attempt() -> Indexable | None:
            if self._db.hidden and is_staged(self._db, key):
                return self.deferred.read_large(self.definition, key)
            return contents.indexable(self.definition, key)

        return contents.cold.read(key, attempt)

    def _index_applied(self, key: bytes, found: Indexable | None, contents: Contents | Pin, check: Check) -> int:
        """Indexes what `_read` has just found, and returns its size."""
        self._index(key, found, contents, check)
        self._unreadable.discard(key)
        return 0 if found is None else found.size_bytes

    def _index(self, key: bytes, found: Indexable | None, contents: Contents | Pin, check: Check) -> None:
        """Replaces what the index holds for `key`. Whoever indexes during a `check` takes that over."""
        self.version += not self._is_hidden(key)
        if found is None:
            self._remove(key)
            return
        number, found_hash = self.index.number_of(key), content_hash(found.content, is_json=self.definition.on_json)
        if number is not None and self._hashes.confirm(number, found_hash):
            self._track(number, key, found.due_ms)
            return
        work = self._in_progress = key, found.size_bytes
        try:
            entry = self._analyze(key, found.content, contents, check)
        except (NotIndexable, RespError) as reason:
            if isinstance(reason, RespError) and reason.code in _TRANSIENT_CODES:
                cause = reason.text.partition(" ")[2]
                raise RespError(f"{reason.code} cannot index `{errors.quoted(key)}`: {cause}") from None
            if self._in_progress is work:
                self._remove(key)
                self.failures[key] = str(reason)
                if isinstance(reason, TooLarge | RespError):  # the latter is a limit of a path or of the FILTER
                    self._too_large.add(key)
        else:
            if self._in_progress is not work:
                return
            if entry is None:
                self._remove(key)
            else:
                self._forget_failure(key)
                number = self.index.put(key, entry)
                self._hashes.set(number, found_hash)
                self._track(number, key, found.due_ms)
        finally:
            if self._in_progress is work:  # else it belongs to work that took over, and may be suspended too
                self._in_progress = None

    def _analyze(self, key: bytes, content: Any, contents: Contents | Pin, check: Check) -> Entry | None:
        """Returns None if the definition's FILTER rejects the document."""
        if isinstance(content, Document):
            with self._parsed.content(content, contents.before_parsing) as value:
                return self._analyze(key, value, contents, check)
        if self._filter is not None and not self._filter.accepts(self.definition, key, content, check):
            return None
        return self.index.analyze(content, check)

    def _forget_failure(self, key: bytes) -> None:
        if self.failures.pop(key, None) is not None:
            self._too_large.discard(key)

    def _remove(self, key: bytes) -> None:
        self._parsed.discard(key)
        self._forget_failure(key)
        number = self.index.remove(key)
        if number is not None:
            self._hashes.set(number, UNKNOWN)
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

    # -- saving

    @property
    def unsaved(self) -> int:
        """The work that a restart would repeat, in documents."""
        return len(self._hashes.changed) + self.unsaved_extra

    def export(self, check: Check) -> Iterator[bytes]:
        """Yields the parts for `restore`. Indexing and queries may go on meanwhile."""
        self.unsaved_extra = 0
        return self._hashes.export(self.index, check)

    def restore(self, parts: Iterator[bytes], check: Check) -> None:
        """Lets the build start from a saved index. Abandon the call once `is_loading` is false. Raises ValueError."""
        index, hashes = Index(self.definition, compute=self._compute), ContentHashes()
        hashes.restore(index, parts, check)
        self.index, self._hashes = index, hashes
        self._slots, self._due_ms = array("H", [0]) * len(hashes), array("q", [0]) * len(hashes)

    # -- queries

    def is_current(self, now_ms: int) -> bool:
        """Whether a read at the time `now_ms` can use the index as it is."""
        is_within_document = self._in_progress is not None and not self._is_hidden(self._in_progress[0])
        is_stale = self.pending or self.is_building or is_within_document or self._unreadable
        return not is_stale and not self.index.is_changing and next(self._due_keys(now_ms), None) is None

    def catch_up(self, db: Db, check: Check, before_parsing: Callable[[int], None]) -> None:
        """Makes the index equal to what `db` holds, including the changes of its open write transaction.

        Raises:
            ReadNeedsLog: a document has expired after the timestamp of the last applied entry.
            Damaged: a document is corrupt.
            RespError: a document cannot be indexed for now.
        """
        applied = Contents(db.wait_for_engine(), before_parsing)
        self._finish_build(applied, check)
        self._index_stale(applied, check)
        if db.batch is not None:
            uncommitted = [*map_in_chunks(bytes, self._due_keys(db.now_ms), check), *db.batch.changes]
            self._index_uncommitted(db, uncommitted, Contents(db.wait_for_engine(), before_parsing, db), check)
        elif next(self._due_keys(db.now_ms), None) is not None:
            raise ReadNeedsLog

    def catch_up_pinned(self, pin: Pin) -> None:
        """Makes the index equal to one applied state, however many writes follow it. Raises `Damaged` or `PinLost`."""
        self._finish_build(Contents(self._db.wait_for_engine(), pin.before_parsing, wait=pin.wait), pin.check)
        pin.begin()
        self._index_stale(pin, pin.check, pin.written)
        pin.is_ready = True

    def _finish_build(self, contents: Contents, check: Check) -> None:
        self.is_loading = False
        self._abandon_document()
        self.index.finish_changes(check)
        while self.is_building:
            self._build_further(contents, check)
            check()

    def _abandon_document(self) -> None:
        """Makes the key whose indexing is suspended pending again."""
        if self._in_progress is not None:
            (key, size_bytes), self._in_progress = self._in_progress, None
            self.mark([key], [size_bytes])

    def _index_stale(self, contents: Contents | Pin, check: Check, written: Container[bytes] = ()) -> None:
        """Indexes the keys that are pending or due now. Those that are `written` meanwhile stay pending."""
        self.mark(self._unreadable)
        for key in contents.cold.in_windows(list(self.pending)):
            self._index_applied(key, self._read(key, contents), contents, check)
            if key not in written:
                self.pending_bytes -= self.pending.pop(key)
            self.index.after_change(check)
        while due := list(islice(self._due_keys(contents.now_ms), WINDOW_DOCUMENTS)):
            for key in contents.cold.in_windows(due):
                self._index_applied(key, self._read(key, contents), contents, check)
                self.index.after_change(check)

    def _index_uncommitted(self, db: Db, keys: list[bytes], contents: Contents, check: Check) -> None:
        """Indexes `keys` as the execution sees them. They stay pending, because its entry may never be committed."""
        prefixes = self.definition.prefixes
        for key in contents.cold.in_windows(keys):
            if key.startswith(prefixes) and client_key(key)[0] == 0 and not (db.hidden and db.hidden.covers(key)):
                self.mark([key])
                found = contents.read(key, partial(contents.indexable, self.definition, key))
                self._index(key, found, contents, check)
                self.index.after_change(check)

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
        self.deferred.keys.clear()
        self.pending_bytes = 0

    def require_complete(self) -> None:
        """Raises RespError if a result could lack a document that Redis would index."""
        for key in filterfalse(self._is_hidden, self._too_large):
            raise errors.generic(
                f"index {printable(self.definition.name)} cannot hold `{errors.quoted(key)}`: {self.failures[key]};"
                " results would be incomplete, so shorten, rename or delete that key"
            )

    def require_intact(self) -> None:
        if self.is_broken:
            name = printable(self.definition.name)
            raise errors.generic(f"index {name} has failed, see the server's log; drop it and create it again")
