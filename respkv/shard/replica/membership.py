"""Moves a shard's Raft configuration towards its target.

The leader takes one action at a time, which is a configuration entry or a leadership transfer
(`respkv.raft.reconfiguration`). It also sends an `Invitation` message to each member that may lack a replica, which
makes its node create one. It stops sending entries to a member as soon as it appends the member's removal, so a replica
learns of its removal only from a `Dismissal` message. A replica that hears from no leader asks for a `Dismissal` by
*introducing* itself: it sends its peers its voter status, which says whether it may vote or has lost state.

Nothing here sends a message or writes an entry while the topology has epoch 1, that is, before the cluster's first
membership change. See `docs/internals/membership.md`.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import structlog

from respkv.fileio.disk import is_out_of_space
from respkv.raft.configuration import Configuration, Indexed
from respkv.raft.group import Group
from respkv.raft.identity import Identity
from respkv.raft.log import ShardLog, VoterStatus
from respkv.raft.messages import DISMISSAL, INVITATION, Dismissal, Invitation, Message
from respkv.raft.reconfiguration import Leave, Member, Situation, Wait, is_caught_up, next_step
from respkv.raft.rejoin import VoterRecovery
from respkv.raft.timing import NEVER

log = structlog.get_logger()

REVIEW_EVERY_S = 0.2  # how often a leader repeats invitations and, if no change is running, looks for a step
ASK_EVERY_S = 1.0  # how often a replica without a leader asks whether it is still a member


class MemberProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a non-voter has caught up.

    Attributes:
        copied_bytes, total_bytes: of the snapshot that is being sent to it; both are 0 if there is none.
        copied_entries, total_entries: the last log index that it has acknowledged, and the leader's last index.
    """

    copied_bytes: int = 0
    total_bytes: int = 0
    copied_entries: int = 0
    total_entries: int = 0


class ShardProgress(msgspec.Struct, frozen=True, kw_only=True):
    """A replica's view of its shard's membership change. Only the leader's view has `members` and `waiting_for`.

    Attributes:
        configuration: the committed configuration.
        is_complete: `configuration` was made for the current epoch, its voters are exactly the target, and it has no
            non-voters.
        members: the progress of each non-voter.
        waiting_for: a sentence that says what the next step waits for; empty if there is nothing to do.
    """

    shard: int
    term: int
    configuration: Configuration
    is_complete: bool
    members: dict[str, MemberProgress] = {}
    waiting_for: str = ""


def prepare_start(
    shard_log: ShardLog, identity: Identity, founders: tuple[str, ...] | None, invitation: Invitation | None
) -> Indexed:
    """Returns the committed Raft configuration that a starting replica knows before it opens its data files.

    The configuration is also stored durably in `identity`, a small file next to the node's Raft logs.

    `founders` are the shard's initial members, or None after epoch 1. A replica that is created for `invitation`
    becomes a stranger: it neither votes nor acknowledges entries until it has learned an upper bound on the terms in
    which it may have voted. Raises OSError.
    """
    known = identity.configuration(shard_log.shard)
    if invitation is not None:
        shard_log.set_voter_status(VoterStatus.STRANGER)
        if invitation.index > known.at:
            known = Indexed(invitation.index, invitation.configuration)
    elif founders is not None and known.at == 0:
        known = Indexed(0, Configuration.of(founders))
    _keep(identity, shard_log.shard, known)
    return known


def _keep(identity: Identity, shard: int, committed: Indexed) -> None:
    """Stores a copy of the committed configuration in `identity`, a small file next to the node's Raft logs.

    A full disk is not an error, because the Raft log and the data files have the configuration too.
    """
    try:
        identity.keep_configuration(shard, committed)
    except OSError as error:
        if not is_out_of_space(error):
            raise


