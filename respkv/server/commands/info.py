"""INFO: this node's state and statistics, in Redis's sections and the additional sections `raft` and `respkv`.

All values are local to this node. `keyspace` counts the keys of the shards that the node has a replica of. That is the
whole keyspace only if every node has every shard; DBSIZE always covers the cluster. In the cluster view, a node that
leads shards counts only those, so that the counts of all masters add up. The fields are defined in
`respkv.server.metrics.info` and `respkv.server.metrics.info_respkv`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from respkv.commands.core.table import command
from respkv.reply import Reply, Verbatim
from respkv.server.dispatch.call import Call
from respkv.server.metrics import info as sections
from respkv.server.metrics import info_respkv as sections_respkv

Fields = dict[str, Any]

SECTIONS: dict[str, Callable[[Call], Fields]] = {
    "server": lambda call: sections.server(call.server, cluster_view=call.session.cluster_view),
    "clients": lambda call: sections.clients(call.server),
    "memory": lambda call: sections.memory(call.server),
    "persistence": lambda call: sections.persistence(call.server),
    "stats": lambda call: sections.stats(call.server),
    "replication": lambda call: sections.replication(call.server),
    "cpu": lambda call: sections.cpu(call.server),
    "modules": lambda call: {},
    "commandstats": lambda call: sections.commandstats(call.server),
    "errorstats": lambda call: sections.errorstats(call.server),
    "latencystats": lambda call: sections.latencystats(call.server),
    "cluster": lambda call: {"cluster_enabled": int(call.session.cluster_view)},
    "keyspace": lambda call: sections.keyspace(call.server, cluster_view=call.session.cluster_view),
    "raft": lambda call: sections_respkv.raft(call.server),
    "respkv": lambda call: sections_respkv.respkv(call.server),
}
_ONLY_WITH_ALL = frozenset(("commandstats", "latencystats"))


@command(
    "INFO",
    kind="server",
    arity=-1,
    flags="loading stale",
    group="server",
    since="1.0.0",
    categories="dangerous",
    summary="Show information and statistics about this node",
    tips="nondeterministic_output request_policy:all_shards response_policy:special",
    syntax="[section...]",
    history=("7.0.0 Takes several sections",),
)
def info(call: Call) -> Reply:
    wanted = _wanted([arg.decode(errors="replace").lower() for arg in call.args[1:]])
    parts = []
    for name, section in SECTIONS.items():
        if name in wanted:
            lines = ["# " + ("CPU" if name == "cpu" else name.capitalize())]
            lines += [f"{field}:{value}" for field, value in section(call).items()]
            parts.append("\r\n".join(lines) + "\r\n")
    return Verbatim("\r\n".join(parts).encode(errors="surrogateescape"))


def _wanted(names: list[str]) -> set[str]:
    wanted = set(names or ["default"])
    if wanted & {"all", "everything"}:
        wanted |= SECTIONS.keys()
    if "default" in wanted:
        wanted |= SECTIONS.keys() - _ONLY_WITH_ALL
    return wanted
