"""Runs commands on a single-replica shard without Raft. The command and keyspace tests build on this."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import respkv.commands  # noqa: F401  (fills the table)
from respkv.commands.core.context import Context
from respkv.commands.core.table import resolve
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.db import Db
from respkv.keyspace.system import RECORDS_BUCKET
from respkv.replies.reply import RespError
from respkv.shard.state.index_access import IndexAccess
from respkv.shard.state.indexes import Indexes
from respkv.shard.state.script_calls import NoServer, ScriptHost
from tests.support.clock import stopped_clock
from tests.support.engines import open_test_engine
from tests.support.fault_disk import FaultDisk

NOW_MS = 1_700_000_000_000


@contextmanager
def writing(db: Db, indexes: Indexes | None = None) -> Iterator[None]:
    """Applies the writes made inside the `with` block as one batch."""
    db.begin()
    try:
        yield
    finally:
        changes = db.end()
        columns = changes.batch.columns()
        db.append(db.wait_for_engine().applied + 1, 1, db.now_ms, columns, changes)
        if indexes is not None:
            if RECORDS_BUCKET in columns.buckets:
                indexes.load_definitions()
            indexes.after_apply(columns)


class OneShard:
    """A `Db` over a real data directory. Its clock stays at `NOW_MS` until a test changes it."""

    def __init__(self, directory: Path, engine: str | None = None, tunables: Tunables = DEFAULT_TUNABLES) -> None:
        self.engine = open_test_engine(
            directory, engine, segment_bytes=8 << 20, cache_bytes=100_000, disk=FaultDisk(), tunables=tunables
        )
        self.db = Db(self.engine)
        self.db.now_ms = NOW_MS
        self.context = Context(seed=1)
        # Nothing is indexed in the background, so a query has to finish every build.
        self.indexes = Indexes(self.db, lambda: 0.0, lambda: None)
        host = ScriptHost(lambda args, _db: self(args), self.db, stopped_clock(), lambda: None)
        self.context.indexes = IndexAccess(self.indexes, host, NoServer())

    def __call__(self, line: str | bytes | list[bytes]) -> Any:
        """Runs a command, given as words or as arguments; an error is returned, not raised."""
        args = line if isinstance(line, list) else (line.encode() if isinstance(line, str) else line).split()
        try:
            spec = resolve(args)
            assert spec.fn is not None
            if not spec.is_write:
                return spec.fn(self.db, args, self.context)
            with self.batch():
                return spec.fn(self.db, args, self.context)
        except RespError as error:
            return error

    def check(self, script: Iterable[tuple[Any, Any]]) -> None:
        """Runs each command and compares its reply with the expected one, where a str is the text of an error."""
        for line, expected in script:
            reply = self(line)
            assert (reply.text if isinstance(reply, RespError) else reply) == expected, (line, reply, expected)

    def batch(self) -> AbstractContextManager[None]:
        return writing(self.db, self.indexes)

    def put_other_type(self, key: bytes, expire_ms: int = 0) -> None:
        """Stores a list at `key`, for tests that need a value that is not a string."""
        with self.batch():
            self.db.set_collection(ListValue, key, [b"x"], expire_ms)
