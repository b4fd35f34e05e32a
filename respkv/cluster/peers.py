"""The links between nodes: one connection per pair of nodes for all shards (`respkv.cluster.link`).

The node that comes first in the topology dials. Both ends prove that they know the cluster's secret (`handshake`); the
first message names the sender, its cluster and the fingerprint of its topology. At most `HANDSHAKES_MAX` connections
may be on the way to that; the oldest of more is closed.

With a `Gate`, a new link is *blocked*: it carries only pings, and counts as connected once the gate unblocks it.

Delivery is at most once and in order while a link lasts; a link that breaks loses what was under way, and
`disconnected` says so. A node that stops in order asks the others first to send nothing more, and waits for what they
had sent (`LEAVE_S` at the most), so that it can be answered.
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
REFUSED_TOLD_S = 1.0
BROKEN_TOLD_S = 60.0
LEAVE_S = 0.5
HANDSHAKES_MAX = 128
BACKLOG = 512


class Gate(Protocol):
    """Decides which links carry traffic, by calling `Peers.present`, `Peers.unblock` and `Peers.block`."""

    def link_up(self, name: str) -> None: ...

    def link_down(self, name: str) -> None: ...

    def heard(self, name: str, claim: Any) -> None:
        """Node `name` has sent a ping, with a claim or None. May raise BadMessage."""


class Peers:
    """All links of this node.

    Args:
        agreement: settings that all nodes must share, as text; a node with other ones is refused.
        deliver: called as `deliver(node_id, message)` for each message received, a list that begins with an int; a
            `BadMessage` that it raises breaks the link.
        connected, disconnected: called with the node's id when a link is ready and when it is gone.
        dirty: called when there is something to flush this turn.
        tls: what links are encrypted with; None: they are not.
        heard_time: called with a node's id and what its wall clock has just shown, in ms.
        other_map: called with the fingerprint of another map that a node of this cluster has; it is refused.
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
        self._greeting: dict[Link, asyncio.TimerHandle] = {}  # in the order of their coming
        self._broken: dict[str | None, tuple[str, float]] = {}  # by node: why there is no link, and when that was told
        self._refused: dict[str, tuple[float, int]] = {}  # by reason: when one was told of, and how many were not since
        self._servers: list[asyncio.Server] = []
        self._sending: set[Link] = set()  # whose other ends may still send, though this node leaves
        self._all_said = asyncio.Event()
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
        """Links that are made from now on use other certificates."""
        self._tls = tls
        if tls is not None:
            self._servers = await relisten(self.loop, self._accept, self._servers, BACKLOG, tls.listens)

    async def leave(self) -> None:
        """Has the others send nothing more, and waits for what they had sent, but not for long."""
        self._sending = {link for name, link in self.links.items() if self.send(name, (LEAVING,))}
        self.flush()
        if self._sending:
            self._all_said.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_S):
                    await self._all_said.wait()
        self.flush()
        await asyncio.sleep(0)  # what was written leaves with the loop's turn

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for server in self._servers:
            server.close()
        for link in (*self.links.values(), *self._blocked.values(), *self._greeting):
            link.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def send(self, name: str, message: Message) -> bool:
        """Joins this turn's frame to node `name`; False if there is no link, or that node is about to stop (the message
        is dropped)."""
        link = self.links.get(name)
        if link is None or link.parting:
            return False
        if not link.out:
            self._waiting.append(link)
            self._dirty()
        link.out.append(message)
        return True

    def waiting_bytes(self, name: str) -> int:
        """What node `name` has not taken yet of what was sent in earlier turns."""
        link = self.links.get(name)
        return 0 if link is None else link.waiting_bytes

    def queued(self, name: str) -> list[Message]:
        """The messages for node `name` that this turn has gathered so far."""
        link = self.links.get(name)
        return [] if link is None else link.out

    def flush(self) -> None:
        """Sends what this turn has gathered, one frame per peer."""
        waiting, self._waiting = self._waiting, []
        for link in waiting:
            link.flush()

    # -- called by the gate

    def present(self, name: str, claim: bytes) -> None:
        """Sends node `name` a ping with `claim`, ahead of whatever is sent to it later."""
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
        """Counts a connection whose other end has not named itself; the oldest of too many goes."""
        if len(self._greeting) >= HANDSHAKES_MAX:
            oldest = next(iter(self._greeting))
            self._over(oldest)
            oldest.abort()
        self._greeting[link] = self.loop.call_later(HANDSHAKE_S, link.abort)

    def _over(self, link: Link) -> None:
        timer = self._greeting.pop(link, None)
        if timer is not None:
            timer.cancel()

    def refused(self, reason: str, address: Any) -> None:
        """Logs a stranger who was thrown out: of many with the same reason one per second, and how many others."""
        now = self.loop.time()
        told_at, untold = self._refused.get(reason, (float("-inf"), 0))
        if now - told_at < REFUSED_TOLD_S:
            self._refused[reason] = (told_at, untold + 1)
            return
        log.warning("peer_refused", reason=reason, address=address, untold_before=untold)
        self._refused[reason] = (now, 0)

    def broken(self, peer: str | None, reason: str, *, once: bool) -> None:
        """Logs why there is no link to node `peer`. `once`: it could not even be made. That is tried every second, and
        the same reason told again after a minute at the earliest."""
        now = self.loop.time()
        told, told_at = self._broken.get(peer, ("", 0.0))
        if not once or reason != told or now - told_at >= BROKEN_TOLD_S:
            log.warning("peer_link_broken", peer=peer, reason=reason)
            self._broken[peer] = reason, now

    def welcome(self, link: Link, hello: Hello, *, dialed: str | None) -> str | None:
        """Takes a link whose other end has named itself; returns why not, if not."""
        name, fingerprint, agreement = hello.node, hello.fingerprint, hello.agreement
        known = [node.id for node in self._topology.nodes if node.id != self._node]
        if name not in known or (dialed is not None and name != dialed):
            return f"unexpected node {name!r}"
        if hello.cluster_id != self._topology.cluster_id:
            return f"node {name} is of another cluster"
        if fingerprint != self._topology.fingerprint:
            self._other_map(fingerprint)
            here = len(self._topology.shards)
            return f"node {name} has other cluster.shards, cluster.replicas or cluster.nodes; shards here: {here}"
        if agreement != self.hello.agreement:
            own = self.hello.agreement
            return f"node {name} has {agreement!r}, this one {own!r}: all must run the same version and agree"
        self._over(link)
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
        """The other end is about to stop: it gets what was sent so far."""
        self.send(str(link.name), (LEFT,))
        link.parting = True

    def drained(self, link: Link) -> None:
        """From the other end nothing more comes."""
        self._sending.discard(link)
        if not self._sending:
            self._all_said.set()

    def lost(self, link: Link) -> None:
        self._over(link)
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
        """Keeps idle links known to be alive, and breaks those on which nothing comes any more."""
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
