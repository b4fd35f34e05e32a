"""CLUSTER: the map as clients of a Redis Cluster read it. Both views answer it.

To such a client every node is a master of the slots whose shards it leads at this moment, as far as this node knows;
who leads several shards has all their slots, who leads none is shown as a replica of a node that leads one of its
shards. A node is one or the other: clients that see it as a master here and as a replica there take it for a replica,
and leave it out when they add up DBSIZE or SCAN over masters. Only CLUSTER SHARDS tells all replicas of each shard. The
addresses told are those of the cluster view (`respkv.server.host.endpoints`). While a shard has no leader, a node where
commands wait for the next one stands in its place, and the state is `fail`.

Slots and nodes are placed by respkv itself: the subcommands that would move them are refused.
"""

from __future__ import annotations

from typing import Any, Final

from respkv import errors
from respkv.cluster.slots import SLOTS
from respkv.cluster.topology import Node, Shard
from respkv.commands.core.table import command
from respkv.reply import OK, Reply, Simple, Verbatim
from respkv.server.commands.containers import container, declare_help
from respkv.server.dispatch.call import Call, CommandContext
from respkv.server.host.endpoints import Endpoint

ONLINE: Final = b"online"


container("CLUSTER", group="cluster", since="3.0.0", summary="Describe the cluster")


# --- the map ---


def _led_by(server: CommandContext) -> dict[str, list[Shard]]:
    """Node id to the shards that it leads; only nodes that lead."""
    found: dict[str, list[Shard]] = {}
    for shard in server.router.topology.shards:
        found.setdefault(server.router.owner(shard), []).append(shard)
    return found


def _ranges(server: CommandContext, shards: list[Shard]) -> list[tuple[int, int]]:
    """The slots of several shards as ascending ranges (first, last), adjoining ones joined."""
    joined: list[tuple[int, int]] = []
    for first, last in sorted(pair for shard in shards for pair in server.router.topology.ranges(shard.id)):
        if joined and joined[-1][1] == first - 1:
            joined[-1] = (joined[-1][0], last)
        else:
            joined.append((first, last))
    return joined


@command(
    "CLUSTER|SLOTS",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="3.0.0",
    summary="List ranges of slots with the nodes that serve them",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
    history=("4.0.0 Tells the IDs of nodes", "7.0.0 Tells further addresses of nodes"),
    deprecated="7.0.0 `CLUSTER SHARDS`",
)
def cluster_slots(call: Call) -> Reply:
    server = call.server
    led = _led_by(server)
    rows: list[list[Any]] = []
    for leader, shards in led.items():
        for shard in shards:
            replicas = [name for name in shard.replicas if name not in led and _health(server, shard, name) == ONLINE]
            nodes = [_slot_node(call, name) for name in (leader, *replicas)]
            rows += [[first, last, *nodes] for first, last in server.router.topology.ranges(shard.id)]
    return sorted(rows, key=lambda row: row[0])


def _slot_node(call: Call, name: str) -> Reply:
    endpoint = _endpoint(call, name)
    preferred = endpoint.preferred.encode() or None
    return [preferred, endpoint.port, call.server.router.topology.redis_id(name).encode(), endpoint.others]


def _endpoint(call: Call, name: str) -> Endpoint:
    """Where this client finds node `name`."""
    return call.server.endpoints.of(name, call.session)


@command(
    "CLUSTER|SHARDS",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="7.0.0",
    summary="List the shards with their slots and nodes",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
)
def cluster_shards(call: Call) -> Reply:
    """One entry for each shard, in their order. A node is in the entry of every shard that it holds."""
    server = call.server
    return [
        {
            b"slots": [slot for pair in server.router.topology.ranges(shard.id) for slot in pair],
            b"nodes": [_shard_node(call, shard, name) for name in shard.replicas],
        }
        for shard in server.router.topology.shards
    ]


