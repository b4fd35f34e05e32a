"""Readiness: whether this node can serve commands for every shard, and the reason if it cannot.

A node is ready when it has started, is not stopping, and is in contact with a leader of each shard. A leader steps down
when no majority answers it, so contact with a leader implies a majority. The evidence depends on the node's role:

| role in the shard     | evidence of a leader                                                    |
| --------------------- | ----------------------------------------------------------------------- |
| leader                | it has committed an entry of its term and has not stepped down          |
| follower              | it has a link to the leader and its election timer has not expired      |
| learner, or none      | the leader has answered a read that this node forwards periodically     |

A shard may be without a leader for `GRACE_TIMEOUTS` election timeouts before the node reports it. Commands wait for the
election meanwhile, and a load balancer must not drop every node because one leader failed. There is no grace period
when the node has no link to a majority of the replicas, because no election can help then.

A node that refuses writes because its disk or memory is full is still ready: it serves reads and deletes.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from respkv import errors
from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.raft.clock import NEVER, Clock
from respkv.reply import Reply, RespError
from respkv.server.auth.access import Access
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batcher import DiscardingCaller

GRACE_TIMEOUTS: Final = 4  # two elections at the longest randomized timeout
_CLUSTER_DOWN: Final = errors.cluster_down().text.partition(" ")[0]


class _LeaderContact(DiscardingCaller):
    """Tracks when this node last had evidence of one shard's leader. It is the caller of its own probe reads."""

    def __init__(self, shard: Shard, handle: ShardHandle, node: str, links: Container[str], timeout_s: float) -> None:
        super().__init__()
        self._shard = shard
        self._handle = handle
        self._node = node
        self._links = links
        self._timeout_s = timeout_s
        self._seen_at = self._probed_at = NEVER

    def tick(self, now: float) -> None:
        if self._replica_has_leader():
            self._seen_at = now
        elif self._needs_probe() and not self.pending and now - self._probed_at >= self._timeout_s:
            self._probed_at = now
            self._handle.read(self, 0, [b"DBSIZE"])

    def put(self, token: int, value: Reply) -> None:
        if not (isinstance(value, RespError) and value.text.startswith(_CLUSTER_DOWN)):
            self._seen_at = Clock.now()

    def problem(self, now: float) -> str | None:
        if reason := self._check_links():
            return reason
        if self._replica_has_leader():
            self._seen_at = now
        if now - self._seen_at < GRACE_TIMEOUTS * self._timeout_s:
            return None
        return f"no contact with a leader of shard {self._shard.id}"

    def _check_links(self) -> str | None:
        """Returns the reason if there is a link neither to the leader nor to a majority, and ends the grace period.

        A node without a replica only guesses the leader. Its next guess must not make it ready without new evidence.
        """
        shard, leader = self._shard, self._handle.leader()
        reachable = sum(name == self._node or name in self._links for name in shard.replicas)
        if 2 * reachable > len(shard.replicas) or (leader is not None and leader[0] in self._links):
            return None
        self._seen_at = NEVER
        return f"cut off from the majority of shard {shard.id}: reaches {reachable} of {len(shard.replicas)} replicas"

    def _replica_has_leader(self) -> bool:
        group = self._handle.group
        if group is None or not group.votes:
            return False
        if group.leader:
            return group.readable
        return group.leader_id in self._links and group.elections.prevotes is None

    def _needs_probe(self) -> bool:
        """Only voters run an election timer, so other nodes have to ask the leader."""
        group = self._handle.group
        return group is None or (not group.votes and group.leader_id is not None)


class Readiness:
    """The readiness of one node.

    Args:
        links: the ids of the nodes to which there is a link; a live view.

    Attributes:
        phase: "starting" or "stopping", set by the node; None in between.
    """

    def __init__(
        self,
        config: Config,
        shards: Sequence[Shard],
        handles: Sequence[ShardHandle],
        links: Container[str],
        access: Access,
    ) -> None:
        self.phase: str | None = "starting"
        self._access = access
        timeout_s = config.election_timeout_ms / 1000
        self._contacts = [_LeaderContact(shard, handles[shard.id], config.node, links, timeout_s) for shard in shards]

    def tick(self) -> None:
        """Collects evidence of leaders; to be called about ten times per second."""
        now = Clock.now()
        for contact in self._contacts:
            contact.tick(now)

    def problem(self) -> str | None:
        """Returns why the node is not ready, or None if it is."""
        if self.phase is not None:
            return self.phase
        now = Clock.now()
        for contact in self._contacts:
            if reason := contact.problem(now):
                return reason
        return None if self._access.known else "starting: waiting for the cluster's ACL users"
