"""Describes the cluster to one Sentinel client, as the master, replica and sentinel records of Redis Sentinel.

A Sentinel record is a map with string values. It has the fields of Redis Sentinel that are meaningful here, and omits
those about Sentinel's own monitoring links and Redis replication offsets.
"""

from __future__ import annotations

from respkv.server.identity.endpoints import Endpoints
from respkv.server.routing import SlotRouter
from respkv.server.sentinel.selection import Candidate, MasterSelection
from respkv.server.session.session import Session
from respkv.system.clock import Clock
from respkv.text.address import HostPort

Record = dict[bytes, bytes]


class SentinelRecords:
    """Builds the records from the cluster's current nodes and from `selection`, which holds the ports and the
    availability that each node last reported.

    Attributes:
        name: the master name that clients ask for.
        master: None while this node cannot name one. The caller sets it.
        hosts: the `replica-announce-ip` of each node that has reported one. The caller sets them.
        down_since_ms: when each instance that is down, by role and node, was first seen so, in Unix milliseconds.
    """

    def __init__(
        self, name: str, router: SlotRouter, endpoints: Endpoints, selection: MasterSelection, clock: Clock
    ) -> None:
        self.name = name.encode()
        self.master: Candidate | None = None
        self.hosts: dict[str, str] = {}
        self.down_since_ms: dict[tuple[str, str], int] = {}
        self._router = router
        self._endpoints = endpoints
        self._selection = selection
        self._unix_ms = clock.unix_ms

    @property
    def own_id(self) -> str:
        """This node's id in Redis's format of 40 hexadecimal digits."""
        return self._router.topology.redis_id(self._router.node)

    @property
    def usable_sentinels(self) -> int:
        """The number of nodes with a Sentinel port that this node reaches, including itself."""
        return 1 + sum(map(self._router.is_reachable, self._peers()))

    def settings(self, client: Session) -> Record:
        """Returns the parameters of SENTINEL CONFIG GET that are meaningful here: the address of this Sentinel port."""
        return {
            b"announce-ip": self._host(self._router.node, client).encode(),
            b"announce-port": b"%d" % self._selection.status.sentinel_port,
        }

    def update_down_times(self) -> None:
        """Updates `down_since_ms`. Call it after every update of `master` and of the selection."""
        selection, own, peers = self._selection, self._router.node, self._peers()
        down = [("sentinel", peer) for peer in peers if not self._router.is_reachable(peer)]
        down += [("slave", peer) for peer in peers if self.master is None or not selection.is_available(peer)]
        if self.master is None:
            down.append(("master", own))
        elif not selection.status.since_ms:
            down.append(("slave", own))
        self.down_since_ms = {each: self.down_since_ms.get(each) or self._unix_ms() for each in down}

    def replica_of(self, client: Session) -> HostPort | None:
        """Returns the master's address if `client` uses a listed replica, and otherwise None."""
        if client.cluster_view or self.master is None or self.master.node == self._router.node:
            return None
        return self.master_address(client)

    def master_address(self, client: Session) -> HostPort | None:
        """Returns the address of the master's standalone view, or None if there is no master."""
        master = self.master
        return None if master is None else self._data_address(master.node, master.data_port, client)

    def master_record(self, client: Session) -> Record:
        """Returns the master's record. Without a master it describes this node, marked as down."""
        node, address = self._described_master(client)
        return self._record(self.name.decode(), node, address, "master") | {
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
            address = self._data_address(node, status.data_port, client)
            if node == master or address is None:
                continue
            replication = {
                b"role-reported": b"slave",
                b"master-link-status": b"err" if ("slave", node) in self.down_since_ms else b"ok",
                b"master-host": master_address.host.encode(),
                b"master-port": b"%d" % master_address.port,
                b"slave-priority": b"100",
            }
            records.append(self._record(str(address), node, address, "slave") | replication)
        return records

    def sentinel_records(self, client: Session) -> list[Record]:
        """Returns a record for every other node that has reported a Sentinel port."""
        records = []
        for peer in self._peers():
            address = HostPort(self._host(peer, client), self._selection.peers[peer].sentinel_port)
            name = self._router.topology.redis_id(peer)
            records.append(self._record(name, peer, address, "sentinel"))
        return records

    def _described_master(self, client: Session) -> tuple[str, HostPort]:
        """Returns the node that the master's record describes, and its address."""
        node, data_port = self._router.node, self._selection.status.data_port
        if self.master is not None:
            node, data_port = self.master.node, self.master.data_port
        return node, self._data_address(node, data_port, client) or HostPort("?", 0)

    def _peers(self) -> list[str]:
        return [node.id for node in self._router.topology.nodes if node.id in self._selection.peers]

    def _host(self, node: str, client: Session) -> str:
        if announced := self.hosts.get(node):
            return announced
        endpoint = self._endpoints.of(node, client)
        return endpoint.hostname if endpoint.hostname and endpoint.hostname == endpoint.preferred else endpoint.ip

    def _data_address(self, node: str, data_port: int, client: Session) -> HostPort | None:
        """Returns the address of a node's standalone view, or None if the node has left the cluster."""
        try:
            port = self._endpoints.node(node).port
        except KeyError:
            return None
        return HostPort(self._host(node, client), data_port or port)

    def _record(self, name: str, node: str, address: HostPort, role: str) -> Record:
        record = {
            b"name": name.encode(),
            b"ip": address.host.encode(),
            b"port": b"%d" % address.port,
            b"runid": self._router.topology.redis_id(node).encode(),
            b"flags": role.encode(),
        }
        if (since_ms := self.down_since_ms.get((role, node))) is not None:
            record[b"flags"] = f"s_down,{role},disconnected".encode()
            # rueidis checks this field instead of the flags.
            record[b"s-down-time"] = b"%d" % max(0, self._unix_ms() - since_ms)
        return record
