"""The feed of changed keys, from each shard's leader to the nodes whose clients use client-side caching.

A node with such clients subscribes by sending its peers an `EventSubscription` message. Each leader then sends it the
keys of every applied Raft entry, in order, and a heartbeat (a message without keys) ten times per second. Messages
carry the leader's term and a generation, which increases when a message for that node was dropped or the node
unsubscribed.

A subscribed node invalidates all keys that its clients have cached from a shard when changes may have been missed:
- the connection to the node that sent the changes broke;
- the leader, the term or the generation changed;
- nothing has arrived for `tracking_silence_s`. A leader that has lost its majority stops sending heartbeats. The
  invalidation repeats, because reads can succeed while the subscription waits behind another shard's large messages.

This is sufficient because the keys that a client reads are registered for invalidation before the read is sent to the
leader. Every later change on that leader is either delivered here or causes an invalidation. If the leader receives the
subscription after the read, its first message causes an invalidation. Changes on another leader carry another term. A
cached value can therefore be stale while a message is in flight, and for `tracking_silence_s` if this node is cut
off from the leader, but never indefinitely.

Only the leader knows which undeclared keys a script reads. It reports each one in the feed when it is read, and so
before any later change. If the report is lost, changes may have been missed too, and the whole cache is invalidated.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from respkv.cluster.map import ClusterMap
from respkv.constants.tunables import Tunables
from respkv.peers.service import Service
from respkv.server.events import settling
from respkv.server.events.peer_messages import Changed, PeerMessages, ScriptRead
from respkv.server.events.tracking import Tracking, node_of
from respkv.shard.handle import ShardHandle
from respkv.system.clock import Clock

LINGER_S: Final = 10.0

_Source = tuple[str, int, int]  # node, term, generation


class Feed(Service):
    """Sends key changes from the shards that this node leads, and receives them for this node's tracking clients.

    `on_subscription` is called when `caches` has changed. `when_settled` waits for cross-shard transactions.

    Attributes:
        caches: whether this node is subscribed to changes.
        watchers: the other nodes that are subscribed.
    """

    messages = (Changed, ScriptRead)

    def __init__(
        self,
        node: str,
        handles: Sequence[ShardHandle],
        peer_messages: PeerMessages,
        tracking: Tracking,
        clock: Clock,
        tunables: Tunables,
        *,
        on_subscription: Callable[[], None],
        when_settled: Callable[[list[ShardHandle], Callable[[], None]], None] = settling.when_settled,
    ) -> None:
        self.caches = False
        self.watchers: set[str] = set()
        self._on_subscription = on_subscription
        self._when_settled = when_settled
        self._is_settling = False  # changes that were acknowledged before the subscription may still arrive
        self._node = node
        self._handles = handles
        self._peer_messages = peer_messages
        self._tracking = tracking
        self._now = clock.now
        self._silence_s = tunables.tracking_silence_s
        self._ready_timeout_s = tunables.tracking_ready_timeout_s
        self._generations: dict[tuple[str, int], int] = {}
        self._sources: list[_Source | None] = [None] * len(handles)
        self._silent_since = [float("-inf")] * len(handles)
        self._owning: Sequence[int] = range(len(handles))  # the shards whose changes clients need
        self._ready: list[tuple[float, Callable[[], None]]] = []  # deadline and callback of each `when_ready`
        self._needed_at = float("-inf")

    def follow(self, cluster_map: ClusterMap) -> None:
        added = len(self._handles) - len(self._sources)
        self._sources += [None] * added
        self._silent_since += [self._now()] * added
        self._owning = [shard.id for shard in cluster_map.topology.owning_shards]

    @property
    def _is_ready(self) -> bool:
        return not self._is_settling and all(self._sources[shard] for shard in self._owning)

    @property
    def active(self) -> bool:
        """Whether any node, including this one, is subscribed to the changes applied here."""
        return self.caches or bool(self.watchers)

    # -- as a leader

    def changed(self, shard: int, term: int, keys: list[tuple[bytes, bytes]], *, whole: bool) -> None:
        """Publishes the keys that this node has changed as leader of `shard` in `term`.

        `keys` pairs each key with its writer's client mark. `whole` means that FLUSHALL or FLUSHDB emptied the shard.
        """
        if self.caches:
            self._note_source(shard, (self._node, term, 0))
            self._tracking.changed(shard, keys, whole=whole)
        for peer in self.watchers:
            self._send(peer, shard, term, keys, whole)

    def _send(self, peer: str, shard: int, term: int, keys: list[tuple[bytes, bytes]], whole: bool) -> None:
        generation = self._generations.get((peer, shard), 0)
        if not self._peer_messages.send(peer, Changed(shard, term, generation, whole, keys)):
            self._advance_generation(peer, shard)

    def script_read(self, shard: int, mark: bytes, keys: list[bytes]) -> None:
        """Tells the node of the client with `mark` that its script has read `keys` on this node."""
        node = node_of(mark)
        if node == self._node:
            self._tracking.remember_script_read(mark, keys)
        elif node in self.watchers and not self._peer_messages.send(node, ScriptRead(shard, mark, keys)):
            self._advance_generation(node, shard)

    def _advance_generation(self, peer: str, shard: int) -> None:
        self._generations[peer, shard] = self._generations.get((peer, shard), 0) + 1

    def watched_by(self, peer: str, wants: bool) -> None:
        """Subscribes node `peer` to changed keys if `wants` is true, and otherwise unsubscribes it."""
        if not wants:
            self.watchers.discard(peer)
            for handle in self._handles:
                self._advance_generation(peer, handle.shard)
            return
        self.watchers.add(peer)
        for shard, term in self._led_shards():
            self._send(peer, shard, term, [], whole=False)

    def _led_shards(self) -> list[tuple[int, int]]:
        """Returns (shard, term) for each shard that this node leads, if a majority has recently confirmed that."""
        found = []
        for handle in self._handles:
            group = handle.leadership.group
            if group is None or not group.readable:
                continue
            if not group.is_replicated or group.confirmed > self._now() - self._silence_s / 2:
                found.append((handle.shard, group.term))
        return found

    # -- as a subscriber

    def begin(self) -> bool:
        """Subscribes this node to changes. Returns whether it already receives them, and only new ones, from all."""
        self._needed_at = self._now()
        if not self.caches:
            self.caches = True
            self._silent_since = [self._now()] * len(self._sources)
            self._on_subscription()
            for shard, term in self._led_shards():
                self._note_source(shard, (self._node, term, 0))
            self._is_settling = True
            self._when_settled([self._handles[shard] for shard in self._owning], self._on_settled)
        return self._is_ready

    def _on_settled(self) -> None:
        self._is_settling = False
        self._call_ready()

    def when_ready(self, call: Callable[[], None]) -> None:
        """Calls `call` once this node receives only new changes from every shard's leader, or after a timeout."""
        self._ready.append((self._now() + self._ready_timeout_s, call))

    def _note_source(self, shard: int, source: _Source) -> None:
        known = self._sources[shard]
        self._silent_since[shard] = self._now()
        if known != source:
            self._sources[shard] = source
            self._tracking.invalidate_shard(shard)
            self._call_ready()

    def receive(self, peer: str, message: Changed | ScriptRead) -> None:
        if isinstance(message, ScriptRead):
            self._tracking.remember_script_read(message.mark, message.keys)
            return
        known = self._sources[message.shard]
        if self.caches and (known is None or message.term >= known[1]):
            self._note_source(message.shard, (peer, message.term, message.generation))
            self._tracking.changed(message.shard, message.keys, whole=message.flushed)

    def _drop_source(self, shard: int) -> None:
        self._sources[shard], self._silent_since[shard] = None, self._now()
        self._tracking.invalidate_shard(shard)

    @property
    def senders(self) -> set[str]:
        """The nodes from which this node has last received changes."""
        return {source[0] for source in self._sources if source is not None}

    def invalidate_from(self, nodes: Collection[str]) -> None:
        """Invalidates the shards whose changes may be in flight from `nodes`."""
        for shard, source in enumerate(self._sources) if self.caches else ():
            if source is None or source[0] in nodes:
                self._tracking.invalidate_shard(shard)

    def on_term_ended(self, shard: int, peer: str) -> None:
        """Invalidates a shard that `peer` has stopped leading, so that no message overtakes the next one's changes."""
        if shard < len(self._sources) and (source := self._sources[shard]) is not None and source[0] == peer:
            self._drop_source(shard)

    def drop_former_leaders(self) -> None:
        """Invalidates the shards whose local replica has seen a new term. Call it before replies are written.

        If an entry commits after its leader has stepped down, its clients get replies, but no node reports its keys.
        """
        for handle, source in zip(self._handles, self._sources, strict=False):
            if source is not None and handle.leadership.group is not None and handle.leadership.group.term > source[1]:
                self._drop_source(handle.shard)

    def link_down(self, peer: str) -> None:
        self.watchers.discard(peer)
        for shard, source in enumerate(self._sources):
            if source is not None and source[0] == peer:
                self._drop_source(shard)

    def _call_ready(self) -> None:
        now, done = self._now(), self._is_ready
        calls = [call for until, call in self._ready if done or until <= now]
        self._ready = [] if done else [(until, call) for until, call in self._ready if until > now]
        for call in calls:
            call()

    # -- timers

    def tick(self) -> None:
        """Sends heartbeats, detects silent leaders and ends an unused subscription."""
        if not self.active:
            return
        for shard, term in self._led_shards():
            if self.caches:
                self._note_source(shard, (self._node, term, 0))
            for peer in self.watchers:
                self._send(peer, shard, term, [], whole=False)
        if not self.caches:
            return
        now = self._now()
        for shard, source in enumerate(self._sources):
            if (source is not None or shard in self._owning) and now - self._silent_since[shard] > self._silence_s:
                self._drop_source(shard)
        self._call_ready()
        if self._tracking.trackers:
            self._needed_at = now
        elif now - self._needed_at > LINGER_S and not self._ready:
            self.caches = False
            self._sources = [None] * len(self._sources)
            self._on_subscription()
