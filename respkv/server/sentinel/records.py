"""Describes the cluster to one Sentinel client, as the master, replica and sentinel records of Redis Sentinel.

A record is a map with string values. It has the fields of Redis Sentinel that are meaningful here, and omits those
about Sentinel's own monitoring links and Redis replication offsets.

The *master* is the node that clients are sent to. A node's *standalone view* is its ordinary client port, on which it
serves all keys.
"""

from __future__ import annotations

from respkv.address import HostPort
from respkv.server.host.endpoints import Endpoints
from respkv.server.routing import SlotRouter
from respkv.server.sentinel.selection import Candidate, MasterSelection
from respkv.server.session.session import Session

Record = dict[bytes, bytes]


class Records:
    """Builds the records from the cluster's current nodes and from `selection`, which holds the ports and the
    availability that each node last reported.

    Attributes:
        name: the master name that clients ask for.
        master: the node that clients are sent to, or None while this node cannot name one. The caller sets it.
    """

    def __init__(self, name: str, router: SlotRouter, endpoints: Endpoints, selection: MasterSelection) -> None:
        self.name = name.encode()
        self.master: Candidate | None = None
        self._router = router
        self._endpoints = endpoints
        self._selection = selection

    @property
    def own_id(self) -> str:
        """This node's id in Redis's format of 40 hexadecimal digits."""
        return self._router.topology.redis_id(self._router.node)

    def master_address(self, client: Session) -> HostPort | None:
        """Returns the address of the master's standalone view, or None if there is no master."""
        master = self.master
        return None if master is None else self._data_address(master.node, master.tls_port, client)

    def master_record(self, client: Session) -> Record:
        """Returns the master's record. Without a master it describes this node, marked as down."""
        node, address = self._described_master(client)
        return self._record(self.name.decode(), node, address, "master", is_up=self.master is not None) | {
            b"role-reported": b"master",
            b"num-slaves": b"%d" % len(self.replica_records(client)),
            b"num-other-sentinels": b"%d" % len(self._peers()),
            b"quorum": b"%d" % (len(self._router.topology.nodes) // 2 + 1),
        }

    def replica_records(self, client: Session) -> list[Record]:
        """Returns a record for every node with a Sentinel port, other than the one in the master's record."""
        selection, own = self._selection, self._router.node
        master, master_address = self._described_master(client)
        statuses = {own: selection.status} | {peer: selection.peers[peer] for peer in self._peers()}
        records = []
        for node, status in statuses.items():
            address = self._data_address(node, status.tls_port, client)
            if node == master or address is None:
                continue
            is_up = self.master is not None and (status.since_ms > 0 if node == own else selection.is_available(node))
            replication = {
                b"role-reported": b"slave",
                b"master-link-status": b"ok" if is_up else b"err",
                b"master-host": master_address.host.encode(),
                b"master-port": b"%d" % master_address.port,
                b"slave-priority": b"100",
            }
            records.append(self._record(str(address), node, address, "slave", is_up=is_up) | replication)
        return records

    def sentinel_records(self, client: Session) -> list[Record]:
        """Returns a record for every other node that has reported a Sentinel port."""
        records = []
        for peer in self._peers():
            address = HostPort(self._host(peer, client), self._selection.peers[peer].sentinel_port)
            name = self._router.topology.redis_id(peer)
            records.append(self._record(name, peer, address, "sentinel", is_up=self._router.is_reachable(peer)))
        return records

    def _described_master(self, client: Session) -> tuple[str, HostPort]:
        """Returns the node that the master's record describes, and its address."""
        node, tls_port = self._router.node, self._selection.status.tls_port
        if self.master is not None:
            node, tls_port = self.master.node, self.master.tls_port
        return node, self._data_address(node, tls_port, client) or HostPort("?", 0)

    def _peers(self) -> list[str]:
        return [node.id for node in self._router.topology.nodes if node.id in self._selection.peers]

    def _host(self, node: str, client: Session) -> str:
        endpoint = self._endpoints.of(node, client)
        return endpoint.hostname if endpoint.hostname and endpoint.hostname == endpoint.preferred else endpoint.ip

    def _data_address(self, node: str, tls_port: int, client: Session) -> HostPort | None:
        """Returns the address of a node's standalone view, or None if the node has left the cluster."""
        try:
            port = self._router.topology.node(node).port
        except KeyError:
            return None
        return HostPort(self._host(node, client), tls_port or port)

    def _record(self, name: str, node: str, address: HostPort, role: str, *, is_up: bool) -> Record:
        return {
            b"name": name.encode(),
            b"ip": address.host.encode(),
            b"port": b"%d" % address.port,
            b"runid": self._router.topology.redis_id(node).encode(),
            b"flags": (role if is_up else f"s_down,{role},disconnected").encode(),
        }