def _shard_node(call: Call, shard: Shard, name: str) -> Reply:
    server, endpoint = call.server, _endpoint(call, name)
    fields: dict[bytes, Reply] = {
        b"id": server.router.topology.redis_id(name).encode(),
        b"port": endpoint.plain_port or None,
        b"tls-port": endpoint.tls_port or None,
        b"ip": endpoint.ip.encode(),
        b"endpoint": endpoint.preferred.encode(),
        b"hostname": endpoint.hostname.encode() or None,
        b"role": b"master" if server.router.owner(shard) == name else b"replica",
        b"replication-offset": _offset(server, shard, name),
        b"health": _health(server, shard, name),
    }
    return {field: value for field, value in fields.items() if value is not None}


def _health(server: CommandContext, shard: Shard, name: str) -> bytes:
    """`fail`: this node cannot reach it. `loading`: its replica of the shard lacks some of what it had acknowledged."""
    if not server.router.is_reachable(name):
        return b"fail"
    group = server.proposers[shard.id].group
    if group is None:  # only those that have a replica hear how the others are
        return ONLINE
    is_whole = group.votes if name == server.node else name not in group.learners
    return ONLINE if is_whole else b"loading"


def _offset(server: CommandContext, shard: Shard, name: str) -> int:
    """The Raft index that the node's replica has: applied here, acknowledged there; 0 where this node cannot know."""
    group = server.proposers[shard.id].group
    if group is None:
        return 0
    if name == server.node:
        return group.applied
    lag = group.lag().get(name)
    return 0 if lag is None else group.log.last_index - lag


@command(
    "CLUSTER|NODES",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="3.0.0",
    summary="List the nodes and their slots",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
)
def cluster_nodes(call: Call) -> Reply:
    server = call.server
    led = _led_by(server)
    return Verbatim("".join(_node_line(call, node, led) + "\n" for node in server.router.topology.nodes).encode())


def _node_line(call: Call, node: Node, led: dict[str, list[Shard]]) -> str:
    """`<id> <ip>:<port>@<peer port>[,<name>] <flags> <master> <ping sent> <pong received> <epoch> <link> <ranges>`."""
    server, topology, endpoint = call.server, call.server.router.topology, _endpoint(call, node.id)
    reachable = server.router.is_reachable(node.id)
    master = None if node.id in led else _followed(server, node.id)
    flags = ["myself"] if node.id == server.node else []
    flags.append("slave" if master else "master")
    if not reachable:
        flags.append("fail?")
    fields = [
        topology.redis_id(node.id),
        f"{endpoint.ip}:{endpoint.port}@{node.peer_port}" + (f",{endpoint.hostname}" if endpoint.hostname else ""),
        ",".join(flags),
        topology.redis_id(master) if master else "-",
        "0",
        "0",
        str(topology.epoch),
        "connected" if reachable else "disconnected",
    ]
    ranges = _ranges(server, led.get(node.id, []))
    return " ".join(fields + [str(first) if first == last else f"{first}-{last}" for first, last in ranges])


def _followed(server: CommandContext, name: str) -> str | None:
    """The leader of the first shard that node `name`, which leads none, holds a replica of."""
    owners = (server.router.owner(shard) for shard in server.router.topology.shards_of(name))
    return next((owner for owner in owners if owner != name), None)


@command(
    "CLUSTER|REPLICAS",
    kind="server",
    arity=3,
    flags="admin stale",
    group="cluster",
    since="5.0.0",
    summary="List the nodes that follow a master",
    tips="nondeterministic_output",
    syntax="node-id",
)
@command(
    "CLUSTER|SLAVES",
    kind="server",
    arity=3,
    flags="admin stale",
    group="cluster",
    since="3.0.0",
    summary="List the nodes that follow a master",
    tips="nondeterministic_output",
    syntax="node-id",
    deprecated="5.0.0 `CLUSTER REPLICAS`",
)
def cluster_replicas(call: Call) -> Reply:
    """The lines of CLUSTER NODES that call the node their master."""
    server, name = call.server, _known_node(call)
    led = _led_by(server)
    if name not in led:
        raise errors.generic("The specified node is not a master")
    others = [
        node for node in server.router.topology.nodes if node.id not in led and _followed(server, node.id) == name
    ]
    return [_node_line(call, node, led).encode() for node in others]


