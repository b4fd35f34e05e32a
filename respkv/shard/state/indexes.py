"""The search indexes of one replica.

Followers keep their indexes current too, so that a new leader can answer queries at once.

Writes, ticks and background work visit only the *busy* indexes: those that have work or a query. An idle index
therefore costs nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress, repeat
from typing import TYPE_CHECKING, Final

from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import Lookup, without_waiting
from respkv.keyspace.suspension import SLICE_S, Suspender
from respkv.keyspace.system import PAGES_BUCKET, SLOT_RECORD_KEY, buckets_of, client_key, index_key, parse_page_key
from respkv.keyspace.values import TREE_FLAG, ColdRead, ReadNeedsLog
from respkv.replies.reply import RespError
from respkv.search import catalog, libraries
from respkv.search.cold_documents import document_lookups
from respkv.search.contents import Contents
from respkv.search.jobs import Compute, compute_inline
from respkv.search.key_scan import Listing
from respkv.search.prefixes import PrefixTable
from respkv.search.schema import Definition
from respkv.storage.batch import CLEAR_FIELD, Columns
from respkv.storage.errors import Damaged, StorageError

if TYPE_CHECKING:
    from respkv.search.indexer import Indexer

BUILD_SLICE_S: Final = 0.001
"""The time slice of a build. A write takes several loop iterations, each of which may wait for one slice."""


def _in_database_0(columns: Columns) -> list[bool]:
    return list(map(buckets_of(0).__contains__, columns.buckets))


def new_indexer(
    definition: Definition,
    db: Db,
    *,
    is_empty: bool = False,
    listing: Listing | None = None,
    compute: Compute = compute_inline,
) -> Indexer:
    """`is_empty` says that the shard has no documents to scan. `listing` is one that the build shares with others.

    Raises RespError if the search libraries cannot be loaded.
    """
    libraries.require()
    from respkv.search.indexer import Indexer

    return Indexer(definition, db, None if is_empty else listing or Listing(db.wait_for_engine()), compute)


class Indexes:
    """The indexes for the applied definitions in `db`. `on_work` is called when `advance` has something to do.

    `now` is the clock, in seconds, by which that work is divided into time slices.

    Attributes:
        indexers: by definition. One is None until it is first needed, so that applying an entry cannot fail here.
            All stay None if the search libraries cannot be loaded.
        is_suspended: the background work is in the middle of a step.
    """

    def __init__(
        self,
        db: Db,
        now: Callable[[], float],
        on_work: Callable[[], None],
        compute: Compute = compute_inline,
        announce_stall: Callable[[], None] = lambda: None,
    ) -> None:
        self.indexers: dict[Definition, Indexer | None] = {}
        self.on_work = on_work
        self._db = db
        self._compute = compute
        self._announce_stall = announce_stall
        self.suspender = Suspender(now)
        self.is_suspended = False
        self._slice_began_at = 0.0
        self._releasing: list[Iterator[None]] = []
        self._unscanned: dict[Definition, set[bytes]] = {}  # the keys written since FT.CREATE SKIPINITIALSCAN
        self._unstarted: dict[Definition, None] = {}  # those without an indexer
        self._busy: dict[Indexer, None] = {}  # in the order of their turns; some may have become idle
        self._idle_bytes: dict[Indexer, int] = {}  # the memory of the idle indexers that have been measured
        self._table: PrefixTable[Definition] | None = None
        self._listing = Listing(db.wait_for_engine())
        self.load_definitions()

    @property
    def started(self) -> list[Indexer]:
        """The indexers that exist. The others need no marks, because their build will scan all keys."""
        return [indexer for indexer in self.indexers.values() if indexer is not None]

    @property
    def busy(self) -> list[Indexer]:
        if not self._busy:
            return []
        self._busy = {indexer: None for indexer in self._busy if indexer.is_busy}
        return list(self._busy)

    def _wake(self, indexer: Indexer) -> None:
        self._busy[indexer] = None
        self._idle_bytes.pop(indexer, None)

    def covering(self, keys: Iterable[bytes]) -> dict[Definition, list[int]]:
        """Returns the definitions that cover any of `keys`, each with the positions of those keys."""
        if self._table is None:
            self._table = PrefixTable({definition: definition.prefixes for definition in self.indexers})
        found, covering = defaultdict(list), self._table.covering
        for at, key in enumerate(keys):
            for definition in covering(key):
                found[definition].append(at)
        return found

    # -- applied entries

    def load_definitions(self, *, may_skip_scan: bool = False) -> None:
        """Adopts the stored definitions, and restarts failed indexes. Call it after an entry has changed those.

        `may_skip_scan` says that commands changed them. As in Redis, only then does SKIPINITIALSCAN apply.
        """
        with suppress(Damaged):  # the engine has reported it to the replica
            stored = list(self._readable_definitions())
            self._unscanned = {each: keys for each, keys in self._unscanned.items() if each in stored}
            self._follow_changes(stored, may_skip_scan)
            intact = {indexer.definition: indexer for indexer in self.started if not indexer.is_broken}
            self._adopt({each: intact.get(each) for each in stored})

    def _adopt(self, indexers: dict[Definition, Indexer | None]) -> None:
        self._release([each for each in self.started if indexers.get(each.definition) is not each])
        self.indexers, self._table = indexers, None
        self._unstarted = {definition: None for definition, indexer in indexers.items() if indexer is None}
        self._busy, self._idle_bytes = dict.fromkeys(self.started), {}
        for indexer in self._busy:  # an alias may have pointed elsewhere between two views
            indexer.version += 1

    def _readable_definitions(self) -> Iterator[Definition]:
        """An unreadable definition stays as it was last read, and does not keep the others from loading."""
        for key in sorted(self._db.system_keys(index_key(b""))):
            try:
                yield catalog.decode(self._db.system_value(key) or b"")
            except Damaged:
                yield from (each for each in self.indexers if index_key(each.name) == key)

    def _follow_changes(self, stored: list[Definition], may_skip_scan: bool) -> None:
        by_name = {definition.name: indexer for definition, indexer in self.indexers.items()}
        for definition in stored:
            indexer = by_name.get(definition.name)
            if may_skip_scan and definition.name not in by_name and definition.scanned_fields == 0:
                self._unscanned[definition] = set()
            elif indexer is not None and indexer.is_extensible and definition.extends(indexer.definition):
                with failing_on_bugs(indexer):
                    self._extend(indexer, definition, may_skip_scan)

    def _extend(self, indexer: Indexer, definition: Definition, may_skip_scan: bool) -> None:
        if may_skip_scan and not indexer.is_building and definition.extends_without_scan(indexer.definition):
            if not libraries.are_loaded([definition]):  # the first vector field probes usearch on the event loop
                self._announce_stall()
            indexer.extend(definition)
        elif libraries.are_loaded([definition]):  # else there is no graph to keep, and a thread imports usearch first
            indexer.extend(definition)
            self._releasing.append(indexer.scan_again())

    def reads_when_applying(self, entry: bytes) -> bool:
        """Whether applying an encoded entry may read more than its own records."""
        return bool(self.indexers) and (index_key(b"") in entry or any(each.pin is not None for each in self._busy))

    def apply_lookups(self, keys: list[bytes]) -> list[Lookup]:
        """The lookups for what `before_apply` and `load_definitions` read if entries write the stored keys `keys`."""
        needed = [key for indexer in self._busy for key in indexer.read_before_writes(keys)]
        prefix = index_key(b"")
        if self.indexers and any(key.startswith(prefix) for key in keys):
            needed += [index_key(definition.name) for definition in self.indexers]
        return document_lookups(self._db.wait_for_engine(), needed)

    def before_apply(self, columns: Columns) -> None:
        """Lets each pin keep the documents that the entry with the records `columns` is about to change."""
        for indexer in self._busy:
            if indexer.pin is not None:
                with suppress(StorageError, OSError), failing_on_bugs(indexer):  # the query then loses its pin
                    indexer.before_writes(compress(columns.keys, _in_database_0(columns)))

    def after_apply(self, columns: Columns) -> None:
        """Marks the keys of the entry just applied as pending. A flush of database 0 discards all indexes."""
        if columns.fields and columns.fields[0] == CLEAR_FIELD:
            cleared = columns.keys[: columns.fields.count(CLEAR_FIELD)]
            if any(client_key(key)[0] == 0 for key in cleared):  # the empty key, for all databases, is among these
                self._adopt({})
                self.load_definitions()
        selected = _in_database_0(columns)
        keys = list(compress(columns.keys, selected))
        if covered := self.covering(keys):
            self._mark(covered, keys, list(compress(columns.sizes, selected)), columns)
        if columns.fields and SLOT_RECORD_KEY in columns.keys:
            self._mark_owners(compress(columns.keys, map(PAGES_BUCKET.__eq__, columns.buckets)))
        if self._busy or self._unstarted or self._releasing:
            self.on_work()

    def _mark(
        self, covered: dict[Definition, list[int]], keys: list[bytes], sizes: list[int], columns: Columns
    ) -> None:
        if PAGES_BUCKET in columns.buckets:
            self._add_pages(keys, sizes, sum(compress(columns.sizes, map(PAGES_BUCKET.__eq__, columns.buckets))))
        for definition, positions in covered.items():
            indexer, own = self.indexers[definition], map(keys.__getitem__, positions)
            if indexer is None:
                if definition in self._unscanned:
                    self._unscanned[definition].update(own)
                continue
            self._wake(indexer)
            if columns.fields:
                indexer.mark(own, map(sizes.__getitem__, positions))
            else:
                indexer.mark_overwritten(own)

    def _mark_owners(self, pages: Iterable[bytes]) -> None:
        """Marks the hashes of which a migration has copied `pages`. Unlike a command, it may not write their keys."""
        collection_ids = dict.fromkeys(parse_page_key(key)[0] for key in pages)
        for indexer in self.started:
            if owners := indexer.deferred.owners_of(collection_ids):
                self._wake(indexer)
                indexer.mark(owners, repeat(self._db.tunables.page_bytes_max))

    def _add_pages(self, keys: list[bytes], sizes: list[int], page_bytes: int) -> None:
        """Divides the size of an entry's pages among the large collections that it writes."""
        engine, large = self._db.wait_for_engine(), list(range(len(keys)))
        with suppress(Damaged, ColdRead):  # the sizes are estimates, so any key may then count as large
            large = without_waiting(
                engine.fetcher, lambda: [at for at in large if engine.type_of(keys[at]) & TREE_FLAG]
            )
        for at in large:
            sizes[at] += page_bytes // len(large)

    def on_slots_changed(self) -> None:
        for indexer in self.started:
            self._wake(indexer)
            indexer.on_slots_changed()

    def take_over(self, predecessor: Indexes) -> None:
        """Takes over freeing the indexes of a storage engine that has been replaced."""
        self._releasing += predecessor._releasing
        self._release(predecessor.started)

    def _release(self, indexers: list[Indexer]) -> None:
        for indexer in indexers:
            indexer.unpin()
            self._releasing.append(indexer.release())

    # -- the state

    @property
    def memory_bytes(self) -> int:
        busy = self.busy
        if len(busy) + len(self._idle_bytes) + len(self._unstarted) < len(self.indexers):
            return sum(map(self.memory_bytes_of, self.started))
        return sum(self._idle_bytes.values()) + sum(indexer.memory_bytes for indexer in busy)

    def memory_bytes_of(self, indexer: Indexer) -> int:
        """Measures an idle index only once."""
        if (size_bytes := self._idle_bytes.get(indexer)) is None:
            size_bytes = indexer.memory_bytes
            if indexer not in self._busy and self.is_active(indexer):
                self._idle_bytes[indexer] = size_bytes
        return size_bytes

    @property
    def is_building(self) -> bool:
        return bool(self._unstarted) or any(each.is_building and not each.is_broken for each in self._busy)

    @property
    def is_unready(self) -> bool:
        """Whether queries would fail or wait for long if this replica became the leader."""
        return bool(self._unstarted or libraries.failure(self.indexers)) or any(each.is_unready for each in self._busy)

    @property
    def unindexed_keys(self) -> int:
        """About how many keys should be indexed before this shard takes over slots; 0 if they are few."""
        unscanned = len(self._unstarted) * (len(self._db.wait_for_engine()) + 1) if self._unstarted else 0
        return unscanned + sum(indexer.unindexed_keys for indexer in self._busy)

    @property
    def has_many_deferred_keys(self) -> bool:
        return any(indexer.deferred.are_many for indexer in self._busy)

    @property
    def lacks_libraries(self) -> bool:
        return bool(self.indexers) and not libraries.are_loaded(self._unstarted)

    @property
    def is_in_use(self) -> bool:
        """Whether a suspended execution is querying an index. No background work may run meanwhile."""
        return any(indexer.queries for indexer in self._busy)

    @property
    def has_work(self) -> bool:
        has_pending = bool(self._unstarted) or any(indexer.has_work for indexer in self.busy)
        return has_pending or self.is_suspended or bool(self._releasing)

    # -- background work

    def advance(self) -> None:
        """Works for up to one time slice. Raises `Damaged` if the keys cannot be listed."""
        self._slice_began_at = self.suspender.now()
        was_suspended, self.is_suspended = self.is_suspended, False
        self.is_suspended = not (self.suspender.resume() if was_suspended else self.suspender.begin(self._work))

    def stop(self) -> None:
        """Abandons suspended work, because the storage engine is about to be closed."""
        self.suspender.abandon()
        self.is_suspended = False

    def _work(self) -> None:
        """Gives the busy indexes one step each, until one takes long. Definitions may change while it is suspended."""
        while self._unstarted:  # all first, so that they share a listing
            try:
                self.indexer_of(next(iter(self._unstarted)))
            except RespError:
                if not libraries.failure():
                    raise
                self._unstarted, self._unscanned = {}, {}
            if self._unstarted:
                self.suspender.check()
        until = self.suspender.now() + SLICE_S
        before_parsing = partial(self._db.before_parsing, suspender=self.suspender)
        contents = Contents(self._db.wait_for_engine(), before_parsing, wait=self.suspender.wait_for)
        # Short slices would slow down the writes that wait for a backlog.
        may_yield = all(indexer.backlog <= 1 for indexer in self._busy)
        for indexer in list(self._busy):
            if indexer.has_work and indexer.pin is None and self.is_active(indexer):
                check = self._check_build if may_yield and indexer.is_building else self.suspender.check
                with failing_on_bugs(indexer):
                    indexer.advance(contents, check)
                self._busy.pop(indexer, None)
                if self.is_active(indexer):
                    self._wake(indexer)
                if self.suspender.now() >= until:  # a slow query can begin only now
                    break
        self._free_dropped()

    def _check_build(self) -> None:
        if self.suspender.now() >= self._slice_began_at + BUILD_SLICE_S:
            self.suspender.wait()

    def _free_dropped(self) -> None:
        """Frees dropped indexes for one time slice. Going on would keep the others, and so the writes, waiting."""
        until = self.suspender.now() + SLICE_S
        while self._releasing:
            for _ in self._releasing[-1]:
                if self.suspender.now() >= until:
                    return
            self._releasing.pop()

    def is_active(self, indexer: Indexer) -> bool:
        """Whether the index of `indexer` has neither been dropped nor failed."""
        return self.indexers.get(indexer.definition) is indexer and not indexer.is_broken

    def indexer_of(self, definition: Definition) -> Indexer:
        """Returns an indexer, which the caller may make busy before it is next suspended."""
        indexer = self.indexers[definition]
        if indexer is None:
            if self._listing.has_begun:
                self._listing = Listing(self._db.wait_for_engine())
            written = self._unscanned.pop(definition, None)
            indexer = new_indexer(
                definition, self._db, is_empty=written is not None, listing=self._listing, compute=self._compute
            )
            self.indexers[definition] = indexer
            del self._unstarted[definition]
            indexer.mark(written or ())
        self._wake(indexer)
        return indexer


@contextmanager
def failing_on_bugs(indexer: Indexer) -> Iterator[None]:
    """Confines a bug in indexing to its index. Every replica would hit it, so stopping the node would stop them all."""
    try:
        yield
    except (ReadNeedsLog, RespError, StorageError, OSError):
        raise
    except Exception as bug:  # noqa: BLE001 - logged by `fail`
        indexer.fail(bug)
