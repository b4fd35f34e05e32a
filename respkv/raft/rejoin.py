"""How a replica that has lost durable state becomes a voter again, and why that is safe.

Raft depends on three guarantees that every replica keeps on its disk: it has every entry that it acknowledged, it votes
at most once per term, and its term never decreases. A replica X that has lost some of this state must not act as if it
had not. Its voter status is stored in the journal, so that it survives a crash, and limits what X may do:

| status     | has lost                        | may                                         | until                 |
| ---------- | ------------------------------- | ------------------------------------------- | --------------------- |
| `VOTER`    | nothing                         | do everything                               |                       |
| `LEARNER`  | entries                         | accept and acknowledge entries or snapshots | it has caught up      |
| `STRANGER` | the journal, with term and vote | do nothing                                  | it can bound its term |
| `NEW`      | nothing or everything           | do nothing                                  | it knows which        |

A replica whose corrupt journal was salvaged keeps its status (`respkv.raft.salvage`).

In the arguments below there are n replicas and a majority is m. "Asked" always means by a request sent after the loss;
requests are numbered so that older responses can be ignored.

**Learner.** X asks a leader of its own term or a later one for the last index of its log; that is the *target index*. X
is a voter again once its own log, durable and verified against the leader of that same term, reaches the target index.
Let e be an entry that X acknowledged before the loss, to a leader of term t, and let L be the leader that was asked. If
L's term is t, then e is in L's log, at or below the target index. If L's term is later, then either m other replicas
elected L, because X has not voted since the loss, or L was elected before the loss. Any leader that could still commit
e needs m - 1 replicas other than X. Since m + (m - 1) exceeds the n - 1 other replicas, one of those voted for L, and
Raft's own argument applies to it: e is in L's log or can never be committed. So when X votes again, it has every entry
that it ever acknowledged and that may be committed. Its acknowledgements in the meantime may be counted because they
are true: X has those entries now, and its term only increases.

**Stranger.** X may have voted in a term that only the candidate knows of. That candidate made the term durable before
it requested the vote. The highest term of all other replicas, when asked, is therefore an upper bound on every term in
which X voted or acknowledged anything. X continues as a learner in that term, with its vote marked as cast. Fewer
responses are not enough: the missing replica may be that candidate, and X's old vote may still reach it. The response
of another stranger counts too: its candidacies ended when it lost its state, and if it was a leader, the m - 2 replicas
that elected it besides X know the term.

**New.** X sends the others its incarnation, and each stores it durably before it responds. X becomes a voter once more
than half of the others know it by this incarnation and none that responded knows it by another. If one does, X is a
stranger. Any two sets of more than half of the others intersect, so if X was ever a voter in an earlier incarnation,
one of the responders knows that incarnation. A new cluster of three therefore starts once all three nodes have
exchanged incarnations, and needs only two of them afterwards.

**After the first configuration entry**, the stranger's and the new replica's arguments fail, because X cannot know who
"the others" are. The learner's argument holds for any sequence of configurations: at its target index, X's log is what
it would be had X only been slow. Replicas therefore stop responding to strangers and new replicas, and a stranger has
one way out, *admission by invitation*: a leader's `Invitation` whose committed configuration lists it as a non-voter
with its current incarnation. That entry was written after the loss, and after any earlier incarnation had been removed
from the voters, so no vote or acknowledgement that X has forgotten can complete a majority any more. X continues as a
learner in the inviting leader's term, so it votes only once it holds that entry, and then refuses every candidate whose
configuration still counts an earlier incarnation of X. Every replica that is created by an invitation starts as a
stranger, because it cannot tell whether it had an earlier incarnation.

A voter that is halted or lacks only its data reports the status `LEARNER`, although it has lost no Raft state and still
votes. The others then neither transfer leadership to it nor count it as healthy, and its leader lets it ask for a
snapshot (`respkv.raft.follower`).

If a majority has lost its state, no safe recovery exists. The shard stays without a leader and logs that it is waiting.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

import structlog

from respkv.fileio.disk import is_out_of_space
from respkv.raft.group import Group
from respkv.raft.identity import Identity
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INTRODUCE, INTRODUCED, Introduce, Introduced, Invitation, Message

log = structlog.get_logger()

ASK_EVERY_S = 0.1
UNFIT_REPORT_EVERY_S = 1.0
WARN_EVERY_S = 10.0
_OVERTAKEN_REQUESTS_MAX = 1 << 16  # a request number that is further back is the random first one after a restart
_STATUS_FIELD = "standing"  # the name of the voter status in log events
_NO_LEADER = {
    "reason": "the shard has no leader to refill this replica; electing one takes a majority of replicas with data",
    "remedy": (
        "bring back the missing directories; if they are lost, stop all nodes and run `respkv recover` on the"
        " surviving directories or on a backup"
    ),
}


def is_voting(group: Group | None) -> bool:
    """Whether a replica exists, has its data, and is a voter in its configuration, so that it adds redundancy."""
    return group is not None and not group.is_learner and group.is_voter and not group.log.missing


class Introduction(NamedTuple):
    """The incarnation and voter status that another replica has sent in an `Introduce` message."""

    incarnation: str
    status: VoterStatus


class VoterRecovery:
    """Manages one replica's voter status: queries the others until it is a voter, and answers their queries.

    Attributes:
        reports: the incarnation and voter status that each connected node last sent.
    """

    def __init__(
        self,
        group: Group,
        identity: Identity,
        *,
        send: Callable[[str, Message], object],
        repaired: Callable[[], None] = lambda: None,
    ) -> None:
        self.reports: dict[str, Introduction] = {}
        self._requests: dict[str, int] = {}  # the number of each report
        self._group = group
        self._identity = identity
        self._send = send
        self._repaired = repaired
        self._question = random.getrandbits(40)
        self._asked_at = float("-inf")
        self._must_announce = False  # this replica is a voter again, but the others still treat it as a learner
        self._begin()

    def _begin(self) -> None:
        """Discards all responses so far; only responses to later requests count."""
        self._since = self._question + 1
        self._warned_at = self._group.clock.now()
        self._known_by: set[str] = set()
        self._terms: dict[str, int] = {}
        self._target: tuple[int, int] | None = None

    @property
    def voter_status(self) -> VoterStatus:
        return self._group.log.voter_status

    @property
    def _others(self) -> tuple[str, ...]:
        """The other members, and the leader, which an outdated configuration may lack."""
        group = self._group
        leader = group.leader_id
        if leader is None or leader == group.id or leader in group.nodes:
            return tuple(group.nodes)
        return (*group.nodes, leader)

    @property
    def _has_founding_members(self) -> bool:
        """Whether this replica knows of no configuration entry, so that "all other replicas" is a fixed set.

        A missing entry may be one.
        """
        group = self._group
        return group.configuration_index == 0 and group.is_voter and not group.log.missing

    @property
    def _is_unfit_voter(self) -> bool:
        group = self._group
        return group.votes and (group.follower.is_halted_or_resuming or group.lacks_data)

    def awaits_invitation(self, peer: str) -> bool:
        """Returns whether the connected `peer` has lost its journal, and cannot rejoin before the shard commits."""
        report = self.reports.get(peer)
        return report is not None and report.status > VoterStatus.LEARNER and not self._has_founding_members

    def link_down(self, peer: str) -> None:
        self.reports.pop(peer, None)
        self._requests.pop(peer, None)

    def lost(self) -> None:
        """Restarts voter recovery after the replica has lost its data and its log was emptied."""
        self._begin()
        self._asked_at = float("-inf")

    # -- timers

    def tick(self) -> None:
        """Repeats requests, and announces that this replica votes again. Call it every few tens of milliseconds."""
        if self._group.votes:
            if self._is_unfit_voter:
                self._report_unfit()
            elif self._must_announce and self._group.log.state_durable:
                self._must_announce = False
                for peer in self._others:
                    self.introduce(peer)
            return
        self._check_target()
        now = self._group.clock.now()
        if now - self._asked_at >= ASK_EVERY_S and not self._group.votes:
            self._asked_at = now
            for peer in self._others:
                self.introduce(peer)
        is_being_added = not self._group.is_voter and self._group.leader_id is not None
        if now - self._warned_at >= WARN_EVERY_S and not is_being_added:
            self._warned_at = now
            silent = [peer for peer in self._others if peer not in self._terms]
            fields: dict[str, object] = {_STATUS_FIELD: self.voter_status.name.lower(), "silent": silent}
            if not silent and self._group.leader_id is None:
                fields |= _NO_LEADER
            log.warning("replica_waiting", shard=self._group.shard, **fields)

    def _report_unfit(self) -> None:
        now = self._group.clock.now()
        if not self._must_announce or now - self._asked_at >= UNFIT_REPORT_EVERY_S:
            self._must_announce, self._asked_at = True, now
            for peer in self._others:
                self.introduce(peer)

    def introduce(self, peer: str) -> None:
        """Sends `peer` this replica's incarnation and voter status. Also called for each new connection.

        The response carries the peer's term, whether it knows another incarnation, and a leader's last log index.
        """
        group, is_unfit = self._group, self._is_unfit_voter
        if group.log.state_durable or is_unfit:  # the stored status must survive a crash before it is reported
            self._question += 1
            status = VoterStatus.LEARNER if is_unfit else self.voter_status
            self._send(peer, Introduce(INTRODUCE, group.shard, self._question, self._identity.incarnation, int(status)))

    # -- messages

    def receive(self, peer: str, message: Introduce | Introduced) -> None:
        if message.kind == INTRODUCE:
            self._on_introduce(peer, message)
        elif self._since <= message.request <= self._question:
            self._on_introduced(peer, message)

    def on_invitation(self, message: Invitation) -> None:
        """Makes a `NEW` or `STRANGER` replica a learner if the invitation admits it, and a stranger otherwise."""
        if self.voter_status <= VoterStatus.LEARNER:
            return
        if self._is_admitted_by(message):
            self._begin()
            self._become_learner(message.term)
        elif self.voter_status is VoterStatus.NEW:
            self._group.log.set_voter_status(VoterStatus.STRANGER)

    def _is_admitted_by(self, message: Invitation) -> bool:
        return message.configuration.non_voters.get(self._group.id) == self._identity.incarnation

    def _on_introduce(self, peer: str, message: Introduce) -> None:
        group, incarnation, voter_status = self._group, message.incarnation, message.status
        if 0 < self._requests.get(peer, 0) - message.request < _OVERTAKEN_REQUESTS_MAX:
            return  # a voter does not repeat its status, so an outdated one would stay
        self._requests[peer] = message.request
        knows_other = (
            self._identity.incarnation_of(group.shard, peer) not in {None, incarnation}
            and voter_status == VoterStatus.NEW
        )
        self.reports[peer] = Introduction(incarnation, VoterStatus(voter_status))
        is_stored = knows_other or peer not in group.nodes or self._remember(peer, incarnation)
        if voter_status == VoterStatus.VOTER:
            group.learners.discard(peer)
        else:
            group.learners.add(peer)
        if is_stored and peer in group.nodes and (voter_status <= VoterStatus.LEARNER or self._has_founding_members):
            last = group.log.last_index if group.leader else -1
            self._send(peer, Introduced(INTRODUCED, group.shard, message.request, knows_other, group.term, last))

    def _remember(self, peer: str, incarnation: str) -> bool:
        """Stores a peer's incarnation. Returns False if the disk is full; the peer must then get no response."""
        try:
            self._identity.remember(self._group.shard, peer, incarnation)
        except OSError as error:
            if not is_out_of_space(error):
                raise
            return False
        return True

    def _on_introduced(self, peer: str, message: Introduced) -> None:
        self._terms[peer] = message.term
        voter_status = self.voter_status
        if voter_status is VoterStatus.LEARNER and message.last_index >= 0:
            self._target = (message.term, message.last_index)
            self._check_target()
        if not self._has_founding_members or peer not in self._others:
            return
        if voter_status is VoterStatus.NEW:
            self._on_known(peer, message.knows_other)
        if self.voter_status is VoterStatus.STRANGER and self._terms.keys() >= set(self._others):
            self._become_learner(max(self._terms.values()))

    def _on_known(self, peer: str, knows_other: bool) -> None:
        group = self._group
        if knows_other:
            log.error("replica_damaged", shard=group.shard, reason=f"{peer} knows an earlier journal of this node")
            group.log.set_voter_status(VoterStatus.STRANGER)
            group.core.adopt_term(group.term)
            return
        self._known_by.add(peer)
        if len(self._known_by) > len(self._others) // 2:
            group.log.set_voter_status(VoterStatus.VOTER)
            log.info("replica_founded", shard=group.shard)
            self._must_announce = True

    def _become_learner(self, term: int) -> None:
        group = self._group
        term = max(group.term, term)
        group.core.adopt_term(term)
        group.log.set_voter_status(VoterStatus.LEARNER)
        log.info("replica_repairing", shard=group.shard, **{_STATUS_FIELD: "learner"}, term=term)

    def _check_target(self) -> None:
        group, target = self._group, self._target
        if self.voter_status is not VoterStatus.LEARNER or target is None or group.leader_id is None:
            return
        term, index = target
        if group.term == term and min(group.verified, group.log.durable) >= index:
            group.log.set_voter_status(VoterStatus.VOTER)
            log.info("replica_repaired", shard=group.shard, index=group.log.last_index, term=term)
            self._repaired()
            self._must_announce = True