def _known_node(call: Call) -> str:
    topology, wanted = call.server.router.topology, call.args[2].decode(errors="replace").lower()
    name = next((node.id for node in topology.nodes if topology.redis_id(node.id) == wanted), None)
    if name is None:
        raise errors.generic(f"Unknown node {errors.quoted(call.args[2])}")
    return name


@command(
    "CLUSTER|COUNT-FAILURE-REPORTS",
    kind="server",
    arity=3,
    flags="admin stale",
    group="cluster",
    since="3.0.0",
    summary="Answer 1 if this node has lost the other, else 0",
    tips="nondeterministic_output",
    syntax="node-id",
)
def cluster_count_failure_reports(call: Call) -> Reply:
    """Nodes do not report failures to each other: 1 if this node has no link to the other, else 0."""
    return int(not call.server.router.is_reachable(_known_node(call)))


@command(
    "CLUSTER|INFO",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="3.0.0",
    summary="Summarize the state of the cluster",
    tips="nondeterministic_output",
)
def cluster_info(call: Call) -> Reply:
    server, topology = call.server, call.server.router.topology
    led, counts = _led_by(server), server.peers.counts
    with_leader = [shard for shard in topology.shards if server.router.reachable_leader(shard) is not None]
    served = sum(last - first + 1 for first, last in _ranges(server, with_leader))
    fields = {
        "cluster_state": "ok" if served == SLOTS else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": served,
        "cluster_slots_pfail": 0,
        "cluster_slots_fail": SLOTS - served,
        "cluster_known_nodes": len(topology.nodes),
        "cluster_size": len(led),
        "cluster_current_epoch": topology.epoch,
        "cluster_my_epoch": topology.epoch,
        **_messages("sent", counts.sent, counts.sent_pings),
        **_messages("received", counts.received, counts.received_pings),
        "total_cluster_links_buffer_limit_exceeded": 0,
    }
    return Verbatim("".join(f"{name}:{value}\r\n" for name, value in fields.items()).encode())


def _messages(which: str, count: int, pings: int) -> dict[str, int]:
    """What other nodes were sent, or have sent. As in Redis a kind of which there were none is left out; of the kinds
    of messages here `ping` is the only one that Redis knows, too."""
    by_kind = {f"cluster_stats_messages_ping_{which}": pings} if pings else {}
    return {**by_kind, f"cluster_stats_messages_{which}": count}


@command(
    "CLUSTER|MYID",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="3.0.0",
    summary="Tell the ID of this node",
)
def cluster_myid(call: Call) -> Reply:
    return call.server.router.topology.redis_id(call.server.node).encode()


@command(
    "CLUSTER|MYSHARDID",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="7.2.0",
    summary="Tell what this node has in common with its master, or with its replicas",
)
def cluster_myshardid(call: Call) -> Reply:
    """The ID of the master."""
    server = call.server
    master = server.node if server.node in _led_by(server) else _followed(server, server.node)
    return server.router.topology.redis_id(master or server.node).encode()


@command(
    "CLUSTER|LINKS",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="7.0.0",
    summary="List the connections between this node and others",
    tips="nondeterministic_output",
    complexity="O(N) for N nodes",
)
def cluster_links(call: Call) -> Reply:
    """The connection to a node carries both ways, and is told as the two links that Redis has for that."""
    server = call.server
    return [
        {
            b"direction": direction,
            b"node": server.router.topology.redis_id(name).encode(),
            b"create-time": link.created_ms,
            b"events": b"rw",
            b"send-buffer-allocated": waiting_bytes,
            b"send-buffer-used": waiting_bytes,
        }
        for name, link in sorted(server.peers.links.items())
        for direction, waiting_bytes in ((b"to", link.waiting_bytes), (b"from", 0))
    ]


# --- what respkv does itself ---

_SLOTS = "the cluster's configuration says which node has which slots"
_NODES = "the cluster's configuration (cluster.nodes) says which nodes there are"
_LEADERS = "send FAILOVER to the node that is to lead no more"
_EPOCH = "the map's epoch is respkv's own"

