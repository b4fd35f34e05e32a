"""Readiness: whether this node can serve commands for every shard, and the reason if it cannot.

A node is ready when it has started, is not stopping, and is in contact with a leader of each shard that owns slots. A
leader steps down when no majority answers it, so contact with a leader implies a majority. The evidence depends on the
node's role:

| role in the shard     | evidence of a leader                                                    |
| --------------------- | ----------------------------------------------------------------------- |
| leader                | it has committed an entry of its term and has not stepped down          |
| follower              | it has a link to the leader and its election timer has not expired      |
| any other, or none    | the leader has answered a read that this node forwards periodically     |

A shard may be without a leader for `GRACE_TIMEOUTS` election timeouts before the node reports it. Commands wait for the
election meanwhile, and a load balancer must not drop every node because one leader failed. There is no grace period
when the node has no link to a majority of the replicas, because no election can help then.

A node that starts becomes ready only when its replicas vote, and have applied what their leaders had committed an
election timeout ago. Otherwise a rolling restart or a drain could stop the next node too early, and writes would wait
for this one. Replicas that are added, repaired or fall behind later do not affect readiness, because the node keeps
serving by forwarding commands to the leader.

A degraded node is still ready: it forwards writes to a healthy leader, or else serves reads and deletes.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.raft.rejoin import is_voting
from respkv.raft.timing import NEVER
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.server.auth.access import Access
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.operations import barrier_read
from respkv.system.clock import Clock

GRACE_TIMEOUTS: Final = 4  # two elections at the longest randomized timeout


class _LeaderContact:
    """Tracks when this node last had evidence of one shard's leader.

    A *leader probe* is a read that it forwards to the leader through `handle`. `timeout_s` is the election
    timeout.
    """

    def __init__(
        self, shard: Shard, handle: ShardHandle, node: str, links: Container[str], timeout_s: float, clock: Clock
    ) -> None:
        self._clock = clock
        self.shard = shard
        self._handle = handle
        self._node = node
        self._links = links
        self._timeout_s = timeout_s
        self._seen_at = self._probed_at = NEVER
        self._is_probing = False
        self._committed = 0
        self._committed_at = NEVER

    def note_commit(self, term: int, index: int) -> None:
        """Takes a leader's commit index as the goal of `entries_behind`, once in each election timeout."""
        group, now = self._handle.leadership.group, self._clock.now()
        if group is not None and term == group.term and now - self._committed_at >= self._timeout_s:
            self._committed, self._committed_at = index, now

    @property
    def entries_behind(self) -> int:
        """How many committed entries the local voter lacks. It is 0 if it has had no disk space for them."""
        group = self._handle.leadership.group
        if not self._committed or group is None or not group.is_voter or group.leader or group.follower.is_behind:
            return 0
        return max(0, self._committed - group.applied)

    def tick(self, now: float) -> None:
        if self._replica_has_leader():
            self._seen_at = now
        elif self._needs_probe() and not self._is_probing and now - self._probed_at >= self._timeout_s:
            self._probed_at, self._is_probing = now, True
            self._handle.query(barrier_read(), self._on_probe_reply)

    def _on_probe_reply(self, value: Reply) -> None:
        self._is_probing = False
        if errors.failure_of(value) is not errors.Failure.UNAVAILABLE:
            self._seen_at = self._clock.now()

    def problem(self, now: float) -> str | None:
        if reason := self._check_links():
            return reason
        if self._replica_has_leader():
            self._seen_at = now
        if now - self._seen_at < GRACE_TIMEOUTS * self._timeout_s:
            return None
        if (group := self._handle.leadership.group) is not None and group.leader and group.applied < group.commit:
            return f"applying the log of shard {self.shard.id} ({group.commit - group.applied} entries left)"
        return f"no contact with a leader of shard {self.shard.id}"

    @property
    def is_leader(self) -> bool:
        """Whether the local replica is an established leader, and is not being removed."""
        group = self._handle.leadership.group
        return group is not None and group.leader and group.readable and self._node in self.shard.replicas

    @property
    def is_refilling(self) -> bool:
        """Whether the local replica has yet to regain its data and its vote, so that the shard lacks redundancy.

        Always false for a shard with a single voter, which has no redundancy to protect. After disaster recovery, every
        node may be copying the data of such a shard, and must still become ready so that clients can reach it.
        """
        group = self._handle.leadership.group
        return not is_voting(group) and (group is None or len(group.configuration.voters) != 1)

    def _check_links(self) -> str | None:
        """Returns why the node is not ready if it can reach neither the leader nor a majority of replicas, else None.

        Losing both also ends the grace period: a node without a replica only guesses the leader, and its next guess
        must not make it ready without new evidence.
        """
        shard, leader = self.shard, self._handle.leadership.leader()
        reachable = sum(name == self._node or name in self._links for name in shard.replicas)
        if 2 * reachable > len(shard.replicas) or (leader is not None and leader[0] in self._links):
            return None
        self._seen_at = NEVER
        return f"cut off from the majority of shard {shard.id}: reaches {reachable} of {len(shard.replicas)} replicas"

    def _replica_has_leader(self) -> bool:
        group = self._handle.leadership.group
        if group is None or group.is_learner or not self._handle.leadership.follows_log:
            return False
        if group.leader:
            return group.readable
        return group.leader_id in self._links and group.elections.prevotes is None

    def _needs_probe(self) -> bool:
        """Whether this node must probe the leader, because it has no voting replica with an election timer."""
        group = self._handle.leadership.group
        if group is None or not self._handle.leadership.follows_log:
            return True
        return group.is_learner and group.leader_id is not None


