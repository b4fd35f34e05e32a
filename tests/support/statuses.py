"""Builds `ClusterStatus` values for the tests of the monitoring tools."""

from __future__ import annotations

from typing import Any

from respkv.cluster.topology import Node
from respkv.control.status import ChangeStatus, ClusterStatus, MemberStatus, ShardStatus
from respkv.control.status_info import to_info

CHANGE = ChangeStatus(
    id=7,
    title="node replace n2 n4",
    is_cancelled=False,
    steps=2,
    steps_done=0,
    shard=0,
    percent=40,
    waiting_for="shard 0 has no leader (down: n2, n3)",
)


def member(number: int, host: str = "127.0.0.1", *, is_alive: bool = True, **changed: Any) -> MemberStatus:
    """Returns node `n<number>`, whose client port is 7000 + `number`."""
    node = Node(f"n{number}", host, 7000 + number, 8000 + number, 17000 + number)
    ports = {"port": node.port, "cluster_port": node.cluster_port, "peer_port": node.peer_port, "tls_port": 0}
    state = {"zone": host, "version": 2 if is_alive else None, "is_alive": is_alive, "since_ms": 1_700_000_000_000}
    return MemberStatus(id=node.id, address=node.address, host=host, **ports | state | changed)


def shard(number: int, voters: str, non_voters: str = "", **changed: Any) -> ShardStatus:
    """Returns a shard that its first voter leads. The node ids are separated by spaces."""
    voting, joining = tuple(voters.split()), tuple(non_voters.split())
    fields = {"leader": voting[0], "replicas": voting + joining} | changed
    return ShardStatus(id=number, voters=voting, non_voters=joining, **fields)


def status(nodes: list[MemberStatus], shards: list[ShardStatus], **changed: Any) -> ClusterStatus:
    fields = {"node": "n1", "revision": 9, "epoch": 3, "version": 2, "removed": (), "change": None} | changed
    return ClusterStatus(nodes=tuple(nodes), shards=tuple(shards), last_change=None, warnings=(), **fields)


def info_text(given: ClusterStatus) -> str:
    """Returns the lines of INFO that describe `given`."""
    fields = {"node": given.node, "epoch": given.epoch} | to_info(given)
    return "".join(f"{name}:{value}\r\n" for name, value in fields.items())
