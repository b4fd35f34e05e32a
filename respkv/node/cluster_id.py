"""How the nodes of a new or upgraded cluster agree on its id.

The node with the lowest node id generates the cluster id when all others are connected and have none. A node without an
id adopts the one that more than half of the other nodes have. Once all other nodes have sent their claims, it also
adopts an id that only some of them have, provided that none has a different one. The id in a committed cluster map
overrides these rules.

A *claim* is the description of its data directory, including its cluster id, that a node sends to each peer. The
*cluster map* is the replicated record of the cluster's nodes and of each shard's replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from respkv.node import claims, manifest
from respkv.node.claims import Claim, State


def choose(exchanged: Iterable[tuple[Claim, Claim]], peer_count: int, *, is_first_node: bool) -> str | None:
    """Returns the cluster id that a node without one should store, or None if it has to wait.

    Args:
        exchanged: for each connected peer, the claim that this node sent and the one that it received.
        peer_count: the number of other members, connected or not.
        is_first_node: this node is the one that generates the id.
    """
    ids = [peer.cluster for own, peer in exchanged if peer.state is State.MEMBER and _are_compatible(own, peer)]
    counts = Counter(filter(None, ids))
    has_all_claims = len(ids) == peer_count
    if not counts:
        return manifest.new_id() if has_all_claims and is_first_node else None
    [(cluster, nodes)] = counts.most_common(1)
    return cluster if 2 * nodes > peer_count or (has_all_claims and len(counts) == 1) else None


def _are_compatible(one: Claim, other: Claim) -> bool:
    return not (claims.fork(one, other) or claims.outdated(one, other) or claims.outdated(other, one))
