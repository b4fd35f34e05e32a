"""The commands' access to a replica's search indexes: `ctx.indexes`.

A query uses an index in one of three ways:

- *Briefly*, if the client's node can poll for it (`respkv.shard.state.slow_queries`). It gives up rather than wait,
  except that a read is repeated after a fetch.
- *In the background*, after that. It pins the index (`respkv.search.pin`).
- *In place*, in a script or a transaction that writes. Like any slow command, it then delays the shard's writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

from respkv.commands.core.table import resolve
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check, ReadTooSlow, Suspender
from respkv.keyspace.values import ChangeInFlight
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.contents import Contents
from respkv.search.pin import Pin
from respkv.search.schema import Definition
from respkv.search.view import Status, View
from respkv.shard.state.indexes import Indexes, failing_on_bugs, new_indexer
from respkv.storage.fetching import Fetch
from respkv.text.printable import printable

if TYPE_CHECKING:
    from respkv.search.indexer import Indexer
    from respkv.shard.state.script_calls import ScriptHost, ScriptServer

TIMEOUT_MS: Final = 2000
"""The time limit of a query that sets none."""
TIMEOUT_MS_MAX: Final = 60_000
BRIEF_S: Final = 0.02
"""Enough to rank 100,000 matches. A query that exceeds it starts again, which more than doubles its cost."""
_BRIEF_BUILD_KEYS_MAX: Final = 100


class IndexAccess:
    """Implements `ctx.indexes` for one state machine. `host` describes the client whose command is being executed."""

    def __init__(self, indexes: Indexes, host: ScriptHost, server: ScriptServer) -> None:
        self._background: Suspender | None = None
        self._brief: Suspender | None = None
        self._indexes = indexes
        self._host = host
        self._server = server

    @contextmanager
    def briefly(self, db: Db) -> Iterator[None]:
        """Within the block, a query that would be slow raises `ReadTooSlow`, even in an execution. There, so does a
        cold read, for which the writes of the whole batch would have to wait."""
        if self._indexes.lacks_libraries:
            raise ReadTooSlow
        fetcher = db.wait_for_engine().fetcher
        outer = fetcher.on_cold
        if db.batch is not None:
            fetcher.on_cold = _give_up
        self._brief = Suspender(db.suspender.now, BRIEF_S)
        self._brief.begin_read()
        try:
            yield
        finally:
            self._brief = None
            if fetcher.on_cold is _give_up:  # a suspension replaces it
                fetcher.on_cold = outer

    @contextmanager
    def in_background(self, suspender: Suspender) -> Iterator[None]:
        """Within the block, a query pins its index, and is suspended by `suspender`."""
        self._background = suspender
        try:
            yield
        finally:
            self._background = None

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
        with self._open(indexer, db, None) as view:
            return Status(view.index, len(view.visible), 1.0, *_failures(indexer))

    @contextmanager
    def open(
        self, db: Db, definition: Definition, timeout_ms: int | None = None, unbuilt_keys_max: int = 0
    ) -> Iterator[View]:
        """Brings an index up to date for the command that `db` is executing. A `timeout_ms` of 0 is the maximum.

        A command that is not retried can raise `unbuilt_keys_max`, the size of a build that it finishes itself.

        Raises:
            RespError: the index is being built, has failed, or lacks a document that is too large.
            ReadNeedsLog: a read must be repeated later, or through the Raft log.
        """
        indexer = self._indexer(db, definition)
        if _is_far_from_built(indexer, db) and indexer.unbuilt_keys > unbuilt_keys_max:
            raise errors.index_building(printable(definition.name), indexer.progress)
        with self._open(indexer, db, timeout_ms) as view:
            indexer.require_complete()
            yield view

    @contextmanager
    def _open(self, indexer: Indexer, db: Db, timeout_ms: int | None) -> Iterator[View]:
        indexer.require_intact()
        try:
            if self._background is None:
                yield from self._use(indexer, db, timeout_ms)
            else:
                yield from self._pin(indexer, db, timeout_ms, self._background)
        finally:
            if indexer.has_work:
                self._indexes.on_work()

    def _use(self, indexer: Indexer, db: Db, timeout_ms: int | None) -> Iterator[View]:
        """Opens an index briefly or in place. If it must catch up, a slow query loses its pin to a query in place."""
        suspender, has_written = self._brief or db.suspender, db.batch is not None and bool(db.batch.changes)
        is_current = not has_written and indexer.is_current(db.now_ms)
        check, before_parsing = suspender.check, partial(db.before_parsing, suspender=suspender)
        if not is_current:
            if self._brief is not None and not _may_catch_up_briefly(indexer):
                raise ReadTooSlow
            if indexer.queries:  # a suspended execution is using it
                raise ChangeInFlight
            indexer.unpin()
        indexer.queries += 1
        try:
            if not is_current:
                with failing_on_bugs(indexer):
                    indexer.catch_up(db, check, before_parsing)
                indexer.require_intact()
            visible, limited = indexer.visible(db.hidden, check), self._limited(check, timeout_ms)
            contents = Contents(db.wait_for_engine(), before_parsing, db)
            yield View(
                indexer.index,
                visible,
                partial(contents.whole, check=limited),
                limited,
                may_repeat=self._brief is not None,
                before_slow_work=check if self._brief is None else self._brief.before_slow_step,
                version=indexer.version,
                in_windows=partial(contents.cold.in_windows, key_of=indexer.index.key_of),
            )
        finally:
            indexer.queries -= 1

    def _pin(self, indexer: Indexer, db: Db, timeout_ms: int | None, suspender: Suspender) -> Iterator[View]:
        """Opens an index in the background, where no write waits for the query."""
        pin = indexer.pin = Pin(indexer.index, db, suspender)
        try:
            with failing_on_bugs(indexer):
                indexer.catch_up_pinned(pin)
            indexer.require_intact()
            visible, limited = indexer.visible(db.hidden, pin.check), self._limited(pin.check, timeout_ms)
            yield View(
                indexer.index,
                visible,
                partial(pin.content, check=limited),
                limited,
                may_repeat=True,
                version=indexer.version,
                in_windows=partial(pin.cold.in_windows, key_of=indexer.index.key_of),
            )
        finally:
            indexer.unpin()

    def _indexer(self, db: Db, definition: Definition) -> Indexer:
        """Returns the replica's indexer, or a temporary one if the execution has created the index or flushed it."""
        db.wait_for_log()  # an index learns of a write when that is applied
        is_flushed = db.batch is not None and db.batch.is_cleared(0)
        if is_flushed or definition not in self._indexes.indexers:
            return new_indexer(definition, db, is_empty=is_flushed)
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


def _give_up(_fetch: Fetch) -> NoReturn:
    raise ReadTooSlow


def _may_catch_up_briefly(indexer: Indexer) -> bool:
    would_interrupt = indexer.queries or indexer.pin is not None or indexer.is_within_large_document
    return not would_interrupt and indexer.unbuilt_keys <= _BRIEF_BUILD_KEYS_MAX


def _is_far_from_built(indexer: Indexer, db: Db) -> bool:
    """Whether a query would delay the shard's writes for too long if it finished the build itself."""
    keys_max = db.tunables.index_pending_keys_max
    return indexer.is_building and not indexer.is_broken and indexer.unbuilt_keys > keys_max


def _failures(indexer: Indexer) -> tuple[int, tuple[bytes, str] | None]:
    failures = indexer.visible_failures
    return len(failures), next(reversed(failures.items()), None)