_RANGES = "(start-slot_end-slot: start-slot:integer end-slot:integer)..."
_SETSLOT = "slot:integer (subcommand: IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE)"

REFUSED = {  # subcommand to arity, since, syntax and reason
    "ADDSLOTS": (-3, "3.0.0", "slot:integer...", _SLOTS),
    "ADDSLOTSRANGE": (-4, "7.0.0", _RANGES, _SLOTS),
    "DELSLOTS": (-3, "3.0.0", "slot:integer...", _SLOTS),
    "DELSLOTSRANGE": (-4, "7.0.0", _RANGES, _SLOTS),
    "FAILOVER": (-2, "3.0.0", "[options: FORCE | TAKEOVER]", _LEADERS),
    "FLUSHSLOTS": (2, "3.0.0", "", _SLOTS),
    "FORGET": (3, "3.0.0", "node-id", _NODES),
    "MEET": (-4, "3.0.0", "ip port:integer [cluster_bus_port:integer@4.0.0]", _NODES),
    "REPLICATE": (3, "3.0.0", "node-id", _SLOTS),
    "RESET": (-2, "3.0.0", "[hard_soft: HARD | SOFT]", _NODES),
    "SET-CONFIG-EPOCH": (3, "3.0.0", "config-epoch:integer", _EPOCH),
    "SETSLOT": (-4, "3.0.0", _SETSLOT, _SLOTS),
}


def _refuse(name: str, arity: int, since: str, syntax: str, reason: str) -> None:
    @command(
        f"CLUSTER|{name}",
        kind="server",
        arity=arity,
        flags="admin stale",
        group="cluster",
        since=since,
        summary=f"Refused: {reason}",
        syntax=syntax,
    )
    def refused(call: Call) -> Reply:
        raise errors.generic(f"CLUSTER {name} is not supported: {reason}")


for _name, _declared in REFUSED.items():
    _refuse(_name, *_declared)


@command(
    "CLUSTER|BUMPEPOCH",
    kind="server",
    arity=2,
    flags="admin stale no_async_loading",
    group="cluster",
    since="3.0.0",
    summary="Tell the epoch of the map, which needs no advancing",
    tips="nondeterministic_output",
)
def cluster_bumpepoch(call: Call) -> Reply:
    return Simple(b"STILL %d" % call.server.router.topology.epoch)


@command(
    "CLUSTER|SAVECONFIG",
    kind="server",
    arity=2,
    flags="admin stale no_async_loading",
    group="cluster",
    since="3.0.0",
    summary="Do nothing, as the map is on disk already",
)
def cluster_saveconfig(call: Call) -> Reply:
    return OK


_HELP_OF_NODES = (
    "List the nodes, a line for each:\n<id> <ip:port@peer-port> <flags> <master> <ping> <pong> <epoch> <link> <slots>"
)
declare_help(
    "CLUSTER",
    "5.0.0",
    ("COUNTKEYSINSLOT <slot>", "Count the keys of <slot> in this node's replica."),
    ("COUNT-FAILURE-REPORTS <node-id>", "Answer 1 if this node has lost the other, else 0."),
    ("GETKEYSINSLOT <slot> <count>", "List up to <count> keys of <slot> in this node's replica."),
    ("INFO", "Summarize the state of the cluster."),
    ("KEYSLOT <key>", "Tell the slot of <key>."),
    ("MYID", "Tell the ID of this node."),
    ("MYSHARDID", "Tell the ID of this node's master, or of this node if it is one."),
    ("NODES", _HELP_OF_NODES),
    ("REPLICAS <node-id>", "List the nodes that follow a master, as NODES does."),
    ("SLOTS", "List ranges of slots: first, last, then the master and its replicas."),
    ("SLOT-STATS SLOTSRANGE <first> <last>", "Count the keys of these slots, if this node is their master."),
    ("SLOT-STATS ORDERBY KEY-COUNT [LIMIT <limit>] [ASC|DESC]", "Count those of the fullest or emptiest slots."),
    ("SHARDS", "List the shards with their slots and nodes."),
    ("LINKS", "List the connections between this node and others."),
)
