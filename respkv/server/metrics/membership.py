"""The Prometheus metrics of the cluster's membership. Every node reports all members and shards, as it sees them.

The label for a node id is `member`, because Kubernetes service discovery commonly sets `node` itself.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.control.status import ClusterStatus, MemberStatus, ShardStatus
from respkv.server.metrics.prometheus import Gauge, Labelled

_Gauge = Gauge[ClusterStatus]


def _by_member(name: str, about: str, read: Callable[[ClusterStatus, MemberStatus], int]) -> _Gauge:
    return Gauge(name, about, lambda status: {(each.id,): read(status, each) for each in status.nodes}, ("member",))


def _by_shard(name: str, about: str, read: Callable[[ClusterStatus, ShardStatus], int]) -> _Gauge:
    return Gauge(
        name, about, lambda status: {(str(each.id),): read(status, each) for each in status.shards}, ("shard",)
    )


def _change_info(status: ClusterStatus) -> Labelled:
    change = status.change
    return {} if change is None else {(str(change.id), change.title, change.waiting_for): 1}


MEMBERSHIP_GAUGES: Final[tuple[_Gauge, ...]] = (
    Gauge("cluster_version", "The cluster version.", lambda status: status.version),
    Gauge(
        "cluster_upgrade_due",
        "1 if every node supports a later cluster version, which `respkv change upgrade` activates.",
        lambda status: int(status.is_upgrade_due),
    ),
    Gauge("cluster_members", "Nodes in the cluster map.", lambda status: len(status.nodes)),
    Gauge(
        "member_info",
        "Always 1; the labels hold the member's client address and zone.",
        lambda status: {(each.id, each.address, each.zone): 1 for each in status.nodes},
        ("member", "address", "zone"),
    ),
    _by_member("member_up", "1 if the member is this node or is connected to it.", lambda _, node: int(node.is_alive)),
    Gauge(
        "member_down_since_timestamp_seconds",
        "Unix time at which a member that is down disconnected, or else at which this node started.",
        lambda status: {(each.id,): each.since_ms / 1000 for each in status.nodes if not each.is_alive},
        ("member",),
    ),
    _by_member(
        "member_replicas",
        "Replicas that the member holds, voting or not.",
        lambda status, node: sum(node.id in shard.voters + shard.non_voters for shard in status.shards),
    ),
    _by_shard("shard_voters", "Voters in the shard's Raft configuration.", lambda _, shard: len(shard.voters)),
    _by_shard("shard_voters_up", "Voters that are this node or are connected to it.", ClusterStatus.voters_up),
    _by_shard(
        "shard_non_voters", "New replicas that are catching up and do not vote.", lambda _, shard: len(shard.non_voters)
    ),
    _by_shard(
        "shard_has_majority",
        "1 if a majority of the voters are this node or are connected to it.",
        lambda status, shard: int(status.has_majority(shard)),
    ),
    Gauge("change_running", "1 while a membership change runs.", lambda status: int(status.change is not None)),
    Gauge(
        "change_progress_ratio",
        "Progress of the running change, from 0 to 1; absent if there is none.",
        lambda status: {} if status.change is None else {(): status.change.percent / 100},
    ),
    Gauge(
        "change_info",
        "1 for the running change; the labels hold its title and what it waits for.",
        _change_info,
        ("id", "title", "waiting_for"),
    ),
)
