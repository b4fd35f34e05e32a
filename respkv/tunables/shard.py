"""The tunables of shards."""

from __future__ import annotations

from respkv.tunables.raft import RaftTunables


class ShardTunables(RaftTunables, frozen=True, kw_only=True):
    large_value_bytes: int = 1 << 20
    """A value of this size is never copied as a whole (`respkv.shard.protocol.large_values`)."""
    entry_replies_bytes_max: int = 64 << 10
    """Larger replies to a forwarded request are left out of its log entry."""
    slow_run_s: float = 0.05
    """After this long, a run leaves its remaining commands to the next entry if possible. Raft heartbeats are then sent
    before those commands execute."""
    slow_response_bytes: int = 32 << 20
    """Encoding a response of this size to a forwarded request blocks the event loop noticeably."""
    no_evidence_grace_s: float = 1.0
    """After one replica has reported that it cannot tell a request's outcome, the others have this long to tell it."""

    data_sync_every_s: float = 10.0
    data_sync_every_bytes: int = 8 << 20
    """Kept small so that each sync is short: clients wait for journal syncs, which go to the same disk."""
    members_connected_s: float = 10.0
    """An entry counts as stored by all members once they have all stayed connected for this long after it was
    replicated. A follower does not know the other members' match indexes, so it can only estimate this. The delay also
    allows for members that do not sync every write and may lose recent entries."""
    snapshot_verified_for_s: float = 5.0
    """How long after their verification the data files may be sent as a snapshot."""
    snapshot_catch_up_s: float = 30.0
    """How long after a snapshot transfer the log keeps the entries that the follower lacks."""

    placement_busy_per_s: float = 500
    """Below this command rate, leadership does not follow clients."""
    placement_sample_every_s: float = 1.0
    placement_quiet_s: float = 5.0
    """Leadership returns to the preferred replica after this long below `placement_busy_per_s`."""
    placement_backoff_s: float = 10.0
    """Leadership does not move to a node for this long after a transfer to or from it."""
    placement_tenure_min_s: float = 3.0
    """A leader keeps its role for at least this long."""

    cross_shard_settle_overdue_s: float = 2.0
    """A shard that has been prepared for this long is stalled, or its round is very large."""
    cross_shard_copy_bytes_max: int = 64 << 20
    """The limit on the values that one command may copy from other shards."""

    migration_part_rows: int = 512
    migration_large_key_bytes: int = 1 << 20
    """A larger key gets a part of its own or, if it is a string, one part per chunk."""
    migration_slow_part_bytes: int = 16 << 20
    """Reading or writing a part of this size may block the event loop for longer than a heartbeat."""
    migration_probed_pages_max: int = 1024
    """Page numbers up to this one are looked up one by one. Collections with higher ones need a scan of all pages."""
    migration_delete_keys: int = 512
    """A request that drops or purges keys deletes about this many."""
