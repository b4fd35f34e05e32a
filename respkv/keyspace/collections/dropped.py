"""Notes the large collections that a leader's entries drop, so that finding orphans costs nothing for the others.

It works on applied records, so it covers every command and internal operation. A collection becomes a *suspect* when
its root is deleted or overwritten, or its name page is written. That is only a hint: before any page is removed, the
name page and the root are read, as in a scan.

| keys      | an overwritten root is recognized by   | the collection's pages are                    |
| --------- | -------------------------------------- | --------------------------------------------- |
| in memory | an index of the roots' keys            | in an index of page numbers                   |
| on disk   | the engine, which looks up each write  | among the numbers that the root had assigned  |

One scan finds what earlier leaders have left, and builds those indexes. It is repeated after a flush of a database with
large collections, after a migration has staged pages, and if a dropped root on disk could not be read.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, Protocol

from respkv.keyspace.collections.data_types import VALUES
from respkv.keyspace.collections.orphans import CHECKS_PER_STEP, PAGES_MAX, Orphans, in_batches
from respkv.keyspace.collections.tree import collection_id_and_last
from respkv.keyspace.prefetch import Prefetch, without_waiting
from respkv.keyspace.slots import CopyAttempt, SlotRecord, SlotSet
from respkv.keyspace.system import PAGES_BUCKET, client_key, is_name, page_key, parse_page_key
from respkv.keyspace.values import TREE_FLAG, ColdRead
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD, Columns

_CHECKS_PER_STEP_MAX: Final = 4096
_INDEXED_PER_STEP: Final = 1024
_SCANNED_PER_PASS: Final = 1000  # pages; repeated scans on disk are spaced out to this average
_SAMPLED_PAGES: Final = 32
_SAMPLED_COLLECTIONS: Final = 1000
_IDENTIFIED_BYTES_MAX: Final = 1 << 20  # a larger value is rarely a root, and reading it would stall the event loop


class TrackedDb(Protocol):
    """The part of `Db` that a `DropTracker` reads."""

    hidden: SlotSet
    slot_record: SlotRecord

    def wait_for_engine(self) -> Reader: ...


class DropTracker(Orphans):
    """Finds the orphans of `db`, which must pass it every applied entry. Implements `ReplacementListener`.

    Attributes:
        knows_sizes: false until the first scan has indexed the page numbers, which reads no data.
    """

    types: Container[int] = frozenset(each | TREE_FLAG for each in VALUES)

    def __init__(self, db: TrackedDb) -> None:
        super().__init__(db.wait_for_engine())
        self._db = db
        self._is_in_memory = db.wait_for_engine().has_keys_in_memory
        self._reset()

    def _reset(self) -> None:
        self._roots: dict[bytes, bytes] = {}  # in memory: the collection id by key
        self._numbers: dict[bytes, array[int]] = {}  # in memory: the sorted page numbers by id
        self._rootless: dict[bytes, None] = {}  # in memory: the ids whose pages are about to be removed
        self._last: dict[bytes, int] = {}  # on disk: the highest page number of a suspect
        self._suspects: dict[bytes, None] = {}
        self._unreadable: dict[bytes, None] = {}  # suspects again after the next entry, which may repair them
        self._unreadable_at = -1
        self._orphans: deque[Iterator[bytes]] = deque()
        self._unremoved: list[bytes] = []  # yielded by `find`, but not known to be removed
        self._databases: set[int] = set()  # those in which large collections were seen
        self._staged_by: CopyAttempt | None = None
        self._scan: Iterator[list[bytes]] | None = None
        self._needs_scan = bool(self._engine.bucket_size(PAGES_BUCKET))
        self._resting_passes = 0
        self.knows_sizes = not (self._needs_scan and self._is_in_memory)

    # --- noting

    def note(self, columns: Columns) -> None:
        """Updates the suspects and the indexes from the records of an entry that was just applied."""
        buckets, keys, sizes, records, fields = columns
        if fields and fields[0] == CLEAR_FIELD:
            self._note_flush(keys[: fields.count(CLEAR_FIELD)])
        if (roots := self._roots) and not roots.keys().isdisjoint(keys):
            offset = 0
            for key, size, field in zip(keys, sizes, fields or [0] * len(keys), strict=True):
                # If another large collection takes the key, checking its name page displaces the old one.
                is_overwritten = field >= 0 and not (records and records[offset] in self.types)
                if (is_overwritten or field == TOMBSTONE_FIELD) and key in roots:
                    self._note_rootless(roots.pop(key))
                offset += size
        if fields and PAGES_BUCKET in buckets:
            for bucket, key, field in zip(buckets, keys, fields, strict=True):
                if bucket == PAGES_BUCKET and (field >= 0 or field == TOMBSTONE_FIELD):
                    self._note_page(key, exists=field >= 0)

    def before_replacing(self, new_types: dict[bytes, int], columns: Columns) -> None:
        engine = self._engine
        has_names = bool(new_types) and any(map(is_name, columns.keys))  # otherwise a new root is a new image
        replaced = [key for key, new_type in new_types.items() if has_names or new_type not in self.types]
        for key in self._db.hidden.exclude(replaced):  # a staged root may lag behind its pages; a migration scans
            try:
                records = without_waiting(engine.fetcher, engine.versions, key, engine.bucket_of(key))
            except (ColdRead, Damaged):
                self._needs_scan = True
                continue
            if records and records[0].type in self.types:  # not if this entry has also created it
                collection_id, last = collection_id_and_last(records)
                self._suspects[collection_id], self._last[collection_id] = None, last

    def _note_flush(self, keys: list[bytes]) -> None:
        if b"" in keys:  # FLUSHALL removes the pages too
            self._reset()
        elif self._scan is not None or any(client_key(key)[0] in self._databases for key in keys):
            self._needs_scan = True

    def _note_rootless(self, collection_id: bytes) -> None:
        self._suspects[collection_id] = self._rootless[collection_id] = None

    def _note_page(self, key: bytes, *, exists: bool) -> None:
        collection_id, number = parse_page_key(key)
        if self._is_in_memory:
            self._index_page(collection_id, number, exists=exists)
        elif collection_id in self._last:
            self._last[collection_id] = max(number, self._last[collection_id])
        if not number:
            self._rootless.pop(collection_id, None)
            if exists:
                self._suspects[collection_id] = None

    def _index_page(self, collection_id: bytes, number: int, *, exists: bool) -> None:
        numbers = self._numbers.get(collection_id) or self._numbers.setdefault(collection_id, array("I"))
        at = bisect_left(numbers, number)
        if at == len(numbers) or numbers[at] != number:
            numbers.insert(at, number)
        if not exists:
            del numbers[at]
            if not (number and numbers):  # the name page, number 0, is removed last
                del self._numbers[collection_id]

    def _note_live(self, collection_id: bytes, key: bytes) -> None:
        self._databases.add(client_key(key)[0])
        if self._is_in_memory:
            if (displaced := self._roots.get(key, collection_id)) != collection_id:
                self._note_rootless(displaced)
            self._roots[key] = collection_id

    # --- finding

    def find(self) -> Iterator[list[bytes]]:
        """Yields the orphans like a scan. If a list cannot be removed, stop: the next call begins with it."""
        self._recall_postponed()
        left = len(self._suspects)
        if self._unremoved:
            yield from self._until_removed(self._unremoved)
        while (is_scan_due := self._poll_scan()) or self._suspects or self._orphans:
            if self.knows_sizes and (self._suspects or self._orphans):
                # A step grows by the suspects that arrived during the last one, so that writes cannot outpace it.
                count = min(CHECKS_PER_STEP + max(0, len(self._suspects) - left), _CHECKS_PER_STEP_MAX)
                if (yield from self._visit_all(list(islice(self._suspects, count)))):
                    self._needs_scan = True
                left = len(self._suspects)
                yield from self._until_removed(self._take_orphans())
            if is_scan_due:
                yield from self._until_removed(self._advance_scan())

    def _poll_scan(self) -> bool:
        """Counts down the pause between two scans, and returns whether a scan should advance."""
        self._resting_passes -= 1
        return self._scan is not None or (self._needs_scan and self._resting_passes < 0)

    def _recall_postponed(self) -> None:
        """Schedules another check of the collections that were unreadable or staged, if that may have changed."""
        if self._unreadable and self._unreadable_at != self._engine.applied:
            self._suspects |= self._unreadable
            self._unreadable, self._unreadable_at = {}, self._engine.applied
        record = self._db.slot_record
        if self._staged_by is not None and not (record.importing and record.attempt == self._staged_by):
            self._staged_by, self._needs_scan = None, True

    def _until_removed(self, keys: list[bytes]) -> Iterator[list[bytes]]:
        self._unremoved = keys
        yield keys
        self._unremoved = []

    def _take_orphans(self) -> list[bytes]:
        count = PAGES_MAX + 2 * min(len(self._orphans), _CHECKS_PER_STEP_MAX)
        keys: list[bytes] = []
        while self._orphans and len(keys) < count:
            keys += islice(self._orphans[0], count - len(keys))
            if len(keys) < count:
                self._orphans.popleft()
        return keys

    def _advance_scan(self) -> list[bytes]:
        if self._scan is None:
            self._scan, self._needs_scan, self._databases = self._scan_steps(), False, set()
        try:
            keys = next(self._scan, None)
        except Damaged:
            self._scan, self._needs_scan = None, True
            raise
        if keys is None:
            self._scan = None
        return keys or []

    def _scan_steps(self) -> Iterator[list[bytes]]:
        for pages in () if self.knows_sizes else self._all_pages():
            for batch in in_batches(pages, _INDEXED_PER_STEP):
                for key in batch:
                    self._index_page(*parse_page_key(key), exists=True)
                yield []
        self.knows_sizes = True
        yield from super().find()
        if not self._is_in_memory:  # in memory, eviction may need the space
            self._resting_passes = self._engine.bucket_size(PAGES_BUCKET) // _SCANNED_PER_PASS

    def _visit(self, collection_id: bytes) -> bool:
        """Queues the pages of a dropped collection. Returns True if only a scan can list them."""
        try:
            key = self._key_of(collection_id)
            is_live = key is not None and self._id_at(key) == collection_id
        except Damaged:  # the engine has reported it to the replica
            key, is_live, self._unreadable[collection_id] = None, False, None
        is_staged = key is not None and bool(self._db.slot_record.importing) and self._is_staged(key)
        # Nothing is changed before this point, because a cold read repeats the check.
        self._suspects.pop(collection_id, None)
        self._rootless.pop(collection_id, None)
        last = self._last.pop(collection_id, None)
        if key is None:
            return False
        if is_live:
            self._note_live(collection_id, key)
        if is_staged:
            self._staged_by = self._db.slot_record.attempt
        return not (is_live or is_staged or self._queue_pages(collection_id, key, last))

    def _queue_pages(self, collection_id: bytes, key: bytes, last: int | None) -> bool:
        """Queues the pages of a dropped collection, the name page last. Returns False if they are unknown."""
        numbers: Sequence[int]
        if collection_id in self._numbers and self.knows_sizes:
            numbers, self._rootless[collection_id] = self._numbers[collection_id], None
            if self._roots.get(key) == collection_id:
                del self._roots[key]
        elif last is not None and last <= PAGES_MAX + self._engine.bucket_size(PAGES_BUCKET):
            numbers = range(last + 1)
        else:  # also for an old queue that has used so many numbers that a scan is cheaper
            return False
        self._orphans.append(map(partial(page_key, collection_id), numbers[::-1]))
        return True

    # --- sizes, for eviction

    def identify(self, keys: list[bytes]) -> Prefetch:
        """Indexes the large collections among `keys` ahead of the scan, so that `size_of` knows them."""

        def look_up(key: bytes) -> None:
            if self._engine.stored_bytes(key) <= _IDENTIFIED_BYTES_MAX and (found := self._id_at(key)) is not None:
                self._note_live(found, key)

        unknown = [] if self._scan is None else [key for key in keys if key not in self._roots]
        return Prefetch(self._engine.fetcher, [partial(look_up, key) for key in unknown])

    def size_of(self, key: bytes) -> tuple[int, int]:
        """The number of pages below the root `key`, and their estimated stored bytes. Both are 0 for other keys."""
        return self._size(self._roots[key]) if key in self._roots else (0, 0)

    def pending_size(self) -> tuple[int, int]:
        """Estimates the number and the stored bytes of the known orphans."""
        sizes = [self._size(each) for each in islice(self._rootless, _SAMPLED_COLLECTIONS)]
        scale = len(self._rootless) / max(1, len(sizes))
        return int(scale * sum(count for count, _ in sizes)), int(scale * sum(size for _, size in sizes))

    def _size(self, collection_id: bytes) -> tuple[int, int]:
        engine, numbers = self._engine, self._numbers.get(collection_id, ())
        keys = [page_key(collection_id, number) for number in numbers[:: -1 - len(numbers) // _SAMPLED_PAGES]]
        sampled_bytes = 0
        with suppress(ColdRead):  # with `max-data-bytes`, the sizes are in memory
            sampled_bytes = without_waiting(engine.fetcher, lambda: sum(map(engine.stored_bytes, keys)))
        return len(numbers), sampled_bytes * len(numbers) // max(1, len(keys))
