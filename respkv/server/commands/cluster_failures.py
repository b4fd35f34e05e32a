"""Tells a failed node from one that only this node cannot reach, for CLUSTER NODES.

A node without a link to this one is *suspected* (Redis's `fail?`) until it counts as *failed* (`fail`). That takes a
majority which reports it unreachable, and no connected peer that still reaches it. So neither a single broken link nor
the minority side of a partition makes a running node appear failed.
"""

from __future__ import annotations

from collections.abc import Collection

from respkv.cluster.reports import ReportView
from respkv.server.routing import SlotRouter


def failed_nodes(router: SlotRouter, view: ReportView) -> set[str]:
    """Returns the ids of the failed nodes."""
    members = [node.id for node in router.topology.nodes]
    peers = [name for name in view.reports if name != router.node and router.is_reachable(name)]
    reporters = {router.node, *peers}

    def is_majority_of(nodes: Collection[str]) -> bool:
        return 2 * len(reporters.intersection(nodes)) > len(nodes)

    # A minority of the nodes can serve all keys if the others hold few replicas.
    if not (is_majority_of(members) or all(is_majority_of(shard.replicas) for shard in router.topology.owning_shards)):
        return set()
    unreachable = {name for name in members if not router.is_reachable(name)}
    return unreachable.intersection(*(view.reports[peer].unreachable for peer in peers))
