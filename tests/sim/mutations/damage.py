"""Planted bugs in the handling of unreadable blocks, and of truncated or deleted data files."""

from __future__ import annotations

from respkv.storage.bitcask import hint, lost_frames
from respkv.storage.bitcask.frozen import FrozenView
from respkv.storage.bitcask.keydir import offset_of
from respkv.storage.bitcask.merge import Merge
from respkv.storage.conversion import Loader
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a comparison does not report a read error as corruption")
def comparison_ignores_read_errors(replace: Replace) -> None:
    replace(FrozenView, "_read", lambda self, source, size_bytes, offset: self._pread(source.fd, size_bytes, offset))


@mutation("the rewrite of a corrupt data file also reads the bytes between its live records")
def repair_reads_dead_records(replace: Replace) -> None:
    @wrap(replace, Merge, "_read_planned")
    def read_planned(original, self, file, plan):
        file.contents(ahead_bytes=0)[offset_of(plan.entries[0]) : offset_of(plan.entries[-1])]
        return original(self, file, plan)


@mutation("the verification before a snapshot skips the hints")
def hints_not_verified(replace: Replace) -> None:
    replace(hint, "verify", lambda _file: iter(()))


@mutation("a start ignores the synced frames that only a key log still lists")
def lost_frames_ignored(replace: Replace) -> None:
    replace(lost_frames, "find", lambda *_: None)


@mutation("a conversion numbers its batches like log entries")
def partial_copy_has_an_index(replace: Replace) -> None:
    @wrap(replace, Loader, "_next_entry")
    def next_entry(original, self):
        return min(self.target.applied + 1, self._source.applied - 1), *original(self)[1:]
