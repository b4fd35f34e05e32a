"""ROLE, and the role that HELLO and INFO replication report.

In the standalone view, every node is a master without replicas, because it serves all keys. In the cluster view, a node
has the role and the replicas that CLUSTER NODES shows. INFO raft shows its Raft role in each shard.

A node that the Sentinel port lists as a replica says so in ROLE, which Sentinel clients check. Its INFO and HELLO
still say `master`, because some clients without Sentinel would refuse to write to it.
"""

from __future__ import annotations

from typing import Any

from respkv.commands.core.table import command
from respkv.replies.reply import Reply
from respkv.server.dispatch.call import Call
from respkv.server.identity.endpoints import Endpoints
from respkv.server.routing import SlotRouter
from respkv.server.session.session import Session


def master_of_this_node(session: Session, router: SlotRouter) -> str | None:
    """Returns the node whose replica this node is to a client, or None if it is a master."""
    return router.master_of(router.node) if session.cluster_view else None


def _replicas(session: Session, router: SlotRouter) -> list[str]:
    """Returns the connected nodes that are this node's replicas to a client."""
    return list(filter(router.is_reachable, router.replicas_of(router.node))) if session.cluster_view else []


def _offset(router: SlotRouter, node: str) -> int:
    """Returns the replication offset of this node or of one of its replicas: the sum of its log indexes."""
    groups = [handle.leadership.group for handle in router.handles if handle.leadership.group is not None]
    return sum(max(0, group.applied - group.lag().get(node, 0)) for group in groups)


@command(
    "ROLE",
    kind="server",
    arity=1,
    flags="fast loading stale noscript",
    group="server",
    since="2.8.12",
    categories="admin dangerous",
    summary="Return this node's role: `master`, or the role that CLUSTER NODES or the Sentinel port shows",
)
def role(call: Call, router: SlotRouter, endpoints: Endpoints) -> Reply:
    session, offset = call.session, _offset(router, router.node)
    if (address := endpoints.sentinel_master(session)) is not None:
        return [b"slave", address.host.encode(), address.port, b"connected", offset]
    master = master_of_this_node(session, router)
    if master is not None:
        endpoint = endpoints.of(master, session)
        state = b"connected" if router.is_reachable(master) else b"connect"
        return [b"slave", endpoint.ip.encode(), endpoint.port, state, offset]
    replicas = {name: endpoints.of(name, session) for name in _replicas(session, router)}
    rows = [[each.ip.encode(), b"%d" % each.port, b"%d" % _offset(router, name)] for name, each in replicas.items()]
    return [b"master", offset, rows]


def role_fields(session: Session, router: SlotRouter, endpoints: Endpoints) -> dict[str, Any]:
    """Returns the fields of INFO replication that depend on the role."""
    # ioredis checks a node that Sentinel has named with INFO instead of ROLE, and otherwise ignores the role.
    if session.lib_name.startswith(b"ioredis") and (address := endpoints.sentinel_master(session)) is not None:
        return {"role": "slave", "master_host": address.host, "master_port": address.port, "master_link_status": "up"}
    master = master_of_this_node(session, router)
    if master is None:
        replicas = _replicas(session, router)
        fields = {"role": "master", "connected_slaves": len(replicas)}
        for number, name in enumerate(replicas):
            each, offset = endpoints.of(name, session), _offset(router, name)
            fields[f"slave{number}"] = f"ip={each.ip},port={each.port},state=online,offset={offset},lag=0"
        return fields
    endpoint, offset, is_up = endpoints.of(master, session), _offset(router, router.node), router.is_reachable(master)
    return {
        "role": "slave",
        "master_host": endpoint.ip,
        "master_port": endpoint.port,
        "master_link_status": "up" if is_up else "down",
        "master_last_io_seconds_ago": 0 if is_up else -1,
        "master_sync_in_progress": int(any(map(router.is_copying, router.listed_shards()))),
        "slave_read_repl_offset": offset,
        "slave_repl_offset": offset,
        "slave_priority": 100,
        "slave_read_only": 1,
        "replica_announced": 1,
        "connected_slaves": 0,
    }
