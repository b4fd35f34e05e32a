"""Planted bugs in the handling of a full disk (`respkv.shard.replica.space`)."""

from __future__ import annotations

from typing import Any

from respkv.raft.follower import Follower
from respkv.raft.group import Group
from respkv.raft.journal import Journal
from respkv.raft.rejoin import VoterRecovery
from respkv.server.auth.users import SharedUsers
from respkv.server.limits import degradation
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.replica.space import SpaceGuard
from tests.sim.mutations.planting import Replace, mutation, wrap

_FULL_DISK: dict[str, Any] = {
    "nodes": 3, "shards": 1, "replicas": 3, "fills_disks": True, "leader_stays": False, "steps": 12,
    "faults": {"full disk": 15.0, "disk emptied": 5.0}, "value_bytes": (1, 200, 1500), "kinds": ("string", "counter"),
}  # fmt: skip


@mutation("a journal that finds the disk full stops the node", seed=6, **_FULL_DISK)
def full_journal_is_fatal(replace: Replace) -> None:
    replace(Journal, "_on_write_error", Journal._fail)


@mutation("a storage engine that finds the disk full stops the node", seed=5, **_FULL_DISK)
def full_engine_is_fatal(replace: Replace) -> None:
    replace(SpaceGuard, "on_error", lambda self, error: self._fatal(error))


@mutation("a full journal counts the entries that it could not write as durable")
def unwritten_entries_acknowledged(replace: Replace) -> None:

    @wrap(replace, Journal, "_on_write_error")
    def on_write_error(original: Any, self: Journal, error: OSError) -> None:
        original(self, error)
        for shard_log in self.logs.values():
            shard_log.durable = shard_log.last_index


@mutation("a full journal is never written again")
def full_journal_not_retried(replace: Replace) -> None:
    replace(Journal, "retry", lambda _self: False)


@mutation("a storage engine that has found the disk full is never reopened")
def failed_engine_not_reopened(replace: Replace) -> None:
    replace(SpaceGuard, "_can_write", lambda _self: False)


@mutation("a replica whose storage engine has failed keeps applying entries, and keeps its role", seed=5, **_FULL_DISK)
def failed_engine_still_used(replace: Replace) -> None:
    replace(Group, "stop_applying", lambda _self: None)


@mutation("a halted follower rejects the entries that it does not store")
def halted_follower_rejects(replace: Replace) -> None:

    @wrap(replace, Follower, "_choose_response")
    def choose_response(original: Any, self: Follower, leader_commit: int) -> None:
        if not self.is_halted:
            original(self, leader_commit)


@mutation("a node relies on the log of its halted replica")
def halted_log_followed(replace: Replace) -> None:
    replace(LeaderHint, "_is_current", lambda _self, _group: True)


@mutation("the batches in flight keep waiting for the log of a replica that has halted")
def halted_log_awaited(replace: Replace) -> None:
    replace(InFlightBatches, "stop_following_log", lambda _self: None)


@mutation("a follower halts although its shard needs it")
def needed_follower_halts(replace: Replace) -> None:
    replace(degradation, "_is_needed", lambda _group, _view: False)


@mutation("a follower uses up the last free space although its shard does not need it")
def last_space_not_saved(replace: Replace) -> None:
    replace(degradation, "_is_needed", lambda _group, _view: True)


@mutation("a halted replica reports that it is an ordinary voter")
def halt_not_reported(replace: Replace) -> None:
    replace(VoterRecovery, "_report_unfit", lambda _self: None)


@mutation("a follower that resumes does not ask for the entries that it has skipped")
def skipped_entries_not_requested(replace: Replace) -> None:

    @wrap(replace, Follower, "resume")
    def resume(original: Any, self: Follower) -> None:
        original(self)
        self._must_rewind = False


@mutation("a node that cannot write its users file does not confirm changes")
def full_disk_blocks_users(replace: Replace) -> None:
    replace(SharedUsers, "_may_confirm", SharedUsers.is_durable)
