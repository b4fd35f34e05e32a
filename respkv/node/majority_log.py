"""Logs the shards that have had no reachable majority for a while, and points the operator to `respkv recover`.

`respkv recover` is the offline command that rebuilds a cluster from its surviving data directories.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import structlog

from respkv.cluster.topology import Topology
from respkv.raft.group import Group

log = structlog.get_logger()

FIRST_S: Final = 15.0  # longer than an ordinary restart
REPEAT_S: Final = 300.0
_REMEDY: Final = (
    "start or reconnect the unreachable nodes; if they are lost for good, stop the surviving nodes and run"
    " `respkv recover`, which may lose acknowledged writes"
)


class MajorityLog:
    """Logs the event `no_majority` for any shard, including those without a replica on the local node, `node`."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._due_at: float | None = None

    def poll(self, topology: Topology, groups: Mapping[int, Group], peers: Collection[str], now: float) -> None:
        """Checks whether a majority of each shard's Raft voters is reachable. Call it about once a second.

        `groups` holds this node's Raft groups by shard, and `peers` the ids of the connected nodes.
        """
        shards, unreachable = [], set()
        for shard in topology.owning_shards:
            group = groups.get(shard.id)
            voters = (group.configuration.voters if group is not None else None) or shard.replicas
            missing = [node for node in voters if node != self._node and node not in peers]
            if 2 * len(missing) >= len(voters):
                shards.append(shard.id)
                unreachable.update(missing)
        if not shards:
            self._due_at = None
        elif self._due_at is None:
            self._due_at = now + FIRST_S
        elif now >= self._due_at:
            self._due_at = now + REPEAT_S
            log.error("no_majority", shards=shards, unreachable=sorted(unreachable), remedy=_REMEDY)
