"""Logs the lasting conditions that need an operator. The node polls each class about once a second."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import structlog

from respkv.cluster.topology import Topology
from respkv.constants.tunables import Tunables
from respkv.peers.link_failures import LinkFailure
from respkv.raft.group import Group

log = structlog.get_logger()

REPEAT_S: Final = 300.0
PREPARED_FIRST_S: Final = 5.0  # longer than an election in shard 0
_UNKNOWN: Final = LinkFailure("not connected", may_be_lost=True)
_RECONNECT: Final = "start or reconnect the unreachable nodes"
_RECOVER: Final = (
    "if the nodes are lost for good, stop the surviving nodes and run `respkv recover`, which may lose acknowledged"
    " writes"
)
_AWAIT_OUTCOME: Final = (
    "the shard accepts no writes until shard 0 reports the outcome of a cross-shard transaction; if shard 0 has no"
    " majority, start or reconnect its nodes"
)


class MajorityLog:
    """Logs `no_majority` for the shards that have had no reachable majority for a while, with the causes and remedies.

    That includes shards without a replica on the local node, `node`. `respkv recover` may lose writes, so it is
    suggested last, and only if the loss of machines would explain the failures.
    """

    def __init__(self, node: str, tunables: Tunables) -> None:
        self._first_s = tunables.no_majority_log_after_s
        self._node = node
        self._due_at: float | None = None

    def poll(
        self,
        topology: Topology,
        groups: Mapping[int, Group],
        peers: Collection[str],
        failures: Mapping[str, LinkFailure],
        now: float,
    ) -> None:
        """Checks whether a majority of each shard's Raft voters is reachable.

        `groups` holds this node's Raft groups by shard, `peers` the ids of the connected nodes, and `failures` why
        others are not connected.
        """
        shards, may_be_lost = [], False
        unreachable: dict[str, LinkFailure] = {}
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
            _log_no_majority(shards, dict(sorted(unreachable.items())), may_be_lost=may_be_lost)


def _log_no_majority(shards: list[int], unreachable: dict[str, LinkFailure], *, may_be_lost: bool) -> None:
    remedies = dict.fromkeys(failure.remedy or _RECONNECT for failure in unreachable.values())
    log.error(
        "no_majority",
        shards=shards,
        unreachable=list(unreachable),
        reason="; ".join(f"{node}: {failure.reason}" for node, failure in unreachable.items()),
        remedy="; ".join([*remedies, _RECOVER] if may_be_lost else remedies),
    )


class PreparedLog:
    """Logs `shard_awaiting_outcome` while a shard stays prepared and accepts no writes, then `shard_wait_ended`."""

    def __init__(self) -> None:
        self._logged_at_s: dict[int, float] = {}  # by shard: the length of its wait at the last event

    def poll(self, prepared_s: Mapping[int, float]) -> None:
        """Logs the events that are due.

        `prepared_s` gives, for each shard that this node leads, the number of seconds for which it has been prepared.
        """
        for shard, logged_at_s in list(self._logged_at_s.items()):
            if prepared_s.get(shard, 0.0) < logged_at_s:
                del self._logged_at_s[shard]
                log.info("shard_wait_ended", shard=shard, is_leader=shard in prepared_s)
        for shard, waited_s in prepared_s.items():
            due_s = self._logged_at_s[shard] + REPEAT_S if shard in self._logged_at_s else PREPARED_FIRST_S
            if waited_s >= due_s:
                self._logged_at_s[shard] = waited_s
                log.error("shard_awaiting_outcome", shard=shard, waited_s=int(waited_s), remedy=_AWAIT_OUTCOME)
