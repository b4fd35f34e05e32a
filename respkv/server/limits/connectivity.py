"""Keeps leaders on the best-connected nodes while some links are down.

Messages are not relayed, so a leader serves only the nodes that it is connected to. Each node reports the members that
it cannot reach. Two rules follow, and both compare another node with the current leader:

1. Leader placement skips a node that lacks a link which the leader has.
2. Shard 0's leader needs the leaders of all other shards. If it has not reached one for `UNREACHABLE_S`, it transfers
   leadership to a node that has all of its links, and also one to a replica of that shard.

No such transfer loses a link, and those of rule 2 gain one, so leadership settles. A shard that is simply down causes
no transfer.

Releases up to 0.3.0 do not report their links. Such a link counts as up unless its other end reports it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from respkv.cluster.map_store import MapStore
from respkv.cluster.reports import Report, ReportView
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD
from respkv.shard.replica.replica import Replica
from respkv.system.clock import Clock

UNREACHABLE_S: Final = 2.0  # longer than an ordinary failover


class Connectivity:
    """Applies the module's rules to the `replicas` of the node `node`."""

    def __init__(self, node: str, replicas: Mapping[int, Replica], maps: MapStore, clock: Clock) -> None:
        self._node = node
        self._replicas = replicas
        self._maps = maps
        self._now = clock.now
        self._unreachable_since: dict[int, float] = {}  # by shard, while this node leads shard 0

    def extend_report(self, report: Report, view: ReportView) -> Report:
        """Adds the members that this node cannot reach to its report.

        While rule 2 would take shard 0 away from this node, the report also lists that shard as unready. That is how a
        leader of release 0.3.0, which does not know rule 1, learns to keep it.
        """
        unready = (*report.unready, COORDINATOR_SHARD) if self._unreachable_shards(view) else report.unready
        return replace(report, unreachable=self._unreachable_nodes(view), unready=unready)

    def tick(self, view: ReportView) -> None:
        """Applies the rules to the latest reports. Call it about ten times per second."""
        worse_connected = self._worse_connected(view)
        for replica in self._replicas.values():
            replica.transfers.worse_connected = worse_connected
        home, now = self._replicas.get(COORDINATOR_SHARD), self._now()
        if home is None or not home.group.leader:
            self._unreachable_since = {}
            return
        shards = self._unreachable_shards(view)
        self._unreachable_since = {shard: self._unreachable_since.get(shard, now) for shard in shards}
        for shard, candidates in shards.items():
            if now - self._unreachable_since[shard] >= UNREACHABLE_S:
                home.transfers.leave_cut_off_node(shard, candidates)

    def _unreachable_nodes(self, view: ReportView) -> tuple[str, ...]:
        return tuple(node for node in self._maps.current.node_ids if not view.is_alive(node))

    def _worse_connected(self, view: ReportView) -> set[str]:
        """Returns both ends of each link that is down between two nodes that this node reaches."""
        links = [(node, other) for node, report in view.reports.items() for other in report.unreachable]
        return {end for link in links if self._node not in link and view.is_alive(link[1]) for end in link}

    def _unreachable_shards(self, view: ReportView) -> dict[int, list[str]]:
        """Returns the shards other than 0 whose leader this node cannot reach although some peers may, with those."""
        unreachable, current = self._unreachable_nodes(view), self._maps.current
        if not unreachable:
            return {}
        peers = {node: set(report.unreachable) for node, report in view.reports.items() if node != self._node}
        shards = {}
        for shard in current.topology.live_shards:
            if shard.id != COORDINATOR_SHARD and shard.id not in view.leaders:
                # During a change, the leader need not be among the target replicas.
                suspects = {node for node in unreachable if node in shard.replicas or current.change is not None}
                if candidates := [node for node, lacks in peers.items() if suspects - lacks]:
                    shards[shard.id] = candidates
        return shards
