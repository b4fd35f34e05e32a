"""The search indexes of one replica, and the commands' access to them (`ctx.indexes`).

Followers keep their indexes current too, so that a new leader can answer queries at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Final

from respkv import errors
from respkv.commands.core.table import resolve
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check, Suspender
from respkv.keyspace.system import buckets_of, client_key
from respkv.keyspace.values import ChangeInFlight, ReadNeedsLog
from respkv.printable import printable
from respkv.reply import RespError
from respkv.search import catalog
from respkv.search.contents import Contents
from respkv.search.schema import Definition
from respkv.search.view import Status, View
from respkv.storage.batch import CLEAR_FIELD, Columns
from respkv.storage.errors import Damaged, StorageError

if TYPE_CHECKING:
    from respkv.search.indexer import Indexer
    from respkv.shard.state.script_calls import ScriptHost, ScriptServer

TIMEOUT_MS: Final = 2000
"""The time limit of a query that sets none. The shard's writes wait for a slow query."""
TIMEOUT_MS_MAX: Final = 60_000


def _new_indexer(definition: Definition, db: Db, *, is_empty: bool = False) -> Indexer:
    from respkv.search.indexer import Indexer  # a node without an index never loads the search libraries

    return Indexer(definition, db, is_empty=is_empty)


class Indexes:
    """The indexes for the applied definitions in `db`. `on_work` is called when `advance` has something to do.

    `now` is the clock, in seconds, by which that work is divided into time slices.

    Attributes:
        indexers: by definition. One is None until it is first needed, so that applying an entry cannot fail here.
    """

    def __init__(self, db: Db, now: Callable[[], float], on_work: Callable[[], None]) -> None:
        self.indexers: dict[Definition, Indexer | None] = {}
        self.on_work = on_work
        self._db = db
        self._suspender = Suspender(now)
        self._is_suspended = False
        self._releasing: list[Iterator[None]] = []
        self.load_definitions()

    @property
    def started(self) -> list[Indexer]:
        return [indexer for indexer in self.indexers.values() if indexer is not None]

    # -- applied entries

    def load_definitions(self) -> None:
        """Adopts the stored definitions, and restarts failed indexes. Call it after an entry has changed those."""
        with suppress(Damaged):  # the engine has reported it to the replica
            intact = {indexer.definition: indexer for indexer in self.started if not indexer.is_broken}
            indexers = {each: intact.get(each) for each in catalog.definitions(self._db)}
            self._release([each for each in self.started if indexers.get(each.definition) is not each])
            self.indexers = indexers

    def note(self, columns: Columns) -> None:
        """Takes the records of an entry that was just applied."""
        if columns.fields and columns.fields[0] == CLEAR_FIELD:
            cleared = columns.keys[: columns.fields.count(CLEAR_FIELD)]
            if any(client_key(key)[0] == 0 for key in cleared):  # the empty key, for all databases, is among these
                self._release(self.started)
                self.indexers = {}
                self.load_definitions()
        keys = list(compress(columns.keys, map(buckets_of(0).__contains__, columns.buckets)))
        for indexer in self.started:
            indexer.mark(keys)
        self.on_work()

    def on_slots_changed(self) -> None:
        for indexer in self.started:
            indexer.on_slots_changed()

    def succeed(self, predecessor: Indexes) -> None:
        """Takes over freeing the indexes of a storage engine that has been replaced."""
        self._releasing += predecessor._releasing
        self._release(predecessor.started)

    def _release(self, indexers: list[Indexer]) -> None:
        self._releasing += [indexer.index.release() for indexer in indexers]

    # -- the state

    @property
    def memory_bytes(self) -> int:
        return sum(indexer.memory_bytes for indexer in self.started)

    @property
    def is_building(self) -> bool:
        return any(each is None or (each.is_building and not each.is_broken) for each in self.indexers.values())

    @property
    def is_behind(self) -> bool:
        """Whether so many keys are pending that the leader must hold back further writes."""
        keys_max = self._db.tunables.index_pending_keys_max
        return any(len(indexer.pending) > keys_max for indexer in self.started)

    @property
    def has_work(self) -> bool:
        has_pending = any(indexer is None or indexer.has_work for indexer in self.indexers.values())
        return has_pending or self._is_suspended or bool(self._releasing)

    # -- background work

    def advance(self) -> None:
        """Works for up to one time slice. Raises `Damaged` if the keys cannot be listed."""
        if any(indexer.queries for indexer in self.started):
            return
        was_suspended, self._is_suspended = self._is_suspended, False
        self._is_suspended = not (self._suspender.resume() if was_suspended else self._suspender.begin(self._work))

    def stop(self) -> None:
        """Abandons suspended work, because the storage engine is about to be closed."""
        self._suspender.abandon()
        self._is_suspended = False

    def _work(self) -> None:
        contents = Contents(self._db.engine)
        for definition in list(self.indexers):
            if definition in self.indexers and (indexer := self.indexer_of(definition)).has_work:
                with _failing_on_bugs(indexer):
                    indexer.advance(contents, self._suspender.check)
        while self._releasing:
            for _ in self._releasing.pop():
                self._suspender.check()

    def indexer_of(self, definition: Definition) -> Indexer:
        indexer = self.indexers[definition]
        if indexer is None:
            indexer = self.indexers[definition] = _new_indexer(definition, self._db)
        return indexer


