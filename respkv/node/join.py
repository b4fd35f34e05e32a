"""The joining node's side of `respkv server --join`: it asks a member to add it, and receives the cluster map."""

from __future__ import annotations

import asyncio
import hmac
import os
from typing import Final

import msgspec
import structlog

from respkv.admin.client import Address, Client, ClientError, is_transient
from respkv.admin.tls import TlsOptionError
from respkv.cluster.join import JoinRequest, sign_request, sign_response
from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.topology import Node
from respkv.config import Config, ConfigError
from respkv.net.listener import listen
from respkv.net.schema import PROTOCOL_REVISION
from respkv.replies.errors import is_unknown_command
from respkv.shard.replica.errors import StartError
from respkv.system.clock import Clock
from respkv.text.address import is_loopback

log = structlog.get_logger()

GIVE_UP_S: Final = 30.0  # the members may be starting at the same time, or electing a leader
RETRY_S: Final = 0.5
REPLY_S: Final = 15.0


async def join(config: Config, clock: Clock) -> ClusterMap:
    """Adds this node to the cluster of the members in `config.join` and returns the map that includes it.

    Raises:
        ConfigError: the node could not start with its configuration; the cluster has not been asked.
        StartError: the cluster has refused the node, or no member has answered.
    """
    addresses = members(config)
    await _check_ports(config)
    deadline = clock.now() + GIVE_UP_S
    failures: dict[str, str] = {}
    while clock.now() < deadline:
        for member in addresses:
            try:
                return _ask(config, member)
            except ClientError as error:
                if not is_transient(error):
                    raise StartError(f"cannot join through {member}: {_explain(error)}") from None
                if failures.get(str(member)) != str(error):
                    log.warning("join_waiting", member=str(member), reason=str(error))
                failures[str(member)] = str(error)
        await asyncio.sleep(RETRY_S)
    reasons = "; ".join(f"{member}: {reason}" for member, reason in failures.items())
    raise StartError(f"no member has accepted the node within {GIVE_UP_S:.0f} s ({reasons}). It is safe to try again.")


def members(config: Config) -> list[Address]:
    """Returns the addresses in `config.join`. Raises ConfigError."""
    try:
        listed = [Address.parse(part.strip()) for part in config.join.split(",")]
        return [member.with_node_tls(config) if member.tls else member for member in listed]
    except TlsOptionError as error:
        raise ConfigError("join", str(error)) from None
    except ValueError:
        raise ConfigError("join", "must be HOST:PORT or rediss://HOST:PORT, several separated by commas") from None


async def _check_ports(config: Config) -> None:
    """Raises ConfigError if a port is taken, so that the cluster does not get a node that cannot start."""
    loop = asyncio.get_running_loop()
    for option, port in (("port", config.port), ("cluster-port", config.cluster_port), ("peer-port", config.peer_port)):
        for server in await listen(loop, asyncio.Protocol, config.bind_addresses, port, 1, option=option):
            server.close()
            await server.wait_closed()


def _ask(config: Config, member: Address) -> ClusterMap:
    """Sends `CLUSTER JOIN` to `member` and returns the cluster map.

    Raises ClientError if the request fails, and StartError if the response is invalid.

    It blocks, because the node has nothing else to do yet.
    """
    secret = config.cluster.secret
    with Client(member, REPLY_S, is_admin=True) as client:
        request = msgspec.msgpack.encode(
            JoinRequest(
                node=_own_node(config, client.local_host),
                zone=config.zone,
                version=NEWEST_VERSION,
                election_timeout_ms=config.election_timeout_ms,
                nonce=os.urandom(16),
                tls_cluster=config.tls_cluster,
                lacks_credentials=not (config.requirepass or config.user or config.aclfile),
                protocol=PROTOCOL_REVISION,
            )
        )
        reply = client.call("CLUSTER", "JOIN", request, sign_request(secret, request))
    match reply:
        case [bytes(data), bytes(signature)] if hmac.compare_digest(signature, sign_response(secret, request, data)):
            try:
                cluster_map = ClusterMap.from_bytes(data)
            except ValueError as error:
                raise StartError(f"cannot join through {member}: its cluster map is invalid ({error})") from None
            log.info("node_joined", node=config.node, member=str(member))
            return cluster_map
    raise StartError(f"cannot join through {member}: its response is not signed with the cluster secret")


def _own_node(config: Config, local_host: str) -> Node:
    """Returns this node's id and addresses, as the cluster map will list them.

    `local_host` is the local address of the connection on which it asks a member to add it.
    """
    own = config.self_node
    host = local_host if config.has_no_host else own.host
    if is_loopback(host) and not is_loopback(local_host):
        raise StartError(
            f"the cluster cannot reach this node at {host}: set --bind or --host to an address such as {local_host}"
        )
    return Node(own.id, host, own.port, own.cluster_port, own.peer_port)


def _explain(error: ClientError) -> str:
    if error.code == "NOAUTH" or is_unknown_command(error):
        return "it is not a respkv node of a supported release"
    return str(error).removeprefix("ERR ")
