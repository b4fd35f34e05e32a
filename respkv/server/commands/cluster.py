"""CLUSTER: the topology as Redis Cluster clients expect it.

The command works in the cluster view and, unless `strict-standalone` is set, in the standalone view.

A node is shown as the master of the slots of all shards that it currently leads, as far as this node knows. A node that
leads none is shown as a replica of a node that leads one of its shards. No node is shown as both, because clients would
treat it as a replica and skip it when they run DBSIZE or SCAN on all masters. Only CLUSTER SHARDS lists every replica
of each shard. The addresses are those of the cluster view (`respkv.server.identity.endpoints`). While a shard has no
leader, `cluster_state` is `fail`, and the master shown is a node with a replica, on which commands wait for the
election.

respkv assigns slots and nodes itself, so the subcommands that would change them return an error.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from respkv.cluster.topology import Node, Shard
from respkv.commands.core.table import command
from respkv.control.membership.changes import MembershipChanges
from respkv.keyspace.hash_slot import SLOTS
from respkv.peers.peers import Peers
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, Simple, Verbatim
from respkv.server.commands.cluster_failures import failed_nodes
from respkv.server.commands.containers import container, declare_help
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.cluster_view import ViewRouter
from respkv.server.identity.endpoints import Endpoints
from respkv.server.routing import SlotRouter

ONLINE: Final = b"online"

_cluster = partial(command, kind="server", flags="stale", group="cluster")
_cluster_admin = partial(command, kind="server", flags="admin stale", group="cluster", tips="nondeterministic_output")


container("CLUSTER", group="cluster", since="3.0.0", summary="Describe the cluster")


# --- topology ---


def _ranges(router: SlotRouter, shards: list[Shard]) -> list[tuple[int, int]]:
    """Returns the slots of `shards` as ascending (first, last) ranges, with adjacent ranges merged."""
    joined: list[tuple[int, int]] = []
    for first, last in sorted(pair for shard in shards for pair in router.topology.ranges(shard.id)):
        if joined and joined[-1][1] == first - 1:
            joined[-1] = (joined[-1][0], last)
        else:
            joined.append((first, last))
    return joined


@_cluster(
    "CLUSTER|SLOTS",
    arity=2,
    since="3.0.0",
    summary="List ranges of slots with the nodes that serve them",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
    history=("4.0.0 Returns the IDs of nodes", "7.0.0 Returns additional addresses of nodes"),
    deprecated="7.0.0 `CLUSTER SHARDS`",
)
def cluster_slots(call: Call, router: SlotRouter, endpoints: Endpoints, view: ViewRouter) -> Reply:
    view.map_sent(call.session)
    led = router.masters()
    rows: list[list[Any]] = []
    for leader, shards in led.items():
        for shard in shards:
            replicas = [name for name in shard.replicas if name not in led and _health(router, shard, name) == ONLINE]
            nodes = [_slot_node(call, router, endpoints, name) for name in (leader, *replicas)]
            rows += [[first, last, *nodes] for first, last in router.topology.ranges(shard.id)]
    return sorted(rows, key=lambda row: row[0])


def _slot_node(call: Call, router: SlotRouter, endpoints: Endpoints, name: str) -> Reply:
    endpoint = endpoints.of(name, call.session)
    preferred = endpoint.preferred.encode() or None
    return [preferred, endpoint.port, router.topology.redis_id(name).encode(), endpoint.others]


@_cluster(
    "CLUSTER|SHARDS",
    arity=2,
    since="7.0.0",
    summary="List the shards with their slots and nodes",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
)
def cluster_shards(call: Call, router: SlotRouter, endpoints: Endpoints, view: ViewRouter) -> Reply:
    """Returns one entry per shard that owns slots, in order. A node appears in the entry of each of its replicas."""
    view.map_sent(call.session)
    return [
        {
            b"slots": [slot for pair in router.topology.ranges(shard.id) for slot in pair],
            b"nodes": [_shard_node(call, router, endpoints, shard, name) for name in router.nodes_of(shard)],
        }
        for shard in router.topology.owning_shards
    ]


def _shard_node(call: Call, router: SlotRouter, endpoints: Endpoints, shard: Shard, name: str) -> Reply:
    endpoint = endpoints.of(name, call.session)
    fields: dict[bytes, Reply] = {
        b"id": router.topology.redis_id(name).encode(),
        b"port": endpoint.plain_port or None,
        b"tls-port": endpoint.tls_port or None,
        b"ip": endpoint.ip.encode(),
        b"endpoint": endpoint.preferred.encode(),
        b"hostname": endpoint.hostname.encode() or None,
        b"role": b"master" if router.owner(shard) == name else b"replica",
        b"replication-offset": _offset(router, shard, name),
        b"health": _health(router, shard, name),
    }
    return {field: value for field, value in fields.items() if value is not None}


def _health(router: SlotRouter, shard: Shard, name: str) -> bytes:
    """Returns the `health` of node `name` in CLUSTER SHARDS.

    It is `fail` if the node is unreachable, `loading` if its replica of `shard` is missing or still copying data, and
    otherwise `online`.
    """
    if not router.is_reachable(name):
        return b"fail"
    return b"loading" if router.is_loading(shard, name) else ONLINE


def _offset(router: SlotRouter, shard: Shard, name: str) -> int:
    """Returns the `replication-offset` of node `name` in CLUSTER SHARDS, or 0 if it is unknown.

    For this node it is the applied Raft index, and for another node the last index that it has acknowledged.
    """
    group = router.handles[shard.id].leadership.group
    if group is None:
        return 0
    if name == router.node:
        return group.applied
    lag = group.lag().get(name)
    return 0 if lag is None else group.log.last_index - lag


@_cluster(
    "CLUSTER|NODES",
    arity=2,
    since="3.0.0",
    summary="List the nodes and their slots",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
)
def cluster_nodes(
    call: Call, router: SlotRouter, endpoints: Endpoints, view: ViewRouter, changes: MembershipChanges
) -> Reply:
    view.map_sent(call.session)
    led, failed = router.masters(), failed_nodes(router, changes.view())
    lines = [_node_line(call, router, endpoints, node, led, failed) for node in router.topology.nodes]
    return Verbatim("".join(f"{line}\n" for line in lines).encode())


def _node_line(
    call: Call, router: SlotRouter, endpoints: Endpoints, node: Node, led: dict[str, list[Shard]], failed: set[str]
) -> str:
    """Formats one line of CLUSTER NODES.

    `<id> <ip>:<port>@<peer port>[,<name>] <flags> <master> <ping sent> <pong received> <epoch> <link> <ranges>`
    """
    topology, endpoint = router.topology, endpoints.of(node.id, call.session)
    reachable, peer_port = router.is_reachable(node.id), endpoints.node(node.id).peer_port
    master = router.master_of(node.id)
    flags = ["myself"] if node.id == router.node else []
    flags.append("slave" if master else "master")
    if not reachable:
        flags.append("fail" if node.id in failed else "fail?")
    fields = [
        topology.redis_id(node.id),
        f"{endpoint.ip}:{endpoint.port}@{peer_port}" + (f",{endpoint.hostname}" if endpoint.hostname else ""),
        ",".join(flags),
        topology.redis_id(master) if master and not router.awaits_own_slots(node.id) else "-",
        "0",
        "0",
        str(topology.epoch),
        "connected" if reachable else "disconnected",
    ]
    ranges = _ranges(router, led.get(node.id, []))
    return " ".join(fields + [str(first) if first == last else f"{first}-{last}" for first, last in ranges])


@_cluster_admin("CLUSTER|REPLICAS", arity=3, since="5.0.0", summary="List the replicas of a master", syntax="node-id")
@_cluster_admin(
    "CLUSTER|SLAVES",
    arity=3,
    since="3.0.0",
    summary="List the replicas of a master",
    syntax="node-id",
    deprecated="5.0.0 `CLUSTER REPLICAS`",
)
def cluster_replicas(call: Call, router: SlotRouter, endpoints: Endpoints, changes: MembershipChanges) -> Reply:
    """Returns the CLUSTER NODES lines of the nodes that are shown as replicas of the given node."""
    name = _known_node(call, router)
    led, failed = router.masters(), failed_nodes(router, changes.view())
    if name not in led:
        raise errors.generic("The specified node is not a master")
    others = map(router.topology.node, router.replicas_of(name))
    return [_node_line(call, router, endpoints, node, led, failed).encode() for node in others]


def _known_node(call: Call, router: SlotRouter) -> str:
    topology, node_id = router.topology, call.args[2].decode(errors="replace").lower()
    name = next((node.id for node in topology.nodes if topology.redis_id(node.id) == node_id), None)
    if name is None:
        raise errors.generic(f"Unknown node {errors.quoted(call.args[2])}")
    return name


@_cluster_admin(
    "CLUSTER|COUNT-FAILURE-REPORTS",
    arity=3,
    since="3.0.0",
    summary="Return 1 if the given node is unreachable from this node, else 0",
    syntax="node-id",
)
def cluster_count_failure_reports(call: Call, router: SlotRouter) -> Reply:
    return int(not router.is_reachable(_known_node(call, router)))


@_cluster(
    "CLUSTER|INFO", arity=2, since="3.0.0", summary="Summarize the state of the cluster", tips="nondeterministic_output"
)
def cluster_info(call: Call, router: SlotRouter, view: ViewRouter, peers: Peers) -> Reply:
    topology = router.topology
    led, counts = router.masters(), peers.counts
    with_leader = [shard for shard in topology.owning_shards if router.reachable_leader(shard) is not None]
    served = sum(last - first + 1 for first, last in _ranges(router, with_leader))
    fields = {
        "cluster_state": "ok" if served == SLOTS else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": served,
        "cluster_slots_pfail": 0,
        "cluster_slots_fail": SLOTS - served,
        "cluster_known_nodes": len(topology.nodes),
        "cluster_size": len(led),
        "cluster_current_epoch": topology.epoch,
        "cluster_my_epoch": view.own_epoch(),
        **_messages("sent", counts.sent, counts.sent_pings),
        **_messages("received", counts.received, counts.received_pings),
        "total_cluster_links_buffer_limit_exceeded": 0,
    }
    return Verbatim("".join(f"{name}:{value}\r\n" for name, value in fields.items()).encode())


def _messages(which: str, count: int, pings: int) -> dict[str, int]:
    """Returns the CLUSTER INFO counters for peer messages; `which` is "sent" or "received".

    `ping` is the only message type shared with Redis. As in Redis, its counter is omitted while it is zero.
    """
    by_kind = {f"cluster_stats_messages_ping_{which}": pings} if pings else {}
    return {**by_kind, f"cluster_stats_messages_{which}": count}


@_cluster("CLUSTER|MYID", arity=2, since="3.0.0", summary="Return the ID of this node")
def cluster_myid(call: Call, router: SlotRouter) -> Reply:
    return router.topology.redis_id(router.node).encode()


@_cluster(
    "CLUSTER|MYSHARDID",
    arity=2,
    since="7.2.0",
    summary="Return the ID of this node's master, or its own ID if it is a master",
    tips="nondeterministic_output",
)
def cluster_myshardid(call: Call, router: SlotRouter) -> Reply:
    """Returns the id of the node shown as this node's master, or its own id if it is a master."""
    return router.topology.redis_id(router.master_of(router.node) or router.node).encode()


