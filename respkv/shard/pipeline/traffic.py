"""Counts the commands that reach a shard on this node, for leader placement and to pace background jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from respkv.constants.tunables import Tunables
from respkv.shard.pipeline.jobs.background import Load
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.leading.round_load import RoundLoad
from respkv.system.clock import Clock


class Traffic:
    """The commands for one shard that `node` has received.

    Attributes:
        local: those of this node's clients since the last `take`, indexed by whether the client has the cluster view.
        forwarded: those that each other node has sent since the last `take`.
        rounds: the requests of cross-shard rounds.
        node_load: the rate of commands to all shards of the node.
    """

    def __init__(self, node: str, leadership: LeaderHint, clock: Clock, tunables: Tunables) -> None:
        self.local = [0, 0]
        self.forwarded: Counter[str] = Counter()
        self.rounds = RoundLoad(tunables)
        self.node_load = Load(clock)
        self._node = node
        self._leadership = leadership
        self._taken = 0  # the sum of what `take` has returned

    def take(self) -> Counter[str]:
        """Returns how many commands came through each node since the last call, to decide which node should lead.

        Redis Cluster clients connect to the leader wherever it is, so they count for the shard's preferred leader,
        which is its first replica.
        """
        counts = self.forwarded
        standalone, cluster_view = self.local
        counts[self._node] += standalone
        counts[self._leadership.replicas[0]] += cluster_view
        self.forwarded = Counter()
        self.local = [0, 0]
        self._taken += counts.total()
        return counts

    @property
    def total(self) -> int:
        """The number of commands since the node started."""
        return self._taken + sum(self.local) + self.forwarded.total()


def observe_load(shards: Sequence[Traffic]) -> None:
    """Tells the background jobs of all of this node's shards how busy it is. Call it on every tick."""
    commands = sum(traffic.total for traffic in shards)
    for traffic in shards:
        traffic.node_load.observe(commands)
