"""Logs the shards that have had no reachable majority for a while, why their nodes are unreachable, and the remedy.

`respkv recover` is the offline command that rebuilds a cluster from its surviving data directories. It may lose
writes, so it is suggested last, and only if the loss of machines would explain the failures.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import structlog

from respkv.cluster.topology import Topology
from respkv.peers.link_failures import Failure
from respkv.raft.group import Group
from respkv.tunables import Tunables

log = structlog.get_logger()

REPEAT_S: Final = 300.0
_UNKNOWN: Final = Failure("not connected", may_be_lost=True)
_RECONNECT: Final = "start or reconnect the unreachable nodes"
_RECOVER: Final = (
    "if the nodes are lost for good, stop the surviving nodes and run `respkv recover`, which may lose acknowledged"
    " writes"
)


class MajorityLog:
    """Logs the event `no_majority` for any shard, including those without a replica on the local node, `node`."""

    def __init__(self, node: str, tunables: Tunables) -> None:
        self._first_s = tunables.no_majority_log_after_s
        self._node = node
        self._due_at: float | None = None

    def poll(
        self,
        topology: Topology,
        groups: Mapping[int, Group],
        peers: Collection[str],
        failures: Mapping[str, Failure],
        now: float,
    ) -> None:
        """Checks whether a majority of each shard's Raft voters is reachable. Call it about once a second.

        `groups` holds this node's Raft groups by shard, `peers` the ids of the connected nodes, and `failures` why
        others are not connected.
        """
        shards, may_be_lost = [], False
        unreachable: dict[str, Failure] = {}
        for shard in topology.owning_shards:
            group = groups.get(shard.id)
            voters = (group.configuration.voters if group is not None else None) or shard.replicas
            missing = {
                node: failures.get(node, _UNKNOWN) for node in voters if node != self._node and node not in peers
            }
            if 2 * len(missing) >= len(voters):
                shards.append(shard.id)
                unreachable |= missing
                may_be_lost |= 2 * sum(failure.may_be_lost for failure in missing.values()) >= len(voters)
        if not shards:
            self._due_at = None
        elif self._due_at is None:
            self._due_at = now + self._first_s
        elif now >= self._due_at:
            self._due_at = now + REPEAT_S
            _log(shards, dict(sorted(unreachable.items())), may_be_lost=may_be_lost)


def _log(shards: list[int], unreachable: dict[str, Failure], *, may_be_lost: bool) -> None:
    remedies = dict.fromkeys(failure.remedy or _RECONNECT for failure in unreachable.values())
    log.error(
        "no_majority",
        shards=shards,
        unreachable=list(unreachable),
        reason="; ".join(f"{node}: {failure.reason}" for node, failure in unreachable.items()),
        remedy="; ".join([*remedies, _RECOVER] if may_be_lost else remedies),
    )
