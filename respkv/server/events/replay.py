"""Sends the messages of scripts and transactions, and recovers them after a leader or its link has failed.

An entry has the messages of its execution. Its term and their *rank*, which grows with each message, identify them. The
leader sends them when it applies the entry, and says ten times per second how far it has got (`Progress`).

Each replica keeps the messages of its latest entries. A leader sends them again, as a *replay*, when its term begins
and on each new link. A node accepts a leader's messages only after its replay, so each link brings a contiguous part of
the shard's messages, and the node delivers those that follow its last one. It needs no replica for that. It has a gap
(`respkv.server.events.gaps`) if a replay does not reach back to its last progress, or lacks a payload that it needs.

A leader does not wait for a node that is unlinked or silent. The publisher's later messages may then reach that node
first, so the message is *overtaken*: a replay must not deliver it, and it counts as a gap too.

An entry's messages are a MessagePack array of `[rank, sharded, channel, payload]`. The payload is nil if nobody
subscribes, or beyond `LOGGED_BYTES_MAX`. If even the channels exceed that, the messages are an empty string.

Protocol revision 5 neither logs nor replays messages. While a member has it, replays are not relied on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec

from respkv.cluster.map import ClusterMap
from respkv.net.schema import Count, decode_field
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.raft.group import Group
from respkv.server.events.channels import Channels
from respkv.server.events.follow_ups import DeferredReplies, Done, FollowUp
from respkv.server.events.peer_messages import (
    LoggedPublish,
    Overtaken,
    PeerMessages,
    Progress,
    Publish,
    Replay,
    Replayed,
)
from respkv.server.events.pubsub import Messaging
from respkv.shard.handle import ShardHandle

LOGGED_BYTES_MAX: Final = 1 << 20  # of one entry's payloads, and of its channels
_FRAMING_BYTES: Final = 16
_LOGGED_TYPE: Any = list[tuple[Count, bool, bytes, bytes | None]]
_encode = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class Publication:
    """A message of an execution, for `Db.when_applied`. `audience` is its number of subscribers on all nodes."""

    replay: MessageReplay
    shard: int
    rank: int
    sharded: bool
    channel: bytes
    payload: bytes
    audience: int
    term: int = 0  # of its entry, once that is proposed
    is_in_sequence: bool = False

    def __call__(self, done: Done | None = None) -> None:
        """Publishes the message, and calls `done` when the responsive nodes have delivered it."""
        self.replay.publish(self, done)


def publications_in(when_applied: Sequence[Done]) -> list[Publication]:
    calls = (call.start if isinstance(call, FollowUp) else call for call in when_applied)
    return [call for call in calls if isinstance(call, Publication)]


class MessageReplay(Service):
    """Sends the messages and replays of the shards that this node leads, and delivers those of all shards."""

    messages = (LoggedPublish, Replay, Progress, Replayed, Overtaken)

    def __init__(
        self,
        handles: Sequence[ShardHandle],
        messenger: Messenger,
        peer_messages: PeerMessages,
        messaging: Messaging,
        channels: Channels,
        deferred_replies: DeferredReplies,
    ) -> None:
        self._node = messenger.node
        self._handles = handles
        self._messenger = messenger
        self._peer_messages = peer_messages
        self._messaging = messaging
        self._channels = channels
        self._deferred_replies = deferred_replies
        self._members: set[str] = set()  # the other ones
        self._outdated: set[str] = set()  # the members that had protocol revision 5 on their last link
        self._terms: dict[tuple[str, int], int] = {}  # by leader and shard, that of the replay on the current link
        self._overtaken: dict[int, tuple[int, int]] = {}  # by shard, the term and the rank of the last `Overtaken`
        # By shard, as a leader:
        self._reported: dict[int, int] = {}  # the index in the last `Progress`
        self._unconfirmed: dict[int, int] = {}  # `Replayed` is due once this index is applied
        # By shard, as a subscriber's node:
        self._through: dict[int, int] = {}  # the messages up to this index are delivered
        self._last: dict[int, tuple[int, int]] = {}  # the term and the rank of the last message
        self._covered_since: dict[int, int] = {}  # the messages of earlier terms were not replayed here

    def follow(self, cluster_map: ClusterMap) -> None:
        self._members = set(cluster_map.node_ids) - {self._node}
        self._outdated &= self._members

    # -- as a leader

    @property
    def has_unlinked_member(self) -> bool:
        """Whether a member has no link to this node, which therefore does not know of its subscribers."""
        return not self._members.issubset(self._messenger.peers)

    def encode(self, shard: int, when_applied: Sequence[Done]) -> bytes | None:
        """Implements `ServerHooks.encode_messages`."""
        publications, term = publications_in(when_applied), self._handles[shard].leadership.term
        for each in publications:
            each.term = term
        if not (publications and self._members):
            return None
        if sum(len(each.channel) + _FRAMING_BYTES for each in publications) > LOGGED_BYTES_MAX:
            return b""
        is_wanted = self._messaging.has_subscribers or self.has_unlinked_member
        logged, free_bytes = [], LOGGED_BYTES_MAX if is_wanted else -1
        for each in publications:
            fits = len(each.payload) <= free_bytes
            free_bytes -= fits * len(each.payload)
            logged.append((each.rank, each.sharded, each.channel, each.payload if fits else None))
        return _encode(logged)

    def publish(self, publication: Publication, done: Done | None) -> None:
        """Sends a message whose entry is being applied, and calls `done` when the responsive nodes have it."""
        peer_messages, was_marked = self._peer_messages, self._mark_if_overtaken(publication)

        def finish(done: Done) -> None:
            if not was_marked and self._mark_if_overtaken(publication):  # a node has failed meanwhile
                self._messaging.when_received(done)
            else:
                done()

        if not publication.is_in_sequence:
            content = publication.sharded, publication.channel, publication.payload
            place = publication.shard, publication.term, publication.rank
            if self.is_new(self._node, *place):
                self._channels.deliver(publication.channel, publication.payload, sharded=publication.sharded)
            message = LoggedPublish(0, peer_messages.next_id(), *content, *place)
            if done is not None and not self._outdated:
                peer_messages.ask(peer_messages.peers, message, lambda _: finish(done))
                return
            for peer in peer_messages.peers:
                # Revision 5 needs no number either, because it disconnects its subscribers at any failure.
                peer_messages.send(peer, Publish(0, 0, *content) if peer in self._outdated else message)
        if done is not None:
            self._messaging.when_received(partial(finish, done))

    def _mark_if_overtaken(self, publication: Publication) -> bool:
        """Sends `Overtaken` and returns True if a member is unlinked or silent.

        The publisher must wait until the peers have it, because any of them may send the next replay.
        """
        if self._members <= self._peer_messages.responsive_peers:
            return False
        notice = Overtaken(0, publication.shard, publication.term, publication.rank)
        self._peer_messages.notify_all(notice)
        self._on_overtaken(notice)
        return True

    def on_term_applied(self, shard: int, index: int, term: int) -> None:
        """Implements `ServerHooks.on_term_applied`. The replay must precede the parts of the first execution."""
        if self._handles[shard].leadership.leads_in(term):
            replay = self._replay_of(shard, term, index)
            for peer in self._messenger.peers:
                self._send_replay(peer, replay)
            self._on_replay(self._node, replay)
            self._confirm(shard)

    def _replay_of(self, shard: int, term: int, through: int) -> Replay:
        machine = self._handles[shard].state.writer
        after, entries = (through, []) if machine is None else machine.recent_messages.current()
        return Replay(0, shard, term, after, through, entries)

    def _send_replay(self, peer: str, replay: Replay) -> None:
        if (last := self._overtaken.get(replay.led_shard)) is not None:
            self._messenger.send(peer, Overtaken(0, replay.led_shard, *last))
        self._messenger.send(peer, replay)

    def _confirm(self, shard: int) -> None:
        def announce() -> None:
            self._peer_messages.notify_all(Replayed(0, shard))
            self._deferred_replies.on_replayed(shard)

        self._messaging.when_received(announce, list(self._messaging.peer_subscribers.peers))

    def _led_groups(self) -> list[Group]:
        """Returns the groups that this node leads, and whose replay it has sent."""
        groups = (handle.leadership.group for handle in self._handles if handle.leadership.leads)
        return [group for group in groups if group and self.term_of(self._node, group.shard) == group.term]

    def link_up(self, peer: str) -> None:
        if not self._messenger.can_send(peer, Replay):
            self._outdated.add(peer)
            self._through.clear()
            return
        self._outdated.discard(peer)
        for group in self._led_groups():
            self._send_replay(peer, self._replay_of(group.shard, group.term, group.applied))
            self._unconfirmed[group.shard] = group.log.last_index  # that peer's batches may be among these entries

    def tick(self) -> None:
        for handle in self._handles:
            if handle.state.writer is not None:
                handle.state.writer.recent_messages.trim()
        for group in self._led_groups():
            shard = group.shard
            if self._reported.get(shard) != group.applied:
                self._reported[shard] = group.applied
                progress = Progress(0, shard, group.term, group.applied)
                self._peer_messages.notify_all(progress)
                self._on_progress(progress)
            if self._unconfirmed.get(shard, group.applied + 1) <= group.applied:
                del self._unconfirmed[shard]
                self._confirm(shard)

    def when_received(self, done: Done) -> None:
        """Implements `ServerHooks.when_received`. With this progress, the peers need no replay from a successor."""
        self.tick()
        self._messaging.when_received(done)

    # -- as a subscriber's node

    def covers(self, shard: int) -> bool:
        """Whether the next replay of `shard` will either bring the messages that this node lacks, or show a gap."""
        return shard in self._through

    def on_interrupted(self, shard: int) -> None:
        """Handles the failure of a shard's leader, or of its link."""
        if self.covers(shard) and self._messaging.has_subscribers:
            self._deferred_replies.await_replay(shard)

    def term_of(self, leader: str, shard: int) -> int:
        """Returns the term of the last replay on the current link to `leader`, or -1."""
        return self._terms.get((leader, shard), -1)

    def is_new(self, leader: str, shard: int, term: int, rank: int) -> bool:
        """Notes a leader's message, and returns whether it must be delivered. If not, a replay has it."""
        if leader in self._outdated:
            return True
        if term < 0 or term != self.term_of(leader, shard):
            return False
        if (term, rank) <= self._last[shard]:
            return term < self._covered_since.get(shard, 0)  # no replay has brought a former leader's late message
        self._last[shard] = term, rank
        return True

    def receive(self, peer: str, message: LoggedPublish | Replay | Progress | Replayed | Overtaken) -> None:
        match message:
            case LoggedPublish() if self.is_new(peer, message.led_shard, message.term, message.rank):
                self._messaging.accept(peer, message)
            case LoggedPublish():
                self._peer_messages.send(peer, message.response(numbers=[0]))
            case Replay():
                self._on_replay(peer, message)
            case Progress():
                self._on_progress(message)
            case Overtaken():
                self._on_overtaken(message)
            case Replayed():
                self._deferred_replies.on_replayed(message.led_shard)

    def _on_overtaken(self, message: Overtaken) -> None:
        place = message.term, message.rank
        self._overtaken[message.led_shard] = max(place, self._overtaken.get(message.led_shard, place))

    def _on_progress(self, progress: Progress | Replay) -> None:
        if not self._outdated and progress.term >= self._last.get(progress.led_shard, (0, -1))[0]:
            self._through[progress.led_shard] = progress.through

    def _on_replay(self, leader: str, replay: Replay) -> None:
        shard = replay.led_shard
        last = self._last.get(shard, (0, -1))
        if replay.term < last[0]:
            return
        self._terms[leader, shard] = replay.term
        if self.covers(shard):
            self._recover(replay, self._through[shard], last)
        else:
            self._covered_since[shard] = replay.term
        self._last[shard] = max(self._last.get(shard, last), (replay.term, -1))
        self._on_progress(replay)

    def _recover(self, replay: Replay, through: int, last: tuple[int, int]) -> None:
        """Delivers the messages of `replay` that follow the index `through` and the message `last`."""
        shard = replay.led_shard
        entries = [(term, encoded) for index, term, encoded in replay.entries if index > through]
        reason = f"the replay of shard {shard} lacks a message that this node may have missed"
        if through < replay.after or not all(encoded for _, encoded in entries):
            self._report_gap(replay, partial(self._channels.disconnect, reason))
            return
        missed = [
            (term, each)
            for term, encoded in entries
            for each in decode_field(encoded, _LOGGED_TYPE)
            if (term, each[0]) > last
        ]
        if missed:
            self._messaging.skip_drain()
        for term, (rank, sharded, channel, payload) in missed:
            self._last[shard] = term, rank
            if payload is None or (term, rank) <= self._overtaken.get(shard, (0, -1)):
                cause = reason if payload is None else f"later messages may have overtaken one of shard {shard}"
                self._report_gap(replay, partial(self._channels.disconnect_audience, cause, channel, sharded=sharded))
            else:
                self._channels.deliver(channel, payload, sharded=sharded)

    def _report_gap(self, replay: Replay, disconnect: Done) -> None:
        if self.term_of(self._node, replay.led_shard) == replay.term:  # a disconnect must not reenter Raft
            asyncio.get_running_loop().call_soon(disconnect)
        else:
            disconnect()

    def link_down(self, peer: str) -> None:
        self._terms = {source: term for source, term in self._terms.items() if source[0] != peer}
