"""Tells the shards how many bytes of replies the node holds for a connection or for another node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from respkv.reply_limit import size_of
from respkv.server.session.bursts import undelivered_bytes
from respkv.shard.pipeline.backlog import Backlog

if TYPE_CHECKING:
    from respkv.cluster.peers import Peers
    from respkv.server.clients.connection import Connection


class NodeBacklog(Backlog):
    """The `Backlog` of a running node, shared by all its shards."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers

    def undelivered_bytes(self, client: Connection | str) -> int:
        if not isinstance(client, str):
            return undelivered_bytes(client)
        return self._peers.waiting_bytes(client) + sum(map(size_of, self._peers.queued(client)))

    def is_congested(self, client: Connection | str) -> bool:
        return not isinstance(client, str) and client.is_write_blocked
