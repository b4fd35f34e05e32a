"""Decides when a rewrite (`respkv.storage.rewrite`) may compact the database, and when it is complete.

A compaction keeps the rows that a view can read, and the files that it replaces stay until no cursor uses them.
"""

from __future__ import annotations

from respkv.storage.rewrite import CORRUPT, NO_SPACE, Rewrite
from respkv.storage.rocksdb.database import Database


class PendingRewrite:
    """One rewrite of `database`."""

    def __init__(self, database: Database) -> None:
        self.request = Rewrite()
        self._database = database
        self._sequence = database.sequence
        self._old: set[str] | None = None  # the files that must be deleted, once the compaction has begun
        self._is_compacted = False

    @property
    def is_due(self) -> bool:
        """Whether its compaction should begin: no view is older than the request."""
        if self._old is not None:
            return False
        statistic = self._database.statistic
        return not statistic("num-snapshots") or statistic("oldest-snapshot-sequence") >= self._sequence

    def on_compaction(self) -> None:
        """Call it when a compaction begins, after the memtables were flushed."""
        if self.is_due:
            self._old = self._live_files()

    def poll(self) -> None:
        """Ends the request if that is possible. Call it only while no manual compaction is running."""
        if self._old is None:
            return
        live = self._live_files()
        if not self._is_compacted and self._old & live:
            self.request.end(f"{NO_SPACE}. Or {CORRUPT}")
            return
        present = {path.name for path in self._database.path.glob("*.sst")} - live  # or still being written
        self._old = self._old & present if self._is_compacted else present
        self._is_compacted = True
        if not self._old:
            self.request.end()

    def _live_files(self) -> set[str]:
        return {file.name for file in self._database.table_files()}
