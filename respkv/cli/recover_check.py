"""Keeps `respkv recover` from rebuilding a cluster that still has a majority, whose nodes it would fence off."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from respkv.admin.client import Address
from respkv.admin.members import Answer, find_running
from respkv.admin.tls import TlsOptions
from respkv.cli.credentials import AUTH_VARIABLE
from respkv.cluster.topology import Node
from respkv.config import Config, ConfigError
from respkv.config.secret_file import password_from_environment
from respkv.control.planning.planner import Refused
from respkv.node.recovery.plan import newest_map
from respkv.node.recovery.survey import Survivor


def check_other_members(survivors: Sequence[Survivor], config: Config, tls: TlsOptions, *, force: bool) -> list[str]:
    """Probes the members that are not among `survivors`, and returns a warning for each one that answers.

    `config` is that of a survivor. Unless `force` is true, raises Refused if the members that answer serve a shard, or
    would once the survivors are started.
    """
    answers = find_running(_other_members(survivors, config), _access(config, tls))
    cluster = max(each.cluster for each in survivors)
    running = [each for each in answers if each.belongs_to(cluster)]
    if not force and has_majority(survivors, running):
        names = ", ".join(f"{each.node} at {each.address}" for each in running)
        raise Refused(
            f"the cluster still has a majority, because other members answer: {names}. Recovery would stop them and"
            " lose their newer writes. Start the stopped nodes instead; one whose data is unusable is refilled from an"
            " empty directory. If the cluster cannot serve even then, stop every member and pass all directories"
            " that have data. --force recovers regardless, as for a rehearsal with another cluster secret"
        )
    return [
        f"{each.node} answers at {each.address}, and will be fenced off: if it has data, stop it and include it"
        if each in running
        else f"a node of another cluster answers at {each.address}, the address of {each.node}: keep clients away"
        for each in answers
    ]


def has_majority(survivors: Sequence[Survivor], running: Sequence[Answer]) -> bool:
    """Whether the `running` members give any shard a majority, alone or together with the survivors."""
    if any(each.serves for each in running):
        return True
    topology = newest_map(survivors).topology
    # A member that should have shard 0 and lacks the users has lost its directory.
    running = [each for each in running if not (each.lacks_users and each.node in topology.shards[0].replicas)]
    for shard in topology.live_shards:
        replicas = {
            each.node: each.contents.replicas[shard.id] for each in survivors if shard.id in each.contents.replicas
        }
        intact = {node for node, replica in replicas.items() if replica.is_intact}
        answering = {each.node for each in running if each.may_vote_in(shard.id)}
        # During a membership change, the voters in the logs differ from the replicas in the map.
        for voters in (shard.replicas, *(replica.voters for replica in replicas.values())):
            if answering.intersection(voters) and 2 * len((answering | intact).intersection(voters)) > len(voters):
                return True
    return False


def _other_members(survivors: Sequence[Survivor], config: Config) -> list[Node]:
    """Returns the members that the recovery removes, with their configured and their recorded addresses."""
    cluster_map = newest_map(survivors)
    others = set(cluster_map.node_ids) - {each.node for each in survivors}
    configured = [
        Node(each.id, each.host, each.port, each.cluster_port, each.peer_port) for each in config.cluster.nodes
    ]
    return [node for node in dict.fromkeys((*configured, *cluster_map.topology.nodes)) if node.id in others]


def _access(config: Config, tls: TlsOptions) -> Address:
    """Returns the password and TLS context for reading a member's INFO. Raises ConfigError if `tls` is invalid."""
    own = "" if config.tls_port not in {0, config.port} else config.requirepass
    password = password_from_environment(AUTH_VARIABLE) or own
    access = Address("", 0, password, tls_options=tls)
    if tls != TlsOptions():
        return access.with_node_tls(config)
    with contextlib.suppress(ConfigError):  # a backup need not include the node's certificates
        return access.with_node_tls(config) if config.tls_port == config.port else access
    return access
