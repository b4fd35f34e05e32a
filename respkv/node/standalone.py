"""Prevents a cluster member that has lost its disk from starting a second cluster at the same address.

The first node of a cluster that grew by `--join` is configured as a single node until it gets that option too, which
the planner requires before it adds a replica. Until then, it cannot tell a first start from a lost disk. The other
members can: they keep dialing it, and their cluster map lists its id and address.

| the member's map arrives                | consequence                                                          |
| --------------------------------------- | -------------------------------------------------------------------- |
| shortly after a start without data      | the node starts with that map, as after `--join`, and is refilled    |
| after the node has opened its directory | the node stops, and a marker file keeps it from starting again       |

A node without a cluster secret has no peer listener and does not wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import Config
from respkv.constants.tunables import Tunables
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.net import tls
from respkv.node.identity.manifest import WrongDirectory
from respkv.peers.frames import Message
from respkv.peers.messages import MAP, STATUS, Status, decode_map
from respkv.peers.peers import Peers
from respkv.system.clock import Clock

log = structlog.get_logger()

MARKER: Final = "forked"  # a file in the data directory


def may_be_dialed(config: Config) -> bool:
    """Returns whether `config` describes a single node that members of a cluster could authenticate to."""
    return len(config.cluster.nodes) == 1 and bool(config.cluster.secret)


def is_listed_in(cluster_map: ClusterMap, config: Config) -> bool:
    """Returns whether `cluster_map` has had an online membership change and lists this node's id and address."""
    if not cluster_map.has_changed or config.node not in cluster_map.node_ids:
        return False
    listed, own = cluster_map.topology.node(config.node), config.self_node
    if (listed.port, listed.peer_port) != (own.port, own.peer_port):
        return False
    return listed.host == own.host or _is_local(listed.host)


def _is_local(host: str) -> bool:
    """Returns whether `host` is an address of this machine."""
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


async def wait_for_members(config: Config, agreement: str, clock: Clock, tunables: Tunables) -> ClusterMap | None:
    """Listens on the peer port for a short time, and returns the map of a cluster that lists this node, if any.

    It does not touch the data directory. `agreement` is the text of the settings that all nodes must share.
    """
    topology = Topology.from_config(config)
    peers = Peers(
        topology,
        config.node,
        config.cluster.secret.encode(),
        agreement,
        deliver=lambda _name, _message: None,
        connected=lambda _name: None,
        disconnected=lambda _name: None,
        dirty=lambda: None,
        tls=tls.peer_contexts(config),
        clock=clock,
        tunables=tunables,
    )
    peers.use_secrets(config)
    receiver = _MapReceiver(config, peers, topology.fingerprint)
    await peers.start(config.bind_addresses, config.peer_port, receiver)
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(tunables.wait_for_members_s):
                await receiver.has_map.wait()
    finally:
        await peers.stop()
    return receiver.map


class _MapReceiver:
    """Handles the connections from peers: asks every peer for its map, and lets no other traffic through."""

    refounders: tuple[str, ...] = ()

    def __init__(self, config: Config, peers: Peers, founding: str) -> None:
        self.map: ClusterMap | None = None
        self.has_map = asyncio.Event()
        self._config = config
        self._peers = peers
        self._status = Status(revision=0, cluster="", founding=founding, is_standalone=True)

    def link_up(self, name: str, _version: int, /) -> None:
        self._peers.send_control(name, (STATUS, msgspec.msgpack.encode(self._status)))

    def link_down(self, _name: str, /) -> None:
        """Does nothing: the member dials again."""

    def on_ping(self, _name: str, _claim: Any, /) -> None:
        """Ignores what a peer's ping says about its data directory; that is checked only after the node has started."""

    def receive(self, name: str, message: Message, /) -> None:
        if message[0] != MAP or self.map is not None:
            return
        offered = decode_map(message)
        if is_listed_in(offered, self._config):
            log.info("map_learned", revision=offered.revision, shards=len(offered.topology.shards), peer=name)
            self.map = offered
            self.has_map.set()


class _Fork(msgspec.Struct, frozen=True):
    """The content of the marker file: the client addresses of the cluster's other members."""

    members: tuple[str, ...]


def stop_if_listed(config: Config, disk: Disk, cluster_map: ClusterMap) -> None:
    """Handles a map that a running single node has received. Raises WrongDirectory if the map lists this node."""
    if not is_listed_in(cluster_map, config):
        return
    fork = _Fork(tuple(node.address for node in cluster_map.topology.nodes if node.id != config.node))
    try:
        checkedfile.write(config.dir / MARKER, fork, disk, mode=0o644)
    except OSError as error:
        log.warning("marker_not_written", file=str(config.dir / MARKER), reason=error.strerror)
    raise WrongDirectory(_message(config.dir, config.node, fork))


def refuse_if_forked(config: Config) -> None:
    """Raises WrongDirectory if `stop_if_listed` has stopped this node, so that a supervisor cannot restart it."""
    if may_be_dialed(config):
        refuse_marker(config.dir, config.node)


def refuse_marker(directory: Path, node: str) -> None:
    """Raises WrongDirectory if the directory has the marker file, even a corrupt one."""
    if (directory / MARKER).exists():
        fork = checkedfile.read(directory / MARKER, _Fork) or _Fork(("HOST:PORT",))
        raise WrongDirectory(_message(directory, node, fork))


def _message(directory: Path, node: str, fork: _Fork) -> str:
    members = ",".join(fork.members)
    return (
        f"{directory} holds the data of a single node, but the cluster at {members} has a member {node} at this"
        " address. That member has probably lost its directory, and the cluster lacks any writes made here since. The"
        f" data is unchanged. To rejoin, start the node with its own directory, or with an empty one and --join"
        f" {members}. To read this data, start it without a cluster secret on another port. If this node is unrelated"
        f" to that cluster, give it another secret and delete {directory / MARKER}."
    )
