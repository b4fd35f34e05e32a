"""How the nodes of a new or upgraded cluster agree on its id.

The node with the lowest node id generates the cluster id when all others are connected and have none. A node without an
id adopts the one that more than half of the other nodes have. Once all other nodes have sent their claims, it also
adopts an id that only some of them have, provided that none has a different one. The id in a committed cluster map
overrides these rules.

The id of a cluster that began with empty directories ends with the time of its founding, by which
`respkv.node.identity.refounding` tells the newer of two clusters. Nodes otherwise treat ids as opaque.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from respkv.node.identity import claims, manifest
from respkv.node.identity.claims import Claim, State
from respkv.node.identity.manifest import Manifest

_DATED: Final = re.compile(r"[0-9a-f]{24}([0-9a-f]{12})")


def generate(founder: Manifest, unix_ms: int) -> str:
    """Returns the id of a cluster founded at `unix_ms`. `founder` is the manifest of the node that generates it."""
    has_older_data = not founder.replaces or bool(founder.restored_from)
    return manifest.new_id() + ("" if has_older_data else f"{unix_ms:012x}")


def founded_ms(cluster: str) -> int:
    """Returns the Unix time at which the cluster with this id was founded, or 0 if the id does not record it."""
    dated = _DATED.fullmatch(cluster)
    return 0 if dated is None else int(dated[1], 16)


def is_newer(cluster: str, other: str) -> bool:
    """Whether `cluster` is known to have been founded after `other`. An id without a time counts as the oldest."""
    return founded_ms(cluster) > founded_ms(other)


def choose(exchanged: Iterable[tuple[Claim, Claim]], peer_count: int, stored: Manifest, unix_ms: int) -> str | None:
    """Returns the cluster id that a node without one should store, or None if it has to wait.

    Args:
        exchanged: for each connected peer, the claim that this node sent and the one that it received.
        peer_count: the number of other members, connected or not.
        stored: this node's manifest.
        unix_ms: the current time.
    """
    ids = [peer.cluster for own, peer in exchanged if peer.state is State.MEMBER and _are_compatible(own, peer)]
    counts = Counter(filter(None, ids))
    has_all_claims = len(ids) == peer_count
    if not counts:
        return generate(stored, unix_ms) if has_all_claims and stored.node == stored.members[0] else None
    [(cluster, nodes)] = counts.most_common(1)
    return cluster if 2 * nodes > peer_count or (has_all_claims and len(counts) == 1) else None


def _are_compatible(one: Claim, other: Claim) -> bool:
    return not (claims.fork(one, other) or claims.outdated(one, other) or claims.outdated(other, one))