class Membership:
    """One replica's part in its shard's membership changes.

    Args:
        must_defer: returns whether this leader has an execution that may yet propose an entry. No configuration entry
            may be appended before that one.
        copied: returns the bytes sent and the total size of the snapshot in flight to a node, or (0, 0).
        is_repair_source: returns whether a repair may need the data of the voter on a node.
        why_unverified: returns `Member.why_unverified` for a non-voter that has caught up.

    Attributes:
        is_removed: this replica's removal is committed, and the node may drop it. It never becomes false again.
        must_leave: this replica leads, and its own removal is the next step.
        is_step_deferred: the leader's next step was held up by a slow command, or by a large one still being appended.
            Call `advance` before more commands are executed, because under continuous load every `tick` may find
            another such command in progress.
    """

    def __init__(
        self,
        group: Group,
        recovery: VoterRecovery,
        identity: Identity,
        *,
        send: Callable[[str, Message], object],
        must_defer: Callable[[], bool],
        copied: Callable[[str], tuple[int, int]],
        is_repair_source: Callable[[str], bool],
        why_unverified: Callable[[str], str],
    ) -> None:
        self.is_removed = self.must_leave = False
        self.is_step_deferred = False
        self._group = group
        self._recovery = recovery
        self._identity = identity
        self._send = send
        self._must_defer = must_defer
        self._copied = copied
        self._is_repair_source = is_repair_source
        self._why_unverified = why_unverified
        self._target = tuple(group.configuration.voters)
        self._epoch = 1
        self._committed = Indexed(
            group.committed_configuration_index, group.committed_configuration
        )  # as of the last tick
        self._led_in = -1
        self._dismissed_at = -1
        self._is_changing = False  # the last review found something to do
        self._review_at = self._ask_at = NEVER
        _keep(identity, group.shard, self._committed)

    def follow(self, target: tuple[str, ...], epoch: int) -> None:
        """Sets the voters that the topology of `epoch` assigns to the shard."""
        self._target, self._epoch = target, epoch
        self._review_at = NEVER

    def tick(self) -> None:
        """Does the periodic work of a leader or a follower. Call it every few tens of milliseconds."""
        group, now = self._group, self._group.clock.now()
        if self._epoch == 1:
            return
        if group.committed_configuration_index != self._committed.at:
            self._on_commit()
        if group.leader:
            self._lead(now)
        else:
            self.must_leave = False
            self.is_removed = self.is_removed or self._may_be_dropped
            self._ask_for_dismissal(now)

    def _on_commit(self) -> None:
        group, before = self._group, self._committed.configuration
        committed = group.committed_configuration
        self._committed = Indexed(group.committed_configuration_index, committed)
        self._review_at = NEVER
        _keep(self._identity, group.shard, self._committed)
        if (committed.voters.keys(), committed.non_voters.keys()) != (before.voters.keys(), before.non_voters.keys()):
            members = {"voters": list(committed.voters), "non_voters": list(committed.non_voters)}
            log.info("members_changed", shard=group.shard, index=group.committed_configuration_index, **members)
        if group.leader:
            for name in before.members:
                self.dismiss_if_removed(name)

    # -- the leader

    def _lead(self, now: float) -> None:
        group = self._group
        if group.term != self._led_in:
            self._led_in, self._review_at = group.term, NEVER
            self._recovery.reports.clear()  # a follower may have missed newer reports
        if now >= self._review_at:
            self._review_at, self._is_changing = now + REVIEW_EVERY_S, True
            self._invite()
        if self._is_changing:
            self.advance()

    def advance(self) -> None:
        """On a leader, takes the next step towards the target if one is possible now."""
        group = self._group
        self.is_step_deferred = group.leader and (group.appending or self._must_defer())
        self.must_leave = False
        if group.may_reconfigure and not self.is_step_deferred and group.term == self._led_in:
            step = next_step(self._situation())
            self._is_changing, self.must_leave = step is not None, isinstance(step, Leave)
            if isinstance(step, Configuration):
                group.propose_configuration(step)

    def _invite(self) -> None:
        """Sends an `Invitation` to each connected member that is not known to have a healthy replica.

        A member that has a replica responds with its voter status.
        """
        group, committed = self._group, self._group.committed_configuration
        if group.committed_configuration_index == 0:
            return
        for name in committed.members:
            if name in group.nodes and group.is_connected(name) and not self._member(name).is_healthy:
                self._send(
                    name,
                    Invitation(INVITATION, group.shard, group.term, group.committed_configuration_index, committed),
                )

    def _situation(self) -> Situation:
        group, current = self._group, self._group.committed_configuration
        members = {name: self._member(name) for name in (*current.members, *self._target)}
        for name in current.voters.keys() - set(self._target):
            if members[name].is_responsive and not members[name].has_lost_journal:
                members[name] = members[name]._replace(is_repair_source=self._is_repair_source(name))
        for name in current.non_voters:
            if is_caught_up(members[name]):
                members[name] = members[name]._replace(why_unverified=self._why_unverified(name))
        return Situation(leader=group.id, current=current, target=self._target, epoch=self._epoch, members=members)

    def _member(self, name: str) -> Member:
        group = self._group
        if name == group.id:
            return Member(is_connected=True, is_responsive=True, is_replicating=True, status=VoterStatus.VOTER)
        report = self._recovery.reports.get(name)
        return Member(
            is_connected=group.is_connected(name),
            is_responsive=group.is_responsive(name),
            is_replicating=group.matched(name) > 0 and not group.needs_trimmed_entries(name),
            status=None if report is None else report.status,
            incarnation="" if report is None else report.incarnation,
            lag=group.log.last_index - group.matched(name),
        )

    # -- joining

    def on_invitation(self, peer: str, message: Invitation) -> None:
        if self._recovery.voter_status > VoterStatus.LEARNER:
            self._group.learn_committed(Indexed(message.index, message.configuration))
            self._recovery.on_invitation(message)
        self._recovery.introduce(peer)

    # -- leaving

    def dismiss_if_removed(self, name: str) -> None:
        """Sends node `name` a `Dismissal` if a committed configuration entry excludes it."""
        group, committed = self._group, self._group.committed_configuration
        if group.committed_configuration_index > 0 and name not in (*committed.members, *group.configuration.members):
            self._send(
                name, Dismissal(DISMISSAL, group.shard, group.term, group.committed_configuration_index, committed)
            )

    def on_dismissal(self, message: Dismissal) -> None:
        if self._group.id not in message.configuration.members:
            self._dismissed_at = max(self._dismissed_at, message.index)

    @property
    def _may_be_dropped(self) -> bool:
        """Whether this replica has received a `Dismissal`, has not been added again since, and is not in the target."""
        return self._dismissed_at >= self._group.committed_configuration_index and self._group.id not in self._target

    def _ask_for_dismissal(self, now: float) -> None:
        """If this replica hears from no leader, asks its peers whether it was removed while it was disconnected.

        The nodes of the target are asked too, because every member that this replica knows may have been replaced.
        """
        group = self._group
        if now >= self._ask_at and now - group.elections.last_leader_contact > group.timing.election_min:
            self._ask_at = now + ASK_EVERY_S
            for name in dict.fromkeys((*group.nodes, *self._target)):
                if name != group.id:
                    self._recovery.introduce(name)

    # -- progress

    def progress(self) -> ShardProgress:
        group, committed = self._group, self._group.committed_configuration
        is_complete = (
            committed.epoch == self._epoch and committed.voters.keys() == set(self._target) and not committed.non_voters
        )
        members = {name: self._progress_of(name) for name in group.configuration.non_voters} if group.leader else {}
        return ShardProgress(
            shard=group.shard,
            term=group.term,
            configuration=committed,
            is_complete=is_complete,
            members=members,
            waiting_for=self._waiting_for() if group.leader and max(committed.epoch, self._epoch) > 1 else "",
        )

    def _progress_of(self, name: str) -> MemberProgress:
        copied_bytes, total_bytes = self._copied(name)
        return MemberProgress(
            copied_bytes=copied_bytes,
            total_bytes=total_bytes,
            copied_entries=self._group.matched(name),
            total_entries=self._group.log.last_index,
        )

    def _waiting_for(self) -> str:
        if not self._group.is_configuration_committed:
            return "A majority of the voters has yet to store the new configuration."
        step = next_step(self._situation())
        if isinstance(step, Wait):
            return step.reason
        if isinstance(step, Leave):
            return f"The leader, {self._group.id}, waits for a successor that has the data and its search indexes."
        return "" if step is None else "The leader is about to write the next configuration."
