"""The tunables of shards."""

from __future__ import annotations

from respkv.tunables.raft import RaftTunables


class ShardTunables(RaftTunables, frozen=True, kw_only=True):
    pass