@_cluster(
    "CLUSTER|LINKS",
    arity=2,
    since="7.0.0",
    summary="List the connections between this node and others",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
)
def cluster_links(call: Call, router: SlotRouter, peers: Peers) -> Reply:
    """Reports each bidirectional peer connection as the two one-way links that Redis would have."""
    return [
        {
            b"direction": direction,
            b"node": router.topology.redis_id(name).encode(),
            b"create-time": link.created_ms,
            b"events": b"rw",
            b"send-buffer-allocated": waiting_bytes,
            b"send-buffer-used": waiting_bytes,
        }
        for name, link in sorted(peers.links.items())
        for direction, waiting_bytes in ((b"to", link.waiting_bytes), (b"from", 0))
    ]


# --- topology changes, which respkv manages itself ---

_SLOTS = "move slots with `respkv shard add` and `respkv shard remove`"
_REPLICAS = "place replicas with `respkv shard replicas` and `respkv shard move`"
_NODES = "change the membership with `respkv server --join` and `respkv node`"
_LEADERS = "send FAILOVER to the node that should give up leadership"
_EPOCH = "respkv manages the topology epoch itself"

_RANGES = "(start-slot_end-slot: start-slot:integer end-slot:integer)..."
_SETSLOT = "slot:integer (subcommand: IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE)"

