"""Where to find the members while the cluster map has outdated addresses.

A node *has moved* if its configuration gives it another address than the map does. The recorded address may then
belong to another cluster, because this one may run on copies of that cluster's directories. So neither clients nor
peers may be sent there.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from respkv.cluster.reports import Report
from respkv.cluster.topology import Node, Topology
from respkv.config import Config


class Addresses:
    """Compares the addresses in a node's configuration with the recorded ones."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._configured = {n.id: Node(n.id, n.host, n.port, n.cluster_port, n.peer_port) for n in config.cluster.nodes}
        self._last: tuple[Topology | None, Node | None] = None, None  # CLUSTER SLOTS asks for every range

    def moved_to(self, topology: Topology) -> Node | None:
        """Returns this node's configured address if it has moved."""
        known, own = self._last
        if topology is not known:
            own = self._compare(topology)
            self._last = topology, own
        return own

    def _compare(self, topology: Topology) -> Node | None:
        recorded = next((node for node in topology.nodes if node.id == self._config.node), None)  # none once removed
        if recorded is None or recorded.is_configured_by(self._config):
            return None
        own = self._configured[recorded.id]
        return replace(own, host=recorded.host) if self._config.has_no_host else own

    def has_cluster_moved(self, topology: Topology) -> bool:
        """Whether the configuration lists other members, and gives each of them and this node a new address."""
        listed = [node for node in topology.nodes if node.id in self._configured]
        return len(listed) > 1 and self.moved_to(topology) is not None and not any(map(self._is_as_configured, listed))

    def for_clients(self, topology: Topology, name: str, reports: Mapping[str, Report]) -> Node:
        """Returns the address to give to clients for the member `name`. Its ports are 0 if none can be trusted."""
        recorded, own, report = topology.node(name), self.moved_to(topology), reports.get(name)
        if name == self._config.node:
            return own or recorded
        if report is not None:
            return report.moved_to or recorded
        if own is None:
            return recorded
        if name in self._configured and not self._is_as_configured(recorded):
            return self._configured[name]
        return Node(name, recorded.host, 0, 0, 0)

    def _is_as_configured(self, recorded: Node) -> bool:
        return self._configured[recorded.id] == recorded
