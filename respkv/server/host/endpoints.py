"""How clients of the cluster view are told to reach the nodes: `cluster-announce-*`, `cluster-preferred-endpoint-type`.

Every node tells the others what it announces of itself, when they connect and when that changes; a node that has said
nothing is reached at its host and `cluster-port` of the configuration. Where that host says no more than "this
machine", a client is told the address by which it has reached this node.

| kind       | fields after (kind, 0)                                        |
| ---------- | ------------------------------------------------------------- |
| `ANNOUNCE` | ip, port, hostname; empty, or 0, where nothing is announced    |
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from respkv import errors
from respkv.cluster.topology import Topology
from respkv.config import Config
from respkv.net.schema import Shape, require
from respkv.reply import RespError
from respkv.server.session.session import Session

ANNOUNCE: Final = 61

_Text = Annotated[str, msgspec.Meta(max_length=255, pattern=r"^[^\s,@]*$")]


class Announce(Shape):
    ip: _Text
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    hostname: _Text


SHAPES: Final[dict[int, type[Shape]]] = {ANNOUNCE: Announce}


class Endpoint(NamedTuple):
    """Where a client finds the cluster view of a node.

    Attributes:
        port: for this client: that of TLS if it speaks TLS.
        plain_port, tls_port: 0 if there is none.
        hostname: empty if the node has none.
        preferred: what the client is to connect to; empty for "where you are already".
    """

    ip: str
    port: int
    plain_port: int
    tls_port: int
    hostname: str
    preferred: str

    @property
    def others(self) -> dict[bytes, bytes]:
        """What is known beside what is preferred, as CLUSTER SLOTS tells it."""
        found = {b"ip": self.ip, b"hostname": self.hostname}
        return {name: text.encode() for name, text in found.items() if text and text != self.preferred}


class Endpoints:
    """What one node knows of all."""

    def __init__(self, topology: Topology, node: str, broadcast: Callable[[Any], None]) -> None:
        self._topology = topology
        self._node = node
        self._broadcast = broadcast
        self._announced: dict[str, tuple[str, int, str]] = {}
        self._preferred_type = "ip"
        self._tls_shift: int | None = None  # from each node's cluster port to that of TLS, if there is one
        self._all_mine: frozenset[str] = frozenset()  # addresses of which each is as good as the others

    def configure(self, config: Config) -> None:
        self._preferred_type = config.preferred_endpoint
        self._tls_shift = config.tls_cluster_port - config.cluster_port if config.tls_cluster_port else None
        if len(self._topology.nodes) == 1:
            self._all_mine = frozenset(address.removeprefix("-") for address in config.bind_addresses)
        own = (config.announce_ip, config.announce_port, config.announce_hostname)
        if own != self._announced.get(self._node, ("", 0, "")):
            self._announced[self._node] = own
            self._broadcast(self.message())

    def message(self) -> Any:
        """What to tell a node that has connected."""
        return (ANNOUNCE, 0, *self._announced.get(self._node, ("", 0, "")))

    def receive(self, peer: str, message: Any) -> None:
        """What another node says of itself. Raises BadMessage: the link is to be broken."""
        require(message, SHAPES)
        _, _, ip, port, hostname = message
        self._announced[peer] = (ip, port, hostname)

    def of(self, node_id: str, client: Session) -> Endpoint:
        """What to tell `client` of a node."""
        node = self._topology.node(node_id)
        ip, announced_port, hostname = self._announced.get(node_id, ("", 0, ""))
        if not ip:
            ip = node.host if client.is_unix else _seen_from(node.host, client.local_ip, node.host in self._all_mine)
        plain_port, tls_port = announced_port or node.cluster_port, 0
        if self._tls_shift == 0:  # nothing but TLS
            plain_port, tls_port = 0, plain_port
        elif self._tls_shift is not None:
            tls_port = node.cluster_port + self._tls_shift
        port = (tls_port or plain_port) if client.is_tls else (plain_port or tls_port)
        preferred = {"ip": ip, "hostname": hostname or "?"}.get(self._preferred_type, "")
        return Endpoint(ip, port, plain_port, tls_port, hostname, preferred)

    def moved(self, slot: int, node_id: str, client: Session) -> RespError:
        """What sends `client` to the node whose slot it is."""
        endpoint = self.of(node_id, client)
        return errors.moved(slot, endpoint.preferred, endpoint.port)


@lru_cache(maxsize=1024)
def _seen_from(host: str, reached: str, either: bool) -> str:
    """A node's `host` for a client that has reached this node at the address `reached`.

    That address takes the place of a host that leads only from this machine to itself, or nowhere: there the client
    finds all nodes that have such a host. So it does if it may use `either`.
    """
    here = ip_address(reached)
    if isinstance(here, IPv6Address) and here.ipv4_mapped is not None:
        here = here.ipv4_mapped
    try:
        address = ip_address(host)
    except ValueError:  # a name
        return str(here) if host == "localhost" and not here.is_loopback else host
    is_near = here.is_loopback and here.version == address.version
    if either or address.is_unspecified or (address.is_loopback and not is_near):
        return str(here)
    return host