REFUSED = {  # subcommand -> (arity, since, syntax, reason)
    "ADDSLOTS": (-3, "3.0.0", "slot:integer...", _SLOTS),
    "ADDSLOTSRANGE": (-4, "7.0.0", _RANGES, _SLOTS),
    "DELSLOTS": (-3, "3.0.0", "slot:integer...", _SLOTS),
    "DELSLOTSRANGE": (-4, "7.0.0", _RANGES, _SLOTS),
    "FAILOVER": (-2, "3.0.0", "[options: FORCE | TAKEOVER]", _LEADERS),
    "FLUSHSLOTS": (2, "3.0.0", "", _SLOTS),
    "FORGET": (3, "3.0.0", "node-id", _NODES),
    "MEET": (-4, "3.0.0", "ip port:integer [cluster_bus_port:integer@4.0.0]", _NODES),
    "REPLICATE": (3, "3.0.0", "node-id", _REPLICAS),
    "RESET": (-2, "3.0.0", "[hard_soft: HARD | SOFT]", _NODES),
    "SET-CONFIG-EPOCH": (3, "3.0.0", "config-epoch:integer", _EPOCH),
    "SETSLOT": (-4, "3.0.0", _SETSLOT, _SLOTS),
}


def _refuse(name: str, arity: int, since: str, syntax: str, reason: str) -> None:
    @command(
        f"CLUSTER|{name}",
        kind="server",
        arity=arity,
        flags="admin noscript stale" if name == "RESET" else "admin stale",
        group="cluster",
        since=since,
        summary=f"Refused: {reason}",
        syntax=syntax,
    )
    def refused(call: Call) -> Reply:
        raise errors.generic(f"CLUSTER {name} is not supported: {reason}")