class Readiness:
    """The readiness of one node.

    Args:
        handles: indexed by shard number.
        access: the ACL users, which the node must have received before it is ready.
        links: the ids of the nodes to which there is a link; a live view.

    Attributes:
        phase: "starting" or "stopping", set by the node; None in between.
        has_been_ready: the node has been ready at a tick.
    """

    def __init__(
        self,
        config: Config,
        shards: Sequence[Shard],
        handles: Sequence[ShardHandle],
        links: Container[str],
        access: Access,
        clock: Clock,
    ) -> None:
        self.phase: str | None = "starting"
        self._access = access
        self._clock = clock
        self._node = config.node
        self.has_been_ready = False
        self._own_shards = tuple(shard.id for shard in shards if config.node in shard.replicas)
        self._handles = handles
        self._links = links
        self._timeout_s = config.election_timeout_ms / 1000
        self._contacts = {shard.id: self._new_contact(shard) for shard in shards}

    def _new_contact(self, shard: Shard) -> _LeaderContact:
        return _LeaderContact(shard, self._handles[shard.id], self._node, self._links, self._timeout_s, self._clock)

    def follow(self, cluster_map: ClusterMap) -> None:
        """Adopts the shards and replicas of `cluster_map`.

        A shard without slots is tracked too, so that there is evidence of its leader when it gets its first slots.
        """
        self._own_shards = cluster_map.established_shards(self._node)
        contacts = {}
        for shard in cluster_map.topology.live_shards:
            contacts[shard.id] = self._contacts.get(shard.id) or self._new_contact(shard)
            contacts[shard.id].shard = shard
        self._contacts = contacts

    def tick(self) -> None:
        """Collects evidence of leaders; to be called about ten times per second."""
        now = self._clock.now()
        for contact in self._contacts.values():
            contact.tick(now)
        if not self.has_been_ready:
            self.has_been_ready = self.problem() is None

    def note_commit(self, shard: int, term: int, index: int) -> None:
        """Records the commit index in a leader's message. Only a node that has not been ready yet needs it."""
        if shard in self._contacts:
            self._contacts[shard].note_commit(term, index)

    @property
    def defers_to_healthy_node(self) -> bool:
        """Whether this node is degraded and leaves its roles to a healthy one."""
        return any(handle.admission.is_waived for handle in self._handles)

    @property
    def leads_shard(self) -> bool:
        """Whether this node leads a shard that owns slots."""
        return any(contact.is_leader for contact in self._contacts.values() if contact.shard.tokens)

    @property
    def attracts_clients(self) -> bool:
        """Whether a load balancer should prefer this node: it leads a shard, or is one of several preferred leaders.

        Leaders follow clients. If clients went only to current leaders, a node that led all shards for a moment, as in
        a rolling restart, would get all clients, and so keep all shards for as long as the load lasts.
        """
        preferred = {contact.shard.replicas[0] for contact in self._contacts.values() if contact.shard.tokens}
        return self.leads_shard or (len(preferred) > 1 and self._node in preferred)

    def problem(self) -> str | None:
        """Returns why the node is not ready, or None if it is."""
        if self.phase is not None:
            return self.phase
        if self._access.is_unreadable:
            return "the stored users are unreadable: see users_not_understood in the log"
        now = self._clock.now()
        contacts = [contact for contact in self._contacts.values() if contact.shard.tokens]
        for contact in contacts:
            if reason := contact.problem(now):
                return reason + self._awaited_nodes()
        if not self._access.known:
            return "starting: waiting for the cluster's ACL users" + self._awaited_nodes()
        for contact in () if self.has_been_ready else contacts:
            if contact.shard.id in self._own_shards and contact.is_refilling:
                return f"starting: the replica of shard {contact.shard.id} is being refilled"
            if count := contact.entries_behind:
                return f"starting: the replica of shard {contact.shard.id} is catching up ({count} entries behind)"
        return None

    def _awaited_nodes(self) -> str:
        """Names the replicas that are not connected, but only while nobody can log in and find them in INFO."""
        if self._access.known:
            return ""
        replicas = {name for contact in self._contacts.values() for name in contact.shard.replicas}
        missing = sorted(name for name in replicas if name != self._node and name not in self._links)
        return f"; start or reconnect {', '.join(missing)}" if missing else ""
