"""The structs that `respkv status --json` prints, whose fields are a stable interface (docs/reference/status.md).

A field is None if no node reports it.
"""

from __future__ import annotations

from typing import Literal

import msgspec

NodeState = Literal["up", "degraded", "not ready", "refuses", "unreachable", "down"]


class NodeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """One node and its state.

    `client_address` is the `host:port` at which it acts as a standalone Redis server. If there are several nodes,
    `address` is the one for Redis Cluster clients. The state `refuses` means that it replied with an error, such as
    NOAUTH, and `unreachable` that it is connected to its peers but could not be queried.
    `degraded` says which resources it is short of.
    """

    node: str
    address: str
    client_address: str | None
    zone: str | None
    state: NodeState
    error: str | None
    not_ready: str | None
    degraded: str | None
    disk_free_bytes: int | None
    release: str | None


class ReplicaSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A replica on a node that responded. `lag` is the number of committed Raft log entries that it has not applied."""

    node: str
    role: str
    term: int
    commit: int
    applied: int
    lag: int
    keys: int
    bytes: int


class ShardSummary(msgspec.Struct, frozen=True, kw_only=True):
    """One shard.

    Attributes:
        target: the nodes that the cluster map assigns to it, which differ from `voters` during a change.
        failures_tolerated: how many more voters may fail before it loses its majority, or has to wait for one that is
            catching up.
        slots: the number of hash slots that it owns.
        commands: a counter of the commands that the leader has received. It is comparable only under the same leader.
        keys, bytes: the leader's key count and data size, or else those of the most up-to-date replica.
        max_lag: the largest number of committed Raft log entries that any voter has not applied.
        catching_up: the nodes that responded and should count toward its majority, but could not do so now.
        prepared_ms: for how long the leader has awaited the outcome of a cross-shard transaction; 0 if it awaits none.
        time_ahead_ms: how far shard time is ahead of the time of day, on the leader or else another replica.
    """

    shard: int
    leader: str | None
    voters: tuple[str, ...] | None
    non_voters: tuple[str, ...] | None
    target: tuple[str, ...] | None
    has_majority: bool | None
    failures_tolerated: int | None
    slots: int | None
    commands: int | None
    keys: int | None
    bytes: int | None
    max_lag: int | None
    catching_up: tuple[str, ...]
    prepared_ms: int | None
    time_ahead_ms: int | None
    replicas: tuple[ReplicaSummary, ...]


class ClusterSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's identity and versions.

    `id` is the option `cluster.id`. `history_id` is the random cluster id stored in the data directories, or None if
    unknown. `version` selects the peer messages and file formats in use, and `revision` is that of the cluster map.
    """

    id: str
    history_id: str | None
    version: int
    upgrade_due: bool
    revision: int
    removed: tuple[str, ...]


class ChangeSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The running change.

    Attributes:
        slots, slots_moved: the number of hash slots that it moves between shards, and how many have moved.
        blocked_by: the missing majority or lack of room that stops it from moving slots; otherwise empty.
        progress: one line of text with its current step, its percentage and what it waits for.
    """

    id: int
    title: str
    is_cancelled: bool
    steps: int
    steps_done: int
    shard: int | None
    percent: int
    waiting_for: str
    slots: int
    slots_moved: int
    blocked_by: str
    progress: str


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Continuous backup, as the archivers have reported it to the nodes.

    Attributes:
        restorable_time: the Unix time of the newest restorable point; None if there is none.
        restorable_age_seconds: the age of that point, or else the time since the first report.
        report_age_seconds: the time since the last report.
        problem: why the archiver is failing, according to that report.
        description: one line of text with the age of the point.
    """

    restorable_time: int | None
    restorable_age_seconds: int
    report_age_seconds: int
    problem: str | None
    description: str


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The whole cluster.

    Attributes:
        healthy: every node in `nodes` is up, not degraded, below `maxclients` and connected to the cluster, every shard
            has a leader, no key is lost, no long script blocks writes, no node has paused all commands, and no replica
            is catching up, or is known to differ or to be corrupt.
        cluster: None if no respkv node responded.
        backup: None if no node that responded has a report from an archiver.
        sentinel_master: the node that most Sentinel ports name; None if none names one.
        down_since: the members that neither responded nor are connected to one that did, each with the earliest Unix
            time since which a responding node has had no connection to it.
        notes: explanations of the leader placement, which is working as intended.
    """

    healthy: bool
    cluster: ClusterSummary | None
    change: ChangeSummary | None
    backup: BackupSummary | None
    sentinel_master: str | None
    nodes: tuple[NodeSummary, ...]
    down_since: dict[str, int]
    shards: tuple[ShardSummary, ...]
    notes: tuple[str, ...]
    warnings: tuple[str, ...]