for _name, _declared in REFUSED.items():
    _refuse(_name, *_declared)

_cluster_config = partial(command, kind="server", flags="admin stale no_async_loading", group="cluster", since="3.0.0")


@_cluster_config(
    "CLUSTER|BUMPEPOCH",
    arity=2,
    summary="Return the topology epoch without changing it",
    tips="nondeterministic_output",
)
def cluster_bumpepoch(call: Call, router: SlotRouter) -> Reply:
    return Simple(b"STILL %d" % router.topology.epoch)


@_cluster_config("CLUSTER|SAVECONFIG", arity=2, summary="Do nothing, as the topology is already on disk")
def cluster_saveconfig(call: Call) -> Reply:
    return OK


_HELP_OF_NODES = (
    "List the nodes, a line for each:\n<id> <ip:port@peer-port> <flags> <master> <ping> <pong> <epoch> <link> <slots>"
)
_HELP_OF_CHANGE = (
    "Plan or begin a membership change. <request> is one of:\n"
    "REMOVE <node>, REPLACE <old> <new>, ADDRESS <node> <host> <port> <cluster-port> <peer-port>,\n"
    "REPLICAS <count>, MOVE <shard> <from> <to>, CANCEL [ROLLBACK], UPGRADE [<dead-node> ...]"
)
declare_help(
    "CLUSTER",
    "5.0.0",
    ("CHANGE STATUS", "Describe the nodes, the shards and the running membership change, as JSON."),
    ("CHANGE [PLAN | CONFIRM <token>] <request>", _HELP_OF_CHANGE),
    ("COUNTKEYSINSLOT <slot>", "Count the keys of <slot> in this node's replica."),
    ("COUNT-FAILURE-REPORTS <node-id>", "Return 1 if the given node is unreachable from this node, else 0."),
    ("GETKEYSINSLOT <slot> <count>", "List up to <count> keys of <slot> in this node's replica."),
    ("INFO", "Summarize the state of the cluster."),
    ("KEYSLOT <key>", "Return the slot of <key>."),
    ("MYID", "Return the ID of this node."),
    ("MYSHARDID", "Return the ID of this node's master, or of this node if it is one."),
    ("NODES", _HELP_OF_NODES),
    ("RELAY <node> <command> [<arg> ...]", "Run a command of respkv's tools, such as INFO, on another node."),
    ("REPLICAS <node-id>", "List the replicas of a master, as NODES does."),
    ("SLOTS", "List ranges of slots: first, last, then the master and its replicas."),
    ("SLOT-STATS SLOTSRANGE <first> <last>", "Count the keys of these slots, if this node is their master."),
    ("SLOT-STATS ORDERBY KEY-COUNT [LIMIT <limit>] [ASC|DESC]", "List slots ordered by their key count."),
    ("SHARDS", "List the shards with their slots and nodes."),
    ("LINKS", "List the connections between this node and others."),
)
