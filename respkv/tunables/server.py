"""The tunables of the server and the node."""

from __future__ import annotations

from respkv.tunables.shard import ShardTunables


class ServerTunables(ShardTunables, frozen=True, kw_only=True):
    wait_for_members_s: float = 2.5
    """How long a single node without data waits to be dialed (`respkv.node.standalone`): two redials of a member."""
    no_majority_log_after_s: float = 15.0
    """The time without a majority before `no_majority` is first logged. It is longer than an ordinary restart."""
    journal_idle_after_s: float = 15.0
    journal_idle_bytes: int = 256 << 10
    """A journal is idle if at most this was written in `journal_idle_after_s`, so occasional writes do not count."""
    reply_memory_bytes: int = 1 << 30
    """The limit on the undelivered replies of all clients together, unless `maxmemory-clients` is higher."""
    peer_response_timeout_s: float = 0.5
    """After this time, PUBLISH and PUBSUB omit the subscribers of a peer that has not responded."""
    tracking_ready_timeout_s: float = 0.5
    """After this time, CLIENT TRACKING replies without having heard from every leader. A full invalidation follows."""
    tracking_silence_s: float = 1.5
    """Tracking clients get a full invalidation when a shard's leader has sent nothing for this long."""
    acks_timeout_s: float = 0.5
    """After this time, WAIT counts no followers for a leader that has not responded, and asks again."""
    cross_shard_retry_s: float = 0.05
    """The pause before a transaction is resubmitted because one of its shards is unavailable."""
    handover_first_limit_s: float = 0.25
    """How long the gates may stay closed before a handover starts. Each retry doubles it, up to the cluster timeout."""
