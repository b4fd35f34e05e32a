"""How many failures the shards still tolerate, and what becomes of the replicas on the nodes that are down."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from respkv.admin.summary.document import ShardSummary
from respkv.control.status import ClusterStatus
from respkv.text.printable import counted, printable


def failures_tolerated(voters: Sequence[str], unavailable: Collection[str]) -> int:
    return max(0, sum(name not in unavailable for name in voters) - (len(voters) // 2 + 1))


def down_nodes(shards: Sequence[ShardSummary], down: Collection[str], views: Sequence[ClusterStatus]) -> list[str]:
    """Returns the warnings about the nodes `down`. `views` starts with the best informed node's."""
    by_count: dict[int, list[str]] = {}
    for shard in shards:
        if shard.has_majority and shard.failures_tolerated is not None:
            by_count.setdefault(shard.failures_tolerated, []).append(str(shard.shard))
    warnings = []
    if by_count and any(name in down for shard in shards for name in shard.voters or ()):
        tolerances = "; ".join(_tolerance(numbers, count) for count, numbers in sorted(by_count.items()))
        warnings.append(f"with {', '.join(down)} down, {tolerances}")
    if all(shard.has_majority is not False for shard in shards):  # a lost majority has its own remedy
        outlooks = {each.id: each.outlook for view in reversed(views) for each in view.nodes if each.outlook}
        warnings += dict.fromkeys(printable(outlooks[name]) for name in down if name in outlooks)
    return warnings


def _tolerance(shards: Sequence[str], count: int) -> str:
    subject = f"shard {shards[0]} tolerates" if len(shards) == 1 else f"shards {', '.join(shards)} tolerate"
    return f"{subject} {counted(count, 'further failure') if count else 'no further failure'}"
