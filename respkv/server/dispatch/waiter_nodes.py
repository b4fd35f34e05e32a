"""Keeps a leader from serving the waiters of a node that has been cut off, is frozen or has crashed.

A link is closed only after several seconds of silence, and an element that is popped for a client of a failed node is
lost. A leader therefore probes each node that has waiters on it, once per tick. A node that has answered no probe for
`SILENT_TICKS` is *silent*: the leader drops its waiters, and asks it to register them again, which it does when that
message arrives. Silence is counted in ticks, so that a stall of the leader itself does not count.

A probe also follows each reply to a blocking command of another node. Links deliver in order, so the answer confirms
that the reply has arrived. If the link closes first, the leader logs the elements as unconfirmed. It cannot push them
back, because the client may have received them. A node that is still running accounts for them itself, so the leader
logs them as undelivered only if that node has restarted or is removed.

The same tick times the peeks that the leader has woken, and the waiters that claim idle stream entries
(`respkv.shard.state.wait_queues`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog

from respkv.cluster.map import ClusterMap
from respkv.net.schema import Count, Message
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.blocking.undelivered import log_unconfirmed
from respkv.shard.protocol.blocking import REVIEW
from respkv.shard.state.wait_queues import Delivery

log = structlog.get_logger()

SILENT_TICKS: Final = 5


class WaiterProbe(Message, tag=237):
    """Asks the receiver to answer with `number`, which grows with each probe on a link."""

    number: Count


class WaiterProbeAck(Message, tag=238):
    """The answer to the probe with this `number`."""

    number: Count


class WaitersDropped(Message, tag=239):
    """The sender has dropped the receiver's waiters from the wait queues of `shard`."""


@dataclass
class _Peer:
    """The probes on the link to one peer.

    Attributes:
        sent: the number of the latest probe.
        silent_ticks: the ticks in which a probe was sent since the last answer.
        unconfirmed: the deliveries that may not have arrived, each with the number of the probe that followed it.
    """

    sent: int = 0
    silent_ticks: int = 0
    unconfirmed: deque[tuple[int, Delivery]] = field(default_factory=deque)


class WaiterNodes(Service):
    """Probes the nodes that have waiters on this node's shards, and answers the probes of other leaders.

    `is_paused` returns whether CLIENT PAUSE is in effect. No idle entry is claimed meanwhile, because that is a write.
    """

    messages = (WaiterProbe, WaiterProbeAck, WaitersDropped)

    def __init__(self, handles: Sequence[ShardHandle], messenger: Messenger, is_paused: Callable[[], bool]) -> None:
        self._handles = handles
        self._messenger = messenger
        self._is_paused = is_paused
        self._peers: dict[str, _Peer] = {}
        self._processes: dict[str, str] = {}  # by node, that of its latest link
        self._in_doubt: dict[str, list[Delivery]] = {}  # by node, those that were unconfirmed when its link closed

    def on_deliveries(self, deliveries: Sequence[Delivery]) -> None:
        """Tracks the replies to blocking commands that an applied entry has just sent."""
        messenger = self._messenger
        for node in dict.fromkeys(each.node for each in deliveries if each.node != messenger.node):
            own = [each for each in deliveries if each.node == node]
            if messenger.can_send(node, WaiterProbe):
                peer = self._probe(node)
                peer.unconfirmed.extend((peer.sent, each) for each in own)
            else:  # the link has closed since the execution
                for each in own:
                    self._doubt(each)

    def tick(self) -> None:
        nodes: set[str] = set()
        for handle in self._handles:
            if handle.leadership.leads and (machine := handle.state.reader) is not None:
                queues, now_ms = machine.wait_queues, machine.time.now_ms() - machine.db.ahead_ms
                nodes.update(queues.count_by_node)
                if queues.tick() or (queues.has_idle_entries(now_ms) and not self._is_paused()):
                    handle.submit(list(REVIEW))
        nodes.update(node for node, peer in self._peers.items() if peer.silent_ticks > SILENT_TICKS)
        for node in sorted(nodes - {self._messenger.node}):
            if self._messenger.can_send(node, WaiterProbe):
                peer = self._probe(node)
                peer.silent_ticks += 1
                if peer.silent_ticks > SILENT_TICKS:
                    self._drop_waiters(node)

    def _probe(self, node: str) -> _Peer:
        peer = self._peers.setdefault(node, _Peer())
        peer.sent += 1
        self._messenger.send(node, WaiterProbe(0, peer.sent))
        return peer

    def _drop_waiters(self, node: str) -> None:
        for handle in self._handles:
            if handle.leadership.leads and handle.inbox.drop_waiters(node):
                log.info("waiters_dropped", shard=handle.shard, peer=node)
                self._messenger.send(node, WaitersDropped(handle.shard))

    def receive(self, sender: str, message: WaiterProbe | WaiterProbeAck | WaitersDropped) -> None:
        if isinstance(message, WaiterProbe):
            self._messenger.send(sender, WaiterProbeAck(0, message.number))
        elif isinstance(message, WaitersDropped):
            self._handles[message.shard].blocked.register_again()
        elif (peer := self._peers.get(sender)) is not None:
            peer.silent_ticks = 0
            while peer.unconfirmed and peer.unconfirmed[0][0] <= message.number:
                peer.unconfirmed.popleft()

    def link_down(self, peer: str) -> None:
        for _, delivery in self._peers.pop(peer, _Peer()).unconfirmed:
            self._doubt(delivery)

    def link_up(self, peer: str) -> None:
        previous, self._processes[peer] = self._processes.get(peer), self._messenger.process_of(peer)
        if previous != self._processes[peer]:
            self._report_failed(peer)
        self._in_doubt.pop(peer, None)

    def follow(self, cluster_map: ClusterMap) -> None:
        for node in sorted(self._in_doubt.keys() - {each.id for each in cluster_map.topology.nodes}):
            self._report_failed(node)

    def _doubt(self, delivery: Delivery) -> None:
        self._in_doubt.setdefault(delivery.node, []).append(delivery)
        log_unconfirmed(delivery, has_failed=False)

    def _report_failed(self, node: str) -> None:
        for delivery in self._in_doubt.pop(node, ()):
            log_unconfirmed(delivery, has_failed=True)
