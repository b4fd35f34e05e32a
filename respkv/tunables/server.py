"""The tunables of the server and the node."""

from __future__ import annotations

from respkv.tunables.shard import ShardTunables


class ServerTunables(ShardTunables, frozen=True, kw_only=True):
    pass