@contextmanager
def _failing_on_bugs(indexer: Indexer) -> Iterator[None]:
    """Confines a bug in indexing to its index. Every replica would hit it, so stopping the node would stop them all."""
    try:
        yield
    except (ReadNeedsLog, StorageError, OSError):
        raise
    except Exception as bug:  # noqa: BLE001 - logged by `fail`
        indexer.fail(bug)


class IndexAccess:
    """Implements `ctx.indexes` for one state machine. `host` describes the client whose command is being executed."""

    def __init__(self, indexes: Indexes, host: ScriptHost, server: ScriptServer) -> None:
        self._indexes = indexes
        self._host = host
        self._server = server

    def authorize(self, definition: Definition, args: list[bytes], *, writes: bool = False) -> None:
        """Raises RespError unless the client's user may read, or also write, every key that the index may hold."""
        if self._host.user is not None:
            denial = self._server.prefix_denial(self._host.user, resolve(args), args, definition.prefixes, writes)
            if denial is not None:
                raise denial

    def status(self, db: Db, definition: Definition) -> Status:
        """Describes an index as `open` would find it, or else the progress of its build."""
        indexer = self._indexer(db, definition)
        if _is_far_from_built(indexer, db):
            return Status(indexer.index, len(indexer.index), indexer.progress, *_failures(indexer))
        with self.open(db, definition) as view:
            return Status(view.index, len(view.visible), 1.0, *_failures(indexer))

    @contextmanager
    def open(
        self, db: Db, definition: Definition, timeout_ms: int | None = None, unbuilt_keys_max: int = 0
    ) -> Iterator[View]:
        """Brings an index up to date for the command that `db` is executing. A `timeout_ms` of 0 is the maximum.

        A command that is not retried can raise `unbuilt_keys_max`, the size of a build that it finishes itself.

        Raises:
            RespError: the index is being built, or has failed.
            ReadNeedsLog: a read must be repeated later, or through the Raft log.
        """
        indexer, check = self._indexer(db, definition), db.suspender.check
        indexer.require_intact()
        if _is_far_from_built(indexer, db) and indexer.unbuilt_keys > unbuilt_keys_max:
            raise errors.index_building(printable(definition.name), indexer.progress)
        is_current = db.batch is None and indexer.is_current(db.now_ms)
        if indexer.queries and not is_current:  # a suspended execution is using it
            raise ChangeInFlight
        indexer.queries += 1
        try:
            if not is_current:
                with _failing_on_bugs(indexer):
                    indexer.catch_up(db, check)
                indexer.require_intact()
            visible, limited = indexer.visible(db.hidden, check), self._limited(check, timeout_ms)
            yield View(indexer.index, visible, partial(Contents(db.engine, db).whole, check=limited), limited)
        finally:
            indexer.queries -= 1
            if indexer.has_work:
                self._indexes.on_work()

    def _indexer(self, db: Db, definition: Definition) -> Indexer:
        """Returns the replica's indexer, or a temporary one if the execution has created the index or flushed it."""
        is_flushed = db.batch is not None and db.batch.is_cleared(0)
        if is_flushed or definition not in self._indexes.indexers:
            return _new_indexer(definition, db, is_empty=is_flushed)
        return self._indexes.indexer_of(definition)

    def _limited(self, check: Check, timeout_ms: int | None) -> Check:
        """Returns a check that also enforces a query's time limit."""
        limit_ms = TIMEOUT_MS if timeout_ms is None else min(timeout_ms or TIMEOUT_MS_MAX, TIMEOUT_MS_MAX)
        now = self._host.clock.now
        deadline = now() + limit_ms / 1000

        def limited() -> None:
            check()
            if now() > deadline:
                raise RespError(f"ERR Timeout limit was reached after {limit_ms} ms; narrow the query or raise TIMEOUT")

        return limited


def _is_far_from_built(indexer: Indexer, db: Db) -> bool:
    """Whether a query would delay the shard's writes for too long if it finished the build itself."""
    keys_max = db.tunables.index_pending_keys_max
    return indexer.is_building and not indexer.is_broken and indexer.unbuilt_keys > keys_max


def _failures(indexer: Indexer) -> tuple[int, tuple[bytes, str] | None]:
    return len(indexer.failures), next(reversed(indexer.failures.items()), None)
