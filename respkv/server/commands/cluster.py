"""CLUSTER: the topology as Redis Cluster clients expect it. Both views support this command.

A node is shown as the master of the slots of all shards that it currently leads, as far as this node knows. A node that
leads none is shown as a replica of a node that leads one of its shards. No node is shown as both, because clients would
treat it as a replica and skip it when they run DBSIZE or SCAN on all masters. Only CLUSTER SHARDS lists every replica
of each shard. The addresses are those of the cluster view (`respkv.server.host.endpoints`). While a shard has no
leader, the state is `fail`, and the master shown is a node on which commands wait for the election.

respkv assigns slots and nodes itself, so the subcommands that would change them return an error.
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


# --- topology ---


def _led_by(server: CommandContext) -> dict[str, list[Shard]]:
    """Maps the id of each node that leads shards to those shards."""
    found: dict[str, list[Shard]] = {}
    for shard in server.router.topology.shards:
        found.setdefault(server.router.owner(shard), []).append(shard)
    return found


def _ranges(server: CommandContext, shards: list[Shard]) -> list[tuple[int, int]]:
    """Returns the slots of `shards` as ascending (first, last) ranges, with adjacent ranges merged."""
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
    history=("4.0.0 Returns the IDs of nodes", "7.0.0 Returns additional addresses of nodes"),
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
    """Returns the endpoint at which the calling client can reach node `name`."""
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
    """Returns one entry per shard, in order. A node appears in the entry of every shard that it has a replica of."""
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
    """Returns `fail` for an unreachable node, `loading` if its replica is recovering lost data, else `online`."""
    if not server.router.is_reachable(name):
        return b"fail"
    group = server.handles[shard.id].group
    if group is None:  # only nodes with a replica know the state of the other replicas
        return ONLINE
    is_voter = group.votes if name == server.node else name not in group.learners
    return ONLINE if is_voter else b"loading"


def _offset(server: CommandContext, shard: Shard, name: str) -> int:
    """Returns the Raft index that this node has applied or another node has acknowledged, or 0 if it is unknown."""
    group = server.handles[shard.id].group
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
    """Formats one line of CLUSTER NODES.

    `<id> <ip>:<port>@<peer port>[,<name>] <flags> <master> <ping sent> <pong received> <epoch> <link> <ranges>`
    """
    server, topology, endpoint = call.server, call.server.router.topology, _endpoint(call, node.id)
    reachable = server.router.is_reachable(node.id)
    master = None if node.id in led else _master_of(server, node.id)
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


def _master_of(server: CommandContext, name: str) -> str | None:
    """Returns the master to show for node `name`, which leads no shard: the leader of its first shard."""
    owners = (server.router.owner(shard) for shard in server.router.topology.shards_of(name))
    return next((owner for owner in owners if owner != name), None)


@command(
    "CLUSTER|REPLICAS",
    kind="server",
    arity=3,
    flags="admin stale",
    group="cluster",
    since="5.0.0",
    summary="List the replicas of a master",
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
    summary="List the replicas of a master",
    tips="nondeterministic_output",
    syntax="node-id",
    deprecated="5.0.0 `CLUSTER REPLICAS`",
)
def cluster_replicas(call: Call) -> Reply:
    """Returns the CLUSTER NODES lines of the nodes that are shown as replicas of the given node."""
    server, name = call.server, _known_node(call)
    led = _led_by(server)
    if name not in led:
        raise errors.generic("The specified node is not a master")
    others = [
        node for node in server.router.topology.nodes if node.id not in led and _master_of(server, node.id) == name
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
    summary="Return 1 if the given node is unreachable from this node, else 0",
    tips="nondeterministic_output",
    syntax="node-id",
)
def cluster_count_failure_reports(call: Call) -> Reply:
    """Returns 1 if this node has no link to the given node, else 0. Nodes do not exchange failure reports."""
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
    """Returns the CLUSTER INFO counters for peer messages; `which` is "sent" or "received".

    `ping` is the only message type shared with Redis. As in Redis, its counter is omitted while it is zero.
    """
    by_kind = {f"cluster_stats_messages_ping_{which}": pings} if pings else {}
    return {**by_kind, f"cluster_stats_messages_{which}": count}


@command(
    "CLUSTER|MYID",
    kind="server",
    arity=2,
    flags="stale",
    group="cluster",
    since="3.0.0",
    summary="Return the ID of this node",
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
    summary="Return the ID of this node's master, or its own ID if it is a master",
)
def cluster_myshardid(call: Call) -> Reply:
    """Returns the id of the node shown as this node's master, or its own id if it is a master."""
    server = call.server
    master = server.node if server.node in _led_by(server) else _master_of(server, server.node)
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
    """Reports each bidirectional peer connection as the two one-way links that Redis would have."""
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


# --- topology changes, which respkv manages itself ---

_SLOTS = "slots are assigned by the cluster's configuration"
_NODES = "membership is defined by the cluster's configuration (cluster.nodes)"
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
    summary="Return the topology epoch without changing it",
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
    summary="Do nothing, as the topology is already on disk",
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
    ("COUNT-FAILURE-REPORTS <node-id>", "Return 1 if the given node is unreachable from this node, else 0."),
    ("GETKEYSINSLOT <slot> <count>", "List up to <count> keys of <slot> in this node's replica."),
    ("INFO", "Summarize the state of the cluster."),
    ("KEYSLOT <key>", "Return the slot of <key>."),
    ("MYID", "Return the ID of this node."),
    ("MYSHARDID", "Return the ID of this node's master, or of this node if it is one."),
    ("NODES", _HELP_OF_NODES),
    ("REPLICAS <node-id>", "List the replicas of a master, as NODES does."),
    ("SLOTS", "List ranges of slots: first, last, then the master and its replicas."),
    ("SLOT-STATS SLOTSRANGE <first> <last>", "Count the keys of these slots, if this node is their master."),
    ("SLOT-STATS ORDERBY KEY-COUNT [LIMIT <limit>] [ASC|DESC]", "List slots ordered by their key count."),
    ("SHARDS", "List the shards with their slots and nodes."),
    ("LINKS", "List the connections between this node and others."),
)
