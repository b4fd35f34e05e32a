"""The node addresses given to Redis Cluster clients: `cluster-announce-*`, `cluster-preferred-endpoint-type`.

Each node sends its announced address to its peers when they connect and when it changes. A node that announces nothing
is reached at its configured host and `cluster-port`. If that host is a loopback or wildcard address, a client is given
the address through which it reached this node.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import Annotated, Final, NamedTuple

import msgspec

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.config import Config
from respkv.config.values import ANNOUNCED_LENGTH_MAX, ANNOUNCED_PATTERN
from respkv.net.schema import Message
from respkv.peers.messenger import Announced, Messenger
from respkv.peers.service import Service
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.server.session.session import Session
from respkv.text.address import IPV6_LOOPBACK, HostPort

ANNOUNCE: Final = 61

_Text = Annotated[str, msgspec.Meta(max_length=ANNOUNCED_LENGTH_MAX, pattern=ANNOUNCED_PATTERN)]


class Announce(Message, tag=ANNOUNCE):
    """The address that the sender announces to clients. Unset fields are empty or 0."""

    ip: _Text
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    hostname: _Text


class Endpoint(NamedTuple):
    """The address of a node's Redis Cluster listener, as given to one client.

    Attributes:
        port: the port for this client: the TLS port if it uses TLS.
        plain_port, tls_port: 0 if the node has no such port.
        hostname: empty if the node has none.
        preferred: the host to connect to; empty means the host that the client is already connected to.
    """

    ip: str
    port: int
    plain_port: int
    tls_port: int
    hostname: str
    preferred: str

    @property
    def others(self) -> dict[bytes, bytes]:
        """The addresses other than the preferred one, in the format of CLUSTER SLOTS."""
        found = {b"ip": self.ip, b"hostname": self.hostname}
        return {name: text.encode() for name, text in found.items() if text and text != self.preferred}


class Endpoints(Service):
    """The endpoints of all nodes, as known to this node. `address_of` returns a member's own address.

    Attributes:
        sentinel_master: returns the master's address for a client if the Sentinel port lists this node as a replica.
    """

    messages = (Announce,)

    def __init__(
        self,
        topology: Topology,
        messenger: Messenger,
        sentinel_master: Callable[[Session], HostPort | None],
        address_of: Callable[[Topology, str], Node] = Topology.node,
    ) -> None:
        self.sentinel_master = sentinel_master
        self._topology = topology
        self._address_of = address_of
        self._node = messenger.node
        self._own: Announced[Announce] = Announced(messenger)
        self._addresses: dict[str, tuple[str, int, str]] = {}
        self._preferred_type = "ip"
        self._tls_port_offset: int | None = None  # TLS port minus plain cluster port, assumed equal on all nodes
        self._bind_addresses: frozenset[str] = frozenset()
        self._prefers_ipv4 = False  # `::1` is only an extra address, which other nodes may lack

    def follow(self, cluster_map: ClusterMap) -> None:
        self._topology = cluster_map.topology

    def configure(self, config: Config) -> None:
        self._preferred_type = config.preferred_endpoint
        self._tls_port_offset = config.tls_cluster_port - config.cluster_port if config.tls_cluster_port else None
        self._bind_addresses = frozenset(address.removeprefix("-") for address in config.bind_addresses)
        self._prefers_ipv4 = IPV6_LOOPBACK in config.loopback_addresses
        own = self._addresses[self._node] = (config.announce_ip, config.announce_port, config.announce_hostname)
        self._own.set(Announce(0, *own))

    def receive(self, peer: str, message: Announce) -> None:
        self._addresses[peer] = (message.ip, message.port, message.hostname)

    def node(self, node_id: str) -> Node:
        """Returns a member's host and ports, whatever it announces. Raises KeyError."""
        return self._address_of(self._topology, node_id)

    def of(self, node_id: str, client: Session) -> Endpoint:
        """Returns the endpoint at which `client` can reach node `node_id`."""
        node = self.node(node_id)
        ip, announced_port, hostname = self._addresses.get(node_id, ("", 0, ""))
        if not ip:
            # The bind addresses of a single node are interchangeable.
            interchangeable = len(self._topology.nodes) == 1 and node.host in self._bind_addresses
            reached = client.local_ip
            if self._prefers_ipv4 and reached == IPV6_LOOPBACK:
                reached = Config.bind
            ip = node.host if client.is_unix else _seen_from(node.host, reached, interchangeable)
        plain_port, tls_port = announced_port or node.cluster_port, 0
        if self._tls_port_offset == 0:  # TLS only
            plain_port, tls_port = 0, plain_port
        elif self._tls_port_offset is not None and node.cluster_port:
            tls_port = node.cluster_port + self._tls_port_offset
        port = (tls_port or plain_port) if client.is_tls else (plain_port or tls_port)
        preferred = {"ip": ip, "hostname": hostname or "?"}.get(self._preferred_type, "")
        return Endpoint(ip, port, plain_port, tls_port, hostname, preferred)

    def moved(self, slot: int, node_id: str, client: Session) -> RespError:
        """Returns the MOVED error that redirects `client` to node `node_id` for `slot`."""
        endpoint = self.of(node_id, client)
        return errors.moved(slot, endpoint.preferred, endpoint.port)


@lru_cache(maxsize=1024)
def _seen_from(host: str, reached: str, interchangeable: bool) -> str:
    """Translates a node's `host` for a client that reached this node at the address `reached`.

    `reached` replaces a wildcard host, and a loopback host that the client cannot use: all nodes with such a host are
    on this machine. It also replaces `host` if `interchangeable` is true, which means that both are addresses of a
    single-node cluster.
    """
    here = ip_address(reached)
    if isinstance(here, IPv6Address) and here.ipv4_mapped is not None:
        here = here.ipv4_mapped
    try:
        address = ip_address(host)
    except ValueError:  # a host name
        return str(here) if host == "localhost" and not here.is_loopback else host
    is_local_client = here.is_loopback and here.version == address.version
    if interchangeable or address.is_unspecified or (address.is_loopback and not is_local_client):
        return str(here)
    return host
