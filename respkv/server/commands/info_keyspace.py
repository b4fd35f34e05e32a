"""The INFO section `keyspace`. Programs count keys with it, so it is a read, which each shard's leader answers.

In the standalone view it covers all shards. In the cluster view it covers those that the node leads, so that the counts
of all masters add up, or else those that it has a replica of.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import chain

from respkv.keyspace.key_counts import KeyCounts, count_keys
from respkv.replies import errors
from respkv.server.dispatch.call import Call, ScriptCall
from respkv.server.dispatch.multi_step import MultiStepCall, Steps, first_error
from respkv.server.dispatch.shards import entrance
from respkv.server.metrics.sources import MetricSources
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.operations import COUNT_OP, COUNT_SINCE_PROTOCOL, barrier_read


def have_leaders(call: Call, sources: MetricSources) -> bool:
    """Whether this node can reach the leader of every shard that the section covers."""
    router = sources.router
    return all(router.reachable_leader(router.topology.shards[each.shard]) for each in _covered(call, sources))


def ask_leaders(call: MultiStepCall, sources: MetricSources) -> Steps[dict[str, str]]:
    """Returns the fields of the section. Raises the RespError of a shard that is unavailable."""
    are_counted = _can_leaders_count(sources)
    read = [COUNT_OP] if are_counted else barrier_read()
    replies = yield call.gather([(entrance(call, each), read) for each in _covered(call, sources)])
    yield from call.proceed()
    if failure := first_error(replies):
        raise failure
    return _fields(replies) if are_counted else count_locally(call, sources)


def _can_leaders_count(sources: MetricSources) -> bool:
    """An older peer would close the link."""
    return all(link.greeting.protocol >= COUNT_SINCE_PROTOCOL for link in sources.peers.links.values())


def count_locally(call: Call, sources: MetricSources) -> dict[str, str]:
    """Returns the fields of the section from this node's replicas. Raises RespError for a cross-shard script."""
    if isinstance(call, ScriptCall) and sources.router.only_handle is None:
        raise errors.generic("with several shards, a script cannot use INFO keyspace")
    covered = _covered(call, sources)
    machines = [replica.machine for replica in sources.replicas if replica.handle in covered]
    for machine in machines:
        machine.update_read_time()
    return _fields(count_keys(machine.db) for machine in machines)


def _covered(call: Call, sources: MetricSources) -> list[ShardHandle]:
    if not call.session.cluster_view:
        return sources.router.owning_handles
    held = [replica.handle for replica in sources.replicas]
    return [handle for handle in held if handle.leadership.leads] or held


def _fields(shards: Iterable[KeyCounts]) -> dict[str, str]:
    totals: defaultdict[int, tuple[int, int, int]] = defaultdict(lambda: (0, 0, 0))
    for number, keys, expires, ttl_ms in chain.from_iterable(shards):
        all_keys, all_expires, all_ttl_ms = totals[number]
        totals[number] = all_keys + keys, all_expires + expires, all_ttl_ms + expires * ttl_ms
    return {
        f"db{number}": f"keys={keys},expires={min(expires, keys)},avg_ttl={ttl_ms // max(1, expires)}"
        for number, (keys, expires, ttl_ms) in sorted(totals.items())
    }
