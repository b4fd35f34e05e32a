"""The links between nodes: one connection per pair of nodes, shared by all shards (`respkv.cluster.link`).

The node that comes first in the topology dials. Both ends prove that they know the cluster secret (`handshake`), and
the first message names the sender, its cluster and the fingerprint of its topology. At most `HANDSHAKES_MAX`
connections may be in this phase; beyond that the oldest is closed.

With a `Gate`, a new link is *blocked*: it carries only pings, and counts as connected once the gate unblocks it.

Delivery is at most once, and in order for the lifetime of a link. A link that breaks loses the messages in flight, and
`disconnected` is called. A node that shuts down gracefully first asks its peers to stop sending, and waits up to
`LEAVE_S` for their remaining messages so that it can respond to them.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import structlog

from respkv.cluster.frames import Message
from respkv.cluster.link import DEAD_AFTER_S, Counts, Link
from respkv.cluster.messages import HELLO, LEAVING, LEFT, PING, Hello, Ping, PingWithClaim
from respkv.cluster.timeofday import wall_ms
from respkv.cluster.topology import Topology
from respkv.net.listener import connect, listen, relisten
from respkv.net.tls import PeerContexts

log = structlog.get_logger()

HANDSHAKE_S = 5.0
REFUSED_LOG_INTERVAL_S = 1.0
BROKEN_LOG_INTERVAL_S = 60.0
LEAVE_S = 0.5
HANDSHAKES_MAX = 128
BACKLOG = 512


class Gate(Protocol):
    """Decides which links carry traffic, by calling `Peers.present`, `Peers.unblock` and `Peers.block`."""

    def link_up(self, name: str) -> None: ...

    def link_down(self, name: str) -> None: ...

    def heard(self, name: str, claim: Any) -> None:
        """Handles a ping from node `name`; `claim` is None if it carried none. May raise BadMessage."""


class Peers:
    """All links of this node.

    Args:
        agreement: the settings that all nodes must share, as text. A node with different ones is refused.
        deliver: called as `deliver(node_id, message)` for each message received, a list that starts with an int. If it
            raises `BadMessage`, the link is closed.
        connected, disconnected: called with the peer's id when a link becomes ready and when it is lost.
        dirty: called when there is output to flush in this loop iteration.
        tls: the TLS contexts for links, or None for plain TCP.
        heard_time: called with a peer's id and the current reading of its wall clock in milliseconds.
        other_map: called with the fingerprint of a peer of this cluster that has another topology and is refused.
    """

    def __init__(
        self,
        topology: Topology,
        node: str,
        secret: bytes,
        agreement: str,
        *,
        deliver: Callable[[str, Message], None],
        connected: Callable[[str], None],
        disconnected: Callable[[str], None],
        dirty: Callable[[], None],
        tls: PeerContexts | None = None,
        heard_time: Callable[[str, int], None] = lambda name, unix_ms: None,
        other_map: Callable[[str], None] = lambda fingerprint: None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.secret = secret
        self.hello = Hello(HELLO, node, topology.cluster_id, topology.fingerprint, agreement)
        self.deliver = deliver
        self.links: dict[str, Link] = {}
        self.gate: Gate | None = None
        self._blocked: dict[str, Link] = {}
        self.counts = Counts()
        self.heard_time = heard_time
        self._other_map = other_map
        self._topology = topology
        self._node = node
        self._connected = connected
        self._disconnected = disconnected
        self._dirty = dirty
        self._tls = tls
        self._waiting: list[Link] = []
        self._handshaking: dict[Link, asyncio.TimerHandle] = {}  # connections in the handshake, oldest first
        self._broken: dict[str | None, tuple[str, float]] = {}  # by peer: the last failure and when it was logged
        self._refused: dict[str, tuple[float, int]] = {}  # by reason: when last logged, and the count since
        self._servers: list[asyncio.Server] = []
        self._sending: set[Link] = set()  # during shutdown, the links whose peers may still send
        self._all_drained = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, addresses: Sequence[str], port: int) -> None:
        """Listens on the peer port and dials the nodes that come after this one. Raises ConfigError."""
        if len(self._topology.nodes) == 1:
            return
        context = self._tls.listens if self._tls is not None else None
        self._servers = await listen(self.loop, self._accept, addresses, port, BACKLOG, context, option="peer-port")
        names = [node.id for node in self._topology.nodes]
        for name in names[names.index(self._node) + 1 :]:
            self._tasks.append(self.loop.create_task(self._dial(name)))
        self._tasks.append(self.loop.create_task(self._watch()))

    def _accept(self) -> Link:
        return Link(self, None)

    async def renew(self, tls: PeerContexts | None) -> None:
        """Uses these certificates for links that are established from now on."""
        self._tls = tls
        if tls is not None:
            self._servers = await relisten(self.loop, self._accept, self._servers, BACKLOG, tls.listens)

    async def leave(self) -> None:
        """Asks all peers to stop sending and waits up to `LEAVE_S` for their remaining messages."""
        self._sending = {link for name, link in self.links.items() if self.send(name, (LEAVING,))}
        self.flush()
        if self._sending:
            self._all_drained.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_S):
                    await self._all_drained.wait()
        self.flush()
        await asyncio.sleep(0)  # lets the event loop send what was written

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for server in self._servers:
            server.close()
        for link in (*self.links.values(), *self._blocked.values(), *self._handshaking):
            link.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def send(self, name: str, message: Message) -> bool:
        """Queues a message for this iteration's frame to node `name`.

        Returns False and drops the message if there is no link or that node is shutting down.
        """
        link = self.links.get(name)
        if link is None or link.parting:
            return False
        if not link.out:
            self._waiting.append(link)
            self._dirty()
        link.out.append(message)
        return True

    def waiting_bytes(self, name: str) -> int:
        """Returns how many bytes from earlier loop iterations are still buffered for node `name`."""
        link = self.links.get(name)
        return 0 if link is None else link.waiting_bytes

    def queued(self, name: str) -> list[Message]:
        """Returns the messages queued for node `name` in this loop iteration."""
        link = self.links.get(name)
        return [] if link is None else link.out

    def flush(self) -> None:
        """Sends the messages queued in this loop iteration, one frame per peer."""
        waiting, self._waiting = self._waiting, []
        for link in waiting:
            link.flush()

    # -- called by the gate

    def present(self, name: str, claim: bytes) -> None:
        """Sends node `name` a ping with `claim` immediately, ahead of any later message."""
        link = self.links.get(name) or self._blocked[name]
        link.send_now([PingWithClaim(PING, wall_ms(), claim)])
        self.counts.sent_pings += 1

    def unblock(self, name: str) -> None:
        link = self._blocked.pop(name, None)
        if link is not None:
            link.is_blocked = False
            self.links[name] = link
            log.info("peer_connected", peer=name)
            self._connected(name)

    def block(self, name: str) -> None:
        link = self.links.pop(name, None)
        if link is not None:
            link.is_blocked = True
            self._blocked[name] = link
            log.info("peer_disconnected", peer=name)
            self._disconnected(name)

    # -- called by links

    def pinged(self, link: Link, claim: Any) -> None:
        if self.gate is not None and link.name is not None:
            self.gate.heard(link.name, claim)

    def admit(self, link: Link) -> None:
        """Registers a connection that has not identified itself yet, and closes the oldest if there are too many."""
        if len(self._handshaking) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshaking))
            self._end_handshake(oldest)
            oldest.abort()
        self._handshaking[link] = self.loop.call_later(HANDSHAKE_S, link.abort)

    def _end_handshake(self, link: Link) -> None:
        timer = self._handshaking.pop(link, None)
        if timer is not None:
            timer.cancel()

    def refused(self, reason: str, address: Any) -> None:
        """Logs a failed handshake, at most once per second for each reason, with the number suppressed in between."""
        now = self.loop.time()
        logged_at, suppressed = self._refused.get(reason, (float("-inf"), 0))
        if now - logged_at < REFUSED_LOG_INTERVAL_S:
            self._refused[reason] = (logged_at, suppressed + 1)
            return
        log.warning("peer_refused", reason=reason, address=address, untold_before=suppressed)
        self._refused[reason] = (now, 0)

    def broken(self, peer: str | None, reason: str, *, once: bool) -> None:
        """Logs why the link to `peer` failed.

        `once` means that it could not be established. That is retried every second, so the same reason is logged at
        most once a minute.
        """
        now = self.loop.time()
        logged, logged_at = self._broken.get(peer, ("", 0.0))
        if not once or reason != logged or now - logged_at >= BROKEN_LOG_INTERVAL_S:
            log.warning("peer_link_broken", peer=peer, reason=reason)
            self._broken[peer] = reason, now

    def welcome(self, link: Link, hello: Hello, *, dialed: str | None) -> str | None:
        """Accepts a link whose peer has sent `hello`. Returns the reason if it is refused, and otherwise None."""
        name, fingerprint, agreement = hello.node, hello.fingerprint, hello.agreement
        known = [node.id for node in self._topology.nodes if node.id != self._node]
        if name not in known or (dialed is not None and name != dialed):
            return f"unexpected node {name!r}"
        if hello.cluster_id != self._topology.cluster_id:
            return f"node {name} belongs to another cluster"
        if fingerprint != self._topology.fingerprint:
            self._other_map(fingerprint)
            here = len(self._topology.shards)
            return f"node {name} has other cluster.shards, cluster.replicas or cluster.nodes; shards here: {here}"
        if agreement != self.hello.agreement:
            own = self.hello.agreement
            return f"node {name} has {agreement!r}, this one {own!r}: all must run the same version and agree"
        self._end_handshake(link)
        old = self.links.get(name) or self._blocked.get(name)
        if old is not None:
            old.abort()
            old.name = None
            self._forget(name)
        link.name, link.is_blocked = name, True
        self._blocked[name] = link
        self._broken.pop(name, None)
        if self.gate is None:
            self._ping(link)
            self.unblock(name)
        else:
            self.gate.link_up(name)
        return None

    def _forget(self, name: str) -> None:
        self.block(name)
        del self._blocked[name]
        if self.gate is not None:
            self.gate.link_down(name)

    def dismiss(self, link: Link) -> None:
        """Confirms a peer's shutdown. It receives what has been queued so far and nothing after that."""
        self.send(str(link.name), (LEFT,))
        link.parting = True

    def drained(self, link: Link) -> None:
        """Notes that the peer on `link` will send nothing more."""
        self._sending.discard(link)
        if not self._sending:
            self._all_drained.set()

    def lost(self, link: Link) -> None:
        self._end_handshake(link)
        self.drained(link)
        name = link.name
        if name is not None and link in (self.links.get(name), self._blocked.get(name)):
            self._forget(name)

    # -- tasks

    async def _dial(self, name: str) -> None:
        peer = self._topology.node(name)
        delay = 0.05
        while True:
            if name not in self.links and name not in self._blocked:
                with contextlib.suppress(OSError, TimeoutError):
                    async with asyncio.timeout(HANDSHAKE_S):
                        context = self._tls.dials if self._tls is not None else None
                        _, link = await self.loop.create_connection(
                            lambda: Link(self, name),
                            sock=await connect(self.loop, peer.host, peer.peer_port),
                            ssl=context,
                            server_hostname=peer.host if context is not None else None,
                        )
                    await link.closed.wait()
                    delay = 0.05 if link.name is not None else delay
            await asyncio.sleep(delay * (0.75 + random.random() / 2))
            delay = min(delay * 1.5, 1.0)

    async def _watch(self) -> None:
        """Pings every link so that idle ones stay alive, and closes those that are dead."""
        while True:
            await asyncio.sleep(DEAD_AFTER_S / 4)
            for link in (*self.links.values(), *self._blocked.values()):
                link.check(self.loop.time())
                self._ping(link)

    def _ping(self, link: Link) -> None:
        if not link.parting:
            if not link.out:
                self._waiting.append(link)
                self._dirty()
            link.out.append(Ping(PING, wall_ms()))
            self.counts.sent_pings += 1
