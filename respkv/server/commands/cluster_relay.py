"""CLUSTER RELAY: runs a command on another node, for a tool that can reach only this one, as behind NAT.

Only the commands that the tools send to particular nodes can be relayed. Any node answers data commands by itself.
"""

from __future__ import annotations

from typing import Final

from respkv.commands.core.table import command, resolve
from respkv.replies import errors
from respkv.server.auth.access import Access
from respkv.server.clients.relay import Relay
from respkv.server.dispatch.call import LATER, Call, Later
from respkv.server.routing import SlotRouter

_RELAYED: Final = frozenset(("info", "slowlog|get", "client|list", "cluster|nodes", "cluster|verify"))


@command(
    "CLUSTER|RELAY",
    kind="server",
    arity=-4,
    flags="noscript no_multi loading stale",
    group="cluster",
    routing="manages_cluster",
    since="7.4.0",
    summary="Run INFO, SLOWLOG GET, CLIENT LIST, CLUSTER NODES, CLUSTER VERIFY or BACKUP on another node",
    tips="nondeterministic_output",
    syntax="node command [arg...]",
)
def cluster_relay(call: Call, relay: Relay, access: Access, router: SlotRouter) -> Later:
    """`node` is a name such as `n2`. The user also needs the permission for the relayed command."""
    node, args = call.args[2].decode(errors="replace"), call.args[3:]
    if all(each.id != node for each in router.topology.nodes):
        raise errors.generic("unknown node; use a name that `respkv status` shows")
    spec = resolve(args)
    if spec.name not in _RELAYED and not spec.name.startswith("backup|"):
        raise errors.generic(f"'{spec.name}' cannot be relayed; send it to the node's own port")
    access.check(call.connection, spec, args)
    relay.check_reachable(node)
    relay.forward(node, call.connection, args, call.later_exclusive())
    return LATER
