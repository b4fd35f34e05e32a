"""Shrinks the journal of an idle node, and lets it grow again when writes resume.

A busy journal keeps a tail of each log and recycles large preallocated segments. An idle one needs neither: the entries
that all replicas of a shard have are trimmed (`respkv.shard.replica.maintenance`), and it moves to one small segment.
"""

from __future__ import annotations

from collections.abc import Callable

from respkv.constants.tunables import Tunables
from respkv.raft.journal import Journal
from respkv.raft.journal_resizer import Submit
from respkv.system.clock import Clock


class IdleJournal:
    """Sets `Journal.is_idle` and resizes the journal accordingly.

    Args:
        submit: runs file operations in the worker thread.
        persist: requests that buffered records are written and the journal is synced, whatever `appendfsync` is.
    """

    def __init__(
        self, journal: Journal, submit: Submit, persist: Callable[[], None], clock: Clock, tunables: Tunables
    ) -> None:
        self._journal = journal
        self._submit = submit
        self._persist = persist
        self._now = clock.now
        self._tunables = tunables
        self._period_began_at = clock.now()
        self._written_before = journal.written_bytes

    def poll(self) -> None:
        """Updates `is_idle` and resizes the journal. Call it about twice a second, after old segments were freed."""
        journal, now = self._journal, self._now()
        is_busy = journal.written_bytes - self._written_before > self._tunables.journal_idle_bytes
        if is_busy or now - self._period_began_at >= self._tunables.journal_idle_after_s:
            journal.is_idle = not is_busy
            self._period_began_at, self._written_before = now, journal.written_bytes
        if not journal.is_idle:
            journal.resizer.grow(self._submit)
            return
        journal.resizer.shrink(self._submit)
        if journal.has_old_segments:  # they are freed only after the records that trim the logs are synced
            self._persist()
