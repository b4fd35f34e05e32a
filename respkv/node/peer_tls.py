"""Stops a node from starting if the TLS between nodes that its TLS port implies would cut it off from its cluster.

Falling back to plaintext instead would let anyone on the network force it, so that remains the operator's decision.
"""

from __future__ import annotations

import asyncio
import enum
import ssl
from contextlib import suppress

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.config import Config, ConfigError
from respkv.constants.tunables import Tunables
from respkv.net import tls
from respkv.net.listener import connect
from respkv.peers.handshake import Handshake, HandshakeError


class _Answer(enum.Enum):
    NONE = enum.auto()
    TLS = enum.auto()
    PLAINTEXT = enum.auto()  # the member refuses TLS, and proves in plaintext that it has the cluster secret


async def refuse_if_cut_off(config: Config, changed_map: ClusterMap | None, tunables: Tunables) -> None:
    """Raises ConfigError if `tls-cluster` is implied, a member accepts only plaintext, and no majority accepts TLS.

    `changed_map` has the members if they differ from the configured ones.
    """
    topology = Topology.from_config(config) if changed_map is None else changed_map.topology
    others = [member for member in topology.nodes if member.id != config.node]
    if not config.is_tls_cluster_implied or not others:
        return
    context = tls.for_peers(config, dials=True)
    asking = {member.id: asyncio.create_task(_ask(config, member, context, tunables)) for member in others}
    missing = len(topology.nodes) // 2
    try:
        for answer in asyncio.as_completed(asking.values()):
            missing -= await answer is _Answer.TLS
            if not missing:
                return
    finally:
        for task in asking.values():
            task.cancel()
    if plaintext := [name for name, task in asking.items() if task.result() is _Answer.PLAINTEXT]:
        raise ConfigError(
            "tls-cluster",
            f"a TLS port implies TLS between nodes, but only plaintext is accepted by {', '.join(plaintext)}. Add the"
            ' line tls-cluster = "optional" on each node in turn, and remove it once all nodes have it',
        )


async def has_running_member(config: Config, tunables: Tunables) -> bool:
    """Whether another of the configured nodes proves that it has the cluster secret."""
    others = [member for member in Topology.from_config(config).nodes if member.id != config.node]
    context = None if config.tls_cluster == "no" else tls.for_peers(config, dials=True)
    answers = await asyncio.gather(*(_ask(config, member, context, tunables) for member in others))
    return any(answer is not _Answer.NONE for answer in answers)


async def _ask(config: Config, member: Node, context: ssl.SSLContext | None, tunables: Tunables) -> _Answer:
    with suppress(OSError, HandshakeError):
        async with asyncio.timeout(tunables.link_handshake_s):
            with suppress(OSError):
                if context is not None and await _has_secret(config, member, context, tunables):
                    return _Answer.TLS
            if await _has_secret(config, member, None, tunables):
                return _Answer.PLAINTEXT
    return _Answer.NONE


async def _has_secret(config: Config, member: Node, context: ssl.SSLContext | None, tunables: Tunables) -> bool:
    """Whether `member` proves that it has the cluster secret. This node sends no proof, so no link results."""
    loop, cluster = asyncio.get_running_loop(), config.cluster
    sock = await connect(
        loop, member.host, member.peer_port, tunables.link_handshake_s, lookup_s=tunables.link_lookup_s
    )
    name = None if context is None else member.host
    reader, writer = await asyncio.open_connection(sock=sock, ssl=context, server_hostname=name)
    try:
        handshake = Handshake(cluster.secret.encode(), dialer=True, alternate=cluster.alternate_secret.encode())
        writer.write(handshake.take_output())
        while not handshake.done and (data := await reader.read(1024)):
            handshake.feed(data)
        return handshake.done
    finally:
        writer.transport.abort()
