"""Adapts RocksDB, which has its own threads and bypasses the simulated disk, to seeded runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

from respkv.storage.rocksdb import database, files, maintenance, read_ahead
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.views import Cursor, RowView

LEVEL_ZERO_FILES_MAX = 6  # fewer than shipped, so that short runs compact

_views: WeakSet[Cursor | RowView] = WeakSet()


class InlineThread:
    """Replaces `threading.Thread` with one that has ended when `start` returns."""

    def __init__(self, target: Callable[..., None], args: tuple[Any, ...], **_options: Any) -> None:
        self.start = lambda: target(*args)
        self.is_alive = lambda: False
        self.join = lambda: None


def _wait_for_threads(store: Database) -> None:
    """A flush or compaction may return while its thread is still deleting obsolete files."""
    while store.statistic("num-running-flushes") or store.statistic("num-running-compactions"):
        os.sched_yield()


def seams(seeded_os: Any) -> list[tuple[Any, str, Any]]:
    """Returns the patches with which compactions happen at moments that depend only on the seed."""

    def init(self: Database, path: Path, *, compacts: bool = True, **options: Any) -> None:
        self.compacts = compacts
        initialize(self, path, compacts=False, **options)

    def flush(self: Database, *, wait: bool = True) -> None:
        flush_memtable(self)
        _wait_for_threads(self)
        if self.compacts and sum(file.level == 0 for file in self.table_files()) >= LEVEL_ZERO_FILES_MAX:
            self.compact(None, None)

    def compact(self: Database, first: bytes | None, last: bytes | None) -> None:
        compact_range(self, first, last)
        _wait_for_threads(self)

    def cursor(self: Database, *args: Any, **options: Any) -> Cursor:
        opened = open_cursor(self, *args, **options)
        _views.add(opened)
        return opened

    def view(self: Database) -> RowView:
        opened = open_view(self)
        _views.add(opened)
        return opened

    def options(*args: Any) -> Any:
        made = make_options(*args)
        made.set_avoid_unnecessary_blocking_io(False)  # deletes obsolete files in the calling thread
        return made

    initialize, flush_memtable, open_cursor = Database.__init__, Database.flush, Database.cursor
    make_options, open_view, compact_range = database._options, Database.view, Database.compact
    return [
        (Database, "__init__", init),
        (Database, "flush", flush),
        (Database, "compact", compact),
        (Database, "cursor", cursor),
        (Database, "view", view),
        (Database, "enable_compactions", lambda self: setattr(self, "compacts", True)),
        (database, "_options", options),
        (maintenance, "threading", SimpleNamespace(Thread=InlineThread)),
        (read_ahead, "platform", SimpleNamespace(blocks_read=lambda: 0)),  # so that it starts no thread
        (files, "os", seeded_os),
    ]


@contextmanager
def as_if_killed(root: Path) -> Iterator[None]:
    """For a block that closes the databases below `root`: closes their views too, and undoes their final flushes."""
    stores = [current.parent for current in root.rglob("CURRENT")]
    sizes = {file: file.stat().st_size for store in stores for file in files.database_files(store)}
    for view in [each for each in _views if each._database.path.is_relative_to(root)]:
        view.close()
    yield
    for file in (file for store in stores for file in files.database_files(store)):
        if file not in sizes:
            file.unlink()
        elif file.stat().st_size > sizes[file]:
            os.truncate(file, sizes[file])
