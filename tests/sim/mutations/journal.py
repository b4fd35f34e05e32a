"""Planted bugs in the handling of corrupt journals. Scenarios in `tests/scenarios/safety` find them."""

from __future__ import annotations

from typing import Any

from respkv.control.verification.missing_entries import MissingEntries
from respkv.fileio import checkedfile
from respkv.node import small_files
from respkv.node.journal_protection import JournalScrubber, OutlineWriter, ReceiptSyncer
from respkv.raft import journal_reader, salvage, segment
from respkv.raft.elections import Elections
from respkv.raft.follower import Follower
from respkv.raft.journal import Journal
from respkv.raft.log import ShardLog
from respkv.raft.receipt import ReceiptFile
from respkv.raft.rejoin import VoterRecovery
from respkv.shard.replica import journal_opening, replica
from tests.sim.mutations.planting import Replace, mutation, wrap


@mutation("a running node does not verify its journal")
def journal_not_scrubbed(replace: Replace) -> None:
    replace(JournalScrubber, "_verify_next", lambda self: self._remaining.clear())


@mutation("a journal is never rewritten from memory")
def journal_not_rewritten(replace: Replace) -> None:
    replace(Journal, "rewrite", lambda _self: True)


@mutation("one corrupt frame costs the whole journal")
def journal_not_salvaged(replace: Replace) -> None:
    replace(journal_reader, "salvage", lambda _directory: None)


@mutation("the segments of a salvaged journal are deleted")
def corrupt_segments_deleted(replace: Replace) -> None:
    replace(journal_opening, "quarantine_files", lambda *_args, **_options: None)


@mutation("no frame records that the last write was synced")
def last_sync_not_recorded(replace: Replace) -> None:

    @wrap(replace, OutlineWriter, "tick")
    def tick(original: Any, self: OutlineWriter) -> None:
        if self._journal.sequence != self._outline:
            original(self)


@mutation("a salvage trusts an outline from before the corrupt frame")
def outdated_outline_used(replace: Replace) -> None:
    replace(salvage, "_intact_tail", lambda frames, _synced: frames)


@mutation("missing entries that the data files include are not trimmed")
def applied_entries_stay_missing(replace: Replace) -> None:
    replace(replica, "trim_missing_entries", lambda *_args: None)


@mutation("a salvaged log ends before its first missing entry")
def log_cut_at_missing_entry(replace: Replace) -> None:
    def cut(group: Any, *_args: Any) -> None:
        if group.log.missing:
            group.log.truncate(min(group.log.missing))

    replace(replica, "trim_missing_entries", cut)


@mutation("a replica with missing entries campaigns")
def campaign_with_missing_entries(replace: Replace) -> None:
    replace(Elections, "_has_whole_log", property(lambda _self: True))


@mutation("a follower accepts entries after a missing one")
def missing_entry_passed(replace: Replace) -> None:
    replace(ShardLog, "lacks_any_to", lambda _self, _index: False)


@mutation("replicas do not ask each other for missing entries")
def missing_entries_not_requested(replace: Replace) -> None:
    replace(MissingEntries, "tick", lambda _self: None)


@mutation("a missing entry is restored from an entry of another term")
def restored_from_another_term(replace: Replace) -> None:
    original = ShardLog.restore
    replace(ShardLog, "restore", lambda self, command, index, _: original(self, command, index, self.term_at(index)))


@mutation("a restored configuration entry does not take effect")
def restored_configuration_ignored(replace: Replace) -> None:
    def restore(self: Follower, entries: list[Any]) -> None:
        for entry in entries:
            self._core.log.restore(*entry)

    replace(Follower, "restore", restore)


@mutation("a replica with missing entries responds to a stranger")
def stranger_answered_with_missing_entries(replace: Replace) -> None:
    def has_founding_members(self: VoterRecovery) -> bool:
        return self._group.configuration_index == 0 and self._group.is_voter

    replace(VoterRecovery, "_has_founding_members", property(has_founding_members))


@mutation("a sync is not recorded in the receipt")
def receipt_not_updated(replace: Replace) -> None:
    replace(ReceiptFile, "update", lambda _self, _fields: None)


@mutation("the receipt is not synced in the background")
def receipt_not_synced(replace: Replace) -> None:
    replace(ReceiptSyncer, "maintain", lambda _self: None)


@mutation("a segment is freed or shrunk before the receipt says so on the disk")
def receipt_not_committed(replace: Replace) -> None:
    @wrap(replace, ReceiptFile, "commit")
    def commit(original: Any, self: ReceiptFile, fields: bytes) -> None:
        self.update(fields) if self.is_open else original(self, fields)


@mutation("a missing or short segment is not noticed")
def segment_files_not_checked(replace: Replace) -> None:
    replace(segment, "_check_files", lambda *_args: None)


@mutation("a salvage takes a cut-off or unreadable end for a torn tail")
def hidden_frames_ignored(replace: Replace) -> None:
    replace(salvage, "may_hide_frames", lambda *_args: False)


@mutation("small files have no second copy")
def second_copy_not_written(replace: Replace) -> None:
    replace(checkedfile, "_write_copy", lambda *_args: None)


@mutation("a small file is not restored from its second copy")
def small_files_not_repaired(replace: Replace) -> None:
    replace(small_files, "repair", lambda *_args: None)
