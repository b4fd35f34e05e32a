"""Planted bugs in membership changes, which each remove a rule of `docs/internals/membership.md`."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace as changed

from respkv.node.identity.vetting import Vetting
from respkv.node.journal_sync import JournalSync
from respkv.node.replica_set import ReplicaSet
from respkv.raft import reconfiguration
from respkv.raft.configuration import UNKNOWN, ConfigurationHistory, Indexed
from respkv.raft.elections import Elections, LeadershipTransfer
from respkv.raft.group import Group
from respkv.raft.identity import Identity
from respkv.raft.log import VoterStatus
from respkv.raft.messages import PREVOTE, VOTE
from respkv.raft.pysyncobj_adapter import PySyncObjAdapter
from respkv.raft.reconfiguration import Situation, Step
from respkv.raft.rejoin import VoterRecovery
from respkv.shard.replica import leader_transfer, store
from respkv.shard.replica.membership import Membership
from respkv.shard.replica.snapshots import RateLimit
from tests.sim.mutations.planting import Replace, mutation, wrap

# --- overlapping majorities ---


@mutation("one entry removes several voters")
def several_voters_per_entry(replace: Replace) -> None:
    def remove_all(names: list[str], situation: Situation) -> Step:
        current = situation.current
        return changed(current, voters={name: each for name, each in current.voters.items() if name not in names})

    replace(reconfiguration, "_remove_one_of", remove_all)


@mutation("a configuration entry follows one that is not committed")
def previous_entry_uncommitted(replace: Replace) -> None:
    replace(Group, "is_configuration_committed", property(lambda self: True))

    @wrap(replace, Membership, "_situation")
    def situation(original: Any, self: Membership) -> Situation:
        return Situation(**vars(original(self)) | {"current": self._group.configuration})


@mutation("a leader changes voters before it has committed in its term")
def changes_before_first_entry(replace: Replace) -> None:
    replace(Group, "has_committed_in_term", property(lambda self: self.leader))


@mutation("an only voter sends its promotion of two others before syncing it")
def promotion_sent_before_sync(replace: Replace) -> None:
    replace(Group, "_hold_until_durable", lambda self, index: None)


@mutation("a change obeys `appendfsync no`")
def change_not_synced(replace: Replace) -> None:
    replace(Group, "needs_sync", property(lambda self: False))
    replace(JournalSync, "follow", lambda self, cluster_map: None)


@mutation("an only voter keeps its unlimited lease when it adds voters")
def unlimited_lease_kept(replace: Replace) -> None:
    replace(Group, "_restart_lease", lambda self: None)


@mutation("a follower uses a configuration only once it is committed")
def effective_when_committed(replace: Replace) -> None:
    original = Group.on_entries
    replace(Group, "on_entries", lambda self, entries: original(self, entries) if self.leader else None)


@mutation("a truncated configuration entry stays in effect")
def configuration_not_reverted(replace: Replace) -> None:
    replace(ConfigurationHistory, "truncate", lambda self, index: None)


@mutation("a snapshot does not carry the configuration")
def snapshot_without_configuration(replace: Replace) -> None:
    replace(store, "read_configuration", lambda engine: UNKNOWN)


@mutation("the founding members are not stored")
def founders_not_stored(replace: Replace) -> None:

    @wrap(replace, Identity, "keep_configuration")
    def keep(original: Any, self: Identity, shard: int, committed: Indexed) -> None:
        if committed.at:
            original(self, shard, committed)


@mutation("a configuration entry is appended while a command is suspended")
def entry_during_suspended_command(replace: Replace) -> None:

    @wrap(replace, Membership, "__init__")
    def init(original: Any, self: Membership, *args: Any, **options: Any) -> None:
        original(self, *args, **options | {"must_defer": lambda: False})


@mutation("a leader takes its steps only on ticks")
def delayed_step_waits_for_a_tick(replace: Replace) -> None:

    @wrap(replace, Membership, "advance")
    def advance(original: Any, self: Membership) -> None:
        original(self)
        self.is_step_deferred = False


@mutation("a configuration entry is appended between the chunks of a large command")
def entry_during_chunked_append(replace: Replace) -> None:

    @wrap(replace, Membership, "advance")
    def advance(original: Any, self: Membership) -> None:
        chunked, self._group._appending = self._group._appending, None
        original(self)
        self._group._appending = chunked


@mutation("a leader does not invite new members")
def members_not_invited(replace: Replace) -> None:
    replace(Membership, "_invite", lambda self: None)


@mutation("a leader follows a map that is older than its configuration")
def epoch_not_checked(replace: Replace) -> None:
    replace(reconfiguration, "is_map_outdated", lambda situation: False)


# --- non-voters ---


@mutation("non-voters count towards the commit index")
def non_voters_commit(replace: Replace) -> None:

    @wrap(replace, PySyncObjAdapter, "move_commit")
    def move_commit(original: Any, self: PySyncObjAdapter) -> None:
        voters = self.other_voters
        self.other_voters = tuple(name for name in self.nodes if name in voters or self.matched(name))
        original(self)
        self.other_voters = voters


@mutation("non-voters count towards the lease")
def non_voters_extend_lease(replace: Replace) -> None:

    @wrap(replace, Group, "_use_configuration")
    def use_configuration(original: Any, self: Group) -> None:
        original(self)
        self.lease.use_voters(self.nodes)


@mutation("non-voters keep a leader from stepping down")
def non_voters_keep_leader(replace: Replace) -> None:

    @wrap(replace, PySyncObjAdapter, "leader_tick")
    def leader_tick(original: Any, self: PySyncObjAdapter) -> None:
        responded_at = self._SyncObj__lastResponseTime
        responded_at.update(dict.fromkeys(responded_at, max(responded_at.values())))
        original(self)


@mutation("an only voter with non-voters commits unsynced entries")
def only_voter_commits_unsynced(replace: Replace) -> None:
    replace(PySyncObjAdapter, "leader_tick", lambda self: self._onTick(0.0))


@mutation("a candidate asks non-voters and counts their votes")
def non_voters_elect(replace: Replace) -> None:
    original = Elections.__init__

    def init(
        self: Elections, shard: int, core: PySyncObjAdapter, send: Callable[[str, Any], None], **options: Any
    ) -> None:
        def non_voters() -> list[str]:
            return [name for name in core.nodes if name not in core.other_voters]

        def send_to_non_voters_too(name: str, message: Any) -> None:
            for each in (name, *(non_voters() if message.kind in (PREVOTE, VOTE) else ())):
                send(each, message)

        original(self, shard, core, send_to_non_voters_too, **options)

    replace(Elections, "__init__", init)
    replace(Elections, "_counts", lambda self, name: True)


@mutation("a non-voter campaigns")
def non_voters_campaign(replace: Replace) -> None:
    replace(Elections, "_may_campaign", property(lambda self: self._core.votes))


@mutation("a replica that considers itself a non-voter refuses to vote")
def non_voters_do_not_vote(replace: Replace) -> None:
    original = Elections.on_vote
    replace(Elections, "on_vote", lambda self, name, vote: original(self, name, vote) if self._core.is_voter else None)


def _report_lag_of_non_voters(replace: Replace) -> None:
    def lag(self: Group) -> dict[str, int]:
        return {name: self.log.last_index - self.matched(name) for name in self.nodes} if self.leader else {}

    replace(Group, "lag", lag)


@mutation("WAIT counts non-voters")
def wait_counts_non_voters(replace: Replace) -> None:
    _report_lag_of_non_voters(replace)


# --- leadership transfer ---


@mutation("leadership is transferred to a non-voter")
def transfer_to_non_voter(replace: Replace) -> None:
    def with_all_as_voters(core: PySyncObjAdapter, call: Callable[[], bool]) -> bool:
        voters, core.other_voters = core.other_voters, tuple(core.nodes)
        result = call()
        core.other_voters = voters
        return result

    may_lead, begin = Group.may_lead, LeadershipTransfer.begin
    replace(Group, "may_lead", lambda self, name: with_all_as_voters(self.core, lambda: may_lead(self, name)))
    replace(LeadershipTransfer, "begin", lambda self, name: with_all_as_voters(self._core, lambda: begin(self, name)))
    replace(leader_transfer, "able_successors", lambda group: list(filter(group.may_lead, group.core.nodes)))
    replace(leader_transfer.ClusterFacts, "of", lambda self, _peer: self.own)  # a non-voter also counts as building


@mutation("a configuration entry is appended during a leadership transfer")
def entry_during_transfer(replace: Replace) -> None:
    def may_reconfigure(self: Group) -> bool:
        return self.has_committed_in_term and self.is_configuration_committed and not self.appending

    replace(Group, "may_reconfigure", property(may_reconfigure))


# --- availability ---


@mutation("a non-voter is promoted before it has caught up")
def promoted_before_catching_up(replace: Replace) -> None:
    replace(reconfiguration, "is_caught_up", lambda member: True)


@mutation("a healthy non-voter is promoted however many entries it lacks")
def promotion_lag_ignored(replace: Replace) -> None:
    replace(reconfiguration, "is_caught_up", lambda member: member.is_healthy)


@mutation("snapshots are sent without a rate limit")
def snapshot_rate_ignored(replace: Replace) -> None:
    replace(RateLimit, "take", lambda self, count: True)


@mutation("a step may leave the voters without a healthy majority")
def quorum_not_checked(replace: Replace) -> None:
    replace(reconfiguration, "has_quorum", lambda voters, members: True)


@mutation("healthy voters are removed before those that are down")
def healthy_voters_removed_first(replace: Replace) -> None:
    original = reconfiguration._remove_one_of
    replace(reconfiguration, "_remove_one_of", lambda names, situation: original(names[::-1], situation))


@mutation("voters change while one of them is being refilled")
def changes_during_repair(replace: Replace) -> None:
    replace(reconfiguration, "_await_repair", lambda situation: None)


@mutation("a leader removes itself instead of transferring leadership")
def leader_removes_itself(replace: Replace) -> None:
    replace(reconfiguration, "_leave", lambda situation: reconfiguration._remove_one_of([situation.leader], situation))


@mutation("a replica ignores nodes that are not in its configuration")
def messages_of_non_members_are_dropped(replace: Replace) -> None:
    original = Group.receive
    replace(Group, "receive", lambda self, name, message: original(self, name, message) if name in self.nodes else None)


# --- removed replicas ---


@mutation("a replica without a leader does not ask whether it was removed")
def dismissal_not_requested(replace: Replace) -> None:
    replace(Membership, "_ask_for_dismissal", lambda self, now: None)


@mutation("a dismissal from before the replica was added again is obeyed")
def old_dismissal_obeyed(replace: Replace) -> None:
    def may_be_dropped(self: Membership) -> bool:
        return self._dismissed_at >= 0 and self._group.id not in self._target

    replace(Membership, "_may_be_dropped", property(may_be_dropped))


@mutation("a dropped replica leaves no tombstone")
def no_tombstone(replace: Replace) -> None:

    @wrap(replace, ReplicaSet, "_on_invitation")
    def on_invitation(original: Any, self: ReplicaSet, peer: str, invitation: Any) -> None:
        if invitation.shard not in self._after_sync:
            self._journal.tombstones.pop(invitation.shard, None)
        original(self, peer, invitation)


@mutation("an invitation from before the removal creates a replica")
def old_invitation_accepted(replace: Replace) -> None:

    @wrap(replace, ReplicaSet, "_on_invitation")
    def on_invitation(original: Any, self: ReplicaSet, peer: str, invitation: Any) -> None:
        tombstones = self._journal.tombstones
        if invitation.shard in tombstones:
            tombstones[invitation.shard] = tombstones[invitation.shard]._replace(removed_at=0)
        original(self, peer, invitation)


# --- lost disks ---


@mutation("a node reports entries as synced that are only written")
def unsynced_entries_reported(replace: Replace) -> None:

    @wrap(replace, Vetting, "__init__")
    def init(original: Any, self: Vetting, *args: Any, **options: Any) -> None:
        original(self, *args, **options | {"journal": SimpleNamespace(sequence=0, synced=0)})


@mutation("an invitation admits a replica whatever its incarnation")
def incarnation_not_checked(replace: Replace) -> None:
    replace(VoterRecovery, "_is_admitted_by", lambda self, message: True)


@mutation("a stranger takes its term from the members that it knows")
def stranger_asks_old_members(replace: Replace) -> None:
    replace(VoterRecovery, "_has_founding_members", property(lambda self: True))


@mutation("an admitted replica does not adopt the term of the invitation")
def admitted_in_old_term(replace: Replace) -> None:
    original = VoterRecovery._become_learner
    replace(VoterRecovery, "_become_learner", lambda self, term: original(self, 0))


@mutation("an admitted replica votes before it is filled")
def admitted_as_voter(replace: Replace) -> None:

    @wrap(replace, VoterRecovery, "_become_learner")
    def become_voter(original: Any, self: VoterRecovery, term: int) -> None:
        original(self, term)
        self._group.log.set_voter_status(VoterStatus.VOTER)


@mutation("a voter that has lost its journal is not removed and added again")
def wiped_voter_kept(replace: Replace) -> None:
    replace(reconfiguration, "_remove_wiped_voter", lambda situation: None)


@mutation("a candidate that loses its log goes on campaigning")
def campaign_not_ended(replace: Replace) -> None:
    replace(PySyncObjAdapter, "end_campaign", lambda self: None)
