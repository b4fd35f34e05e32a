"""Finds out whether this node has missed a PUBLISH, and completes the last ones of a node that has died.

Messages go to all nodes, and each sender numbers them. The nodes exchange the highest number that they know of each
sender. A node has a gap (`respkv.server.events.gaps`) if it has not received that number, and the link that carried it
is gone. PUBLISH succeeds only once a majority has the message, so one of the node's peers knows of it.

A node can die after it has sent a message to some peers only. So when a link closes, a node passes the last messages
from it on to the others (`LastMessages`). It skips those to which the sender had no link: the sender has acknowledged
messages without them, and these would now follow their publishers' later ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from respkv.cluster.map import ClusterMap
from respkv.peers.messenger import Announced, Messenger
from respkv.peers.service import Service
from respkv.server.events.channels import Channels
from respkv.server.events.peer_messages import LastMessages, MessageNumbers, MissingLinks, PeerMessages, Publish
from respkv.server.events.pubsub import Messaging
from respkv.shard.state.recent_messages import RecentMessages

KEEP_S: Final = 0.25  # how much further than another node this one may have got when their sender dies

_Kept = tuple[int, bool, bytes, bytes]


class MessageNumbering(Service):
    """Follows the numbered messages of all nodes. `now` returns the monotonic time."""

    messages = (MessageNumbers, LastMessages, MissingLinks)

    def __init__(
        self,
        messenger: Messenger,
        peer_messages: PeerMessages,
        messaging: Messaging,
        channels: Channels,
        now: Callable[[], float],
    ) -> None:
        self._node = messenger.node
        self._messenger = messenger
        self._peer_messages = peer_messages
        self._messaging = messaging
        self._channels = channels
        self._now = now
        self._members: set[str] = set()
        self._own_missing: Announced[MissingLinks] = Announced(messenger)
        self._reported: dict[str, int] = {}
        # By sender:
        self._known: dict[str, int] = {}  # the highest number that any node has reported
        self._received: dict[str, int] = {}  # the number up to which nothing is missing or a gap was found
        self._linked: set[str] = set()  # it has sent its numbers on its current link
        self._missing: dict[str, list[str]] = {}  # from its `MissingLinks`
        self._recent: dict[str, RecentMessages[_Kept]] = {}
        self._passed_on: dict[str, dict[str, LastMessages]] = {}  # by which node, while its link to this one is open

    def follow(self, cluster_map: ClusterMap) -> None:
        self._members = set(cluster_map.node_ids) - {self._node}
        self._announce_links()

    def _announce_links(self) -> None:
        self._own_missing.set(MissingLinks(0, sorted(self._members.difference(self._messenger.peers))))

    def _numbers(self) -> dict[str, int]:
        return self._known | {self._node: max(self._peer_messages.number, self._known.get(self._node, 0))}

    def on_message(self, peer: str, message: Publish) -> None:
        """Notes a PUBLISH, and keeps it if another node has subscribers."""
        if not self._messaging.peer_subscribers.peers:
            self.on_notice(peer, message.request)
        elif peer in self._linked:
            number, channel, payload = message.request, message.channel, message.payload
            if (recent := self._recent.get(peer)) is None:
                recent = self._recent[peer] = RecentMessages(self._received.get(peer, 0), KEEP_S, self._now)
            recent.add(number, (number, message.sharded, channel, payload), len(channel) + len(payload))
            self._note(peer, number)

    def on_notice(self, peer: str, number: int) -> None:
        """Notes a numbered message that this node does not pass on."""
        if peer in self._linked:
            self._recent.pop(peer, None)
            self._note(peer, number)

    def on_dropped(self, peer: str) -> None:
        """Passes on nothing more from the current link to `peer`, which has skipped messages."""
        self._missing.pop(peer, None)

    def _note(self, sender: str, number: int) -> None:
        self._received[sender] = max(number, self._received.get(sender, 0))
        self._known[sender] = max(number, self._known.get(sender, 0))

    def receive(self, peer: str, message: MessageNumbers | LastMessages | MissingLinks) -> None:
        match message:
            case MessageNumbers():
                self._on_numbers(peer, message.numbers)
            case MissingLinks():
                self._missing[peer] = message.nodes
            case LastMessages() if message.publisher in self._linked:  # its own link may still bring them
                self._passed_on.setdefault(message.publisher, {})[peer] = message
            case LastMessages():
                self._complete(message)

    def _on_numbers(self, peer: str, numbers: dict[str, int]) -> None:
        for sender, number in numbers.items():
            self._known[sender] = max(number, self._known.get(sender, 0))
        self._peer_messages.continue_after(self._known.get(self._node, 0))
        self._check_number(peer, numbers.get(peer, 0))
        self._linked.add(peer)

    def _check_number(self, sender: str, number: int) -> None:
        """Checks that the messages of `sender` up to `number`, which can no longer arrive, have done so."""
        if number > self._received.get(sender, 0):
            self._received[sender] = number
            self._recent.pop(sender, None)
            self._channels.disconnect(f"the link to {sender} has failed")

    def _complete(self, last: LastMessages) -> None:
        """Delivers those of a node's last messages that this one lacks, unless it also lacks earlier ones."""
        sender = last.publisher
        if self._received.setdefault(sender, 0) < last.after:
            return
        for number, sharded, channel, payload in last.messages:
            if number > self._received[sender]:
                self._note(sender, number)
                self._messaging.accept(sender, Publish(0, number, sharded, channel, payload))

    def link_up(self, peer: str) -> None:
        self._check_number(peer, self._known.get(peer, 0))  # a new process does not know its predecessor's yet
        self._messenger.send(peer, MessageNumbers(0, self._numbers()))

    def link_down(self, peer: str) -> None:
        self._linked.discard(peer)
        self._announce_links()
        self._pass_on(peer)
        for last in self._passed_on.pop(peer, {}).values():
            self._complete(last)

    def _pass_on(self, sender: str) -> None:
        recent, missing = self._recent.pop(sender, None), self._missing.pop(sender, None)
        if recent is None or missing is None:  # protocol revision 5 does not say which links it lacks
            return
        last = LastMessages(0, sender, *recent.current())
        for peer in self._messaging.peer_subscribers.peers if last.messages else ():
            if peer not in (sender, *missing):
                self._messenger.send(peer, last)

    def tick(self) -> None:
        self._announce_links()
        for recent in self._recent.values():
            recent.trim()
        if (numbers := self._numbers()) != self._reported:
            self._reported = numbers
            self._messenger.broadcast(MessageNumbers(0, numbers))
        for sender in self._known.keys() - self._linked - {self._node}:
            self._check_number(sender, self._known[sender])
