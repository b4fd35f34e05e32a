"""Planted bugs in the repair of corrupt data files (`respkv.shard.replica.repair`)."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace as replace_fields

from respkv.control.verification.leader import ComparisonLeader
from respkv.fileio.removal import remove_tree
from respkv.raft.follower import Follower
from respkv.raft.rejoin import VoterRecovery
from respkv.shard.pipeline.leading.leader import LeaderRole
from respkv.shard.replica import repair, replacement, store
from respkv.shard.replica.checksum import ChecksumJob
from respkv.shard.replica.discard import Discard
from respkv.shard.replica.key_repair import KeyRepair
from respkv.shard.replica.quarantine import quarantines_of
from respkv.shard.replica.repair import Repair
from respkv.shard.replica.replacement import Condition, Replacement
from respkv.shard.replica.store import ReplicaStore
from respkv.storage import rebuilding
from respkv.storage.bitcask.key_log import KeyLogWrite
from respkv.storage.bitcask.merge import Merge
from tests.sim.mutations.planting import Replace, mutation, wrap

# --- replacing files ---


@mutation("a corrupt follower discards its files before it has a replacement")
def discards_before_replacement(replace: Replace) -> None:
    def maintain(self: Repair) -> None:
        if self.replacement.corruption is not None and not self._group.leader:
            self._start_over()

    replace(Repair, "maintain", maintain)


@mutation("a replica that cannot open its data drops its log")
def empty_replica_drops_log(replace: Replace) -> None:
    def report_loss(self: ReplicaStore, loss) -> None:
        self._journal.logs[self._shard_id].lose()

    replace(ReplicaStore, "_report_loss", report_loss)


@mutation("a replica without data reports itself as a voter")
def empty_replica_hides_condition(replace: Replace) -> None:
    replace(VoterRecovery, "_is_unfit_voter", property(lambda self: self._group.votes and self._group.is_halted))


@mutation("a leader without data rebuilds it from its own files")
def empty_replica_rebuilds(replace: Replace) -> None:
    original = Replacement.require
    replace(Replacement, "require", lambda self, error, worst: original(self, error, min(worst, Condition.STUCK)))


@mutation("a receiver does not verify the files of a snapshot")
def snapshot_not_verified(replace: Replace) -> None:

    @wrap(replace, store, "open_snapshot")
    def open_snapshot(original: Any, *args, **options):
        engine = original(*args, **options)

        def skip_once():
            del engine.verify
            return iter(())

        engine.verify = skip_once
        return engine


@mutation("a corrupt leader offers its files to a corrupt follower for ever")
def offers_without_end(replace: Replace) -> None:
    replace(replacement, "ATTEMPTS_MAX", 1 << 30)


@mutation("corrupt replicas do not combine their data")
def corrupt_files_not_offered(replace: Replace) -> None:
    replace(Replacement, "take_offers", lambda _self, _wanted: set())


@mutation("a rebuild does not apply the entries between its two copies")
def rebuild_skips_entries(replace: Replace) -> None:
    original = rebuilding._add_intact
    replace(rebuilding, "_add_intact", lambda loader, copy, _entries: original(loader, copy, ()))


@mutation("files are replaced by ones with unreadable keys, and are not kept")
def replaced_files_not_kept(replace: Replace) -> None:
    replace(ReplicaStore, "keep", lambda _self, _files: None)


# --- giving up files ---


@mutation("a new quarantine deletes the older ones")
def quarantine_deletes_older(replace: Replace) -> None:

    @wrap(replace, store, "quarantine_directory")
    def quarantine_directory(original: Any, path, *args):
        for older in quarantines_of(path):
            remove_tree(older)
        original(path, *args)


@mutation("old quarantines are deleted after a comparison that has skipped a voter")
def quarantine_deleted_unverified(replace: Replace) -> None:
    replace(repair, "is_passed_by_all", lambda _comparison: True)


@mutation("a replica discards its files although no majority of the others has passed a comparison")
def discards_unverified(replace: Replace) -> None:
    replace(Discard, "permitted_by", lambda self, _comparison, _requested_at: self.need)


@mutation("a replica discards its files although the other replicas differ")
def discards_despite_mismatch(replace: Replace) -> None:
    @wrap(replace, Discard, "permitted_by")
    def permitted_by(original: Any, self: Discard, comparison, requested_at):
        return original(self, msgspec.structs.replace(comparison, mismatch=None), requested_at)


@mutation("older quarantines are deleted although the replicas differ")
def quarantine_deleted_despite_mismatch(replace: Replace) -> None:
    replace(repair, "is_passed_by_all", lambda comparison: not comparison.skipped)


@mutation("a comparison that began before the need allows a replica to discard its files")
def discards_after_old_comparison(replace: Replace) -> None:
    original = Discard.permitted_by
    replace(Discard, "permitted_by", lambda self, comparison, _at: original(self, comparison, float("inf")))


@mutation("a replica that waits to discard its files takes part in comparisons")
def discarding_replica_is_compared(replace: Replace) -> None:

    @wrap(replace, ChecksumJob, "poll")
    def poll(original: Any, self: ChecksumJob) -> None:
        discard = self.replica.repair.discard
        need, discard._need = discard._need, None
        original(self)
        discard._need = need


@mutation("a replica keeps its files although a snapshot fits only in their place")
def never_discards(replace: Replace) -> None:
    replace(Repair, "on_no_space", lambda *_: None)


# --- repair by key ---


@mutation("a corrupt record with a known key makes the replica replace all its files")
def keys_not_repaired(replace: Replace) -> None:
    replace(Repair, "on_corruption", lambda self, error: self.replacement.require(error, Condition.CORRUPT))


@mutation("the leader reads the records for a repair while an entry is in flight")
def rewrites_stale_records(replace: Replace) -> None:
    def propose_rewrite(self: LeaderRole, read_records) -> None:
        self._rewrite = None
        if (columns := read_records()) is not None:
            self.proposer.propose_records(self._machine.next_timestamp_ms(), [], columns, None)

    replace(LeaderRole, "_propose_rewrite", propose_rewrite)


@mutation("commands wait for a key that no replica has")
def waits_for_lost_key(replace: Replace) -> None:
    replace(KeyRepair, "has_intact_copy", lambda _self, _key: True)


@mutation(
    "commands fail on a corrupt record although a replica could take over",
    seed=4,
    degrades=True,
    cache_bytes=0,
    faults={"corruption": 50.0},
)
def fails_despite_successor(replace: Replace) -> None:
    replace(KeyRepair, "is_worth_waiting_for", lambda _self, _key: False)


@mutation("a corrupt leader waits for a stopped voter, but not for a halted one")
def halted_voter_not_awaited(replace: Replace) -> None:
    @wrap(replace, Replacement, "_unavailable_voters")
    def unavailable_voters(original: Any, self: Replacement) -> set[str]:
        return original(self) - self._group.learners


@mutation("a corrupt leader believes a halted voter that it needs a snapshot")
def halted_voter_taken_for_lagging(replace: Replace) -> None:
    @wrap(replace, Replacement, "_depends_on_snapshot")
    def depends_on_snapshot(original: Any, self: Replacement, name: str) -> bool:
        return original(self, name) or (name in self._group.needs_snapshot and self._group.is_connected(name))


@mutation("a replica reports that it has resumed before it withdraws its request for a snapshot")
def resumed_voter_taken_for_lagging(replace: Replace) -> None:
    replace(Follower, "is_halted_or_resuming", property(lambda self: self.is_halted))


@mutation("a replica saves its last space although the leader waits for its data")
def repair_source_stays_halted(replace: Replace) -> None:
    replace(Repair, "may_repair_leader", property(lambda _self: False))


@mutation("a leader waits for voters only if one of them needs a snapshot at that moment")
def marks_while_voters_are_away(replace: Replace) -> None:
    @wrap(replace, Replacement, "awaits_voters")
    def awaits_voters(original: Any, self: Replacement, lacking: set[str]) -> bool:
        return any(map(self._group.is_connected, self._group.needs_snapshot)) and original(self, lacking)


@mutation("a data file without a hint has no key log")
def no_key_log(replace: Replace) -> None:
    replace(KeyLogWrite, "run", lambda *_: None)


@mutation("the rewrite of a corrupt data file drops its tombstones")
def repair_drops_tombstones(replace: Replace) -> None:
    replace(Merge, "_write_deletions", lambda _self, _deletions: iter(()))


@mutation("a comparison reads no data")
def comparison_reads_nothing(replace: Replace) -> None:
    replace(
        ComparisonLeader, "_continue", lambda self, running: self._finish(replace_fields(running, next_bucket=1 << 20))
    )
