"""Disconnects a node's subscribers when it may have missed a message, so that they reconnect and resynchronize.

A *gap* is such a possible loss. The sender may be cut off or dead, so the subscribers' node must find out without it.

**Messages** are numbered (`respkv.server.events.numbering`), or are in a shard's log (`respkv.server.events.replay`).
Those modules recover what they can, and report the rest.

**Keyspace events** are known only to their leader. It sends a `TermNotice` at the start and the end of its
term, and on each new link. The subscribers of events have a gap, and all do if no replay covers the shard, if a leader
- was elected without a transfer;
- has stepped down before it had applied all its writes, which a transfer normally waits for;
- has led while its link was down, or its link has closed before the end of its term was announced;
- sends events after its successor has.

**A transaction's messages** are a leader's, unless the client's node must publish them after the commit
(`respkv.server.dispatch.exec_plan`). It then first sends a numbered `OwedNotice`. A node has a gap if its link closes
before the next notice, or if the transaction's outcome stays unknown.

A node without contact with a majority or a leader can rule out no gap, so it disconnects its subscribers repeatedly.
Caches need none of this, because they can be invalidated instead (`respkv.server.events.changes`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from respkv.cluster.map import ClusterMap
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.server.clients.connection import Connection
from respkv.server.events.channels import Channels, may_get_events
from respkv.server.events.numbering import MessageNumbering
from respkv.server.events.peer_messages import Dropped, OwedNotice, PeerMessages, TermNotice
from respkv.server.events.replay import MessageReplay
from respkv.shard.handle import ShardHandle

CUT_OFF_TICKS: Final = 10  # a node without contact disconnects its subscribers at this interval


class GapDetector(Service):
    """Detects this node's gaps, and tells the peers what they need to detect theirs.

    `problem` returns why the node is not ready, if it is not. `on_term_ended` is called with a shard and the node
    that no longer leads it. `delivers_events` returns whether this node has keyspace events enabled.
    """

    messages = (TermNotice, OwedNotice, Dropped)

    def __init__(
        self,
        handles: Sequence[ShardHandle],
        messenger: Messenger,
        peer_messages: PeerMessages,
        channels: Channels,
        numbering: MessageNumbering,
        replay: MessageReplay,
        *,
        problem: Callable[[], str | None],
        on_term_ended: Callable[[int, str], None],
        delivers_events: Callable[[], bool],
    ) -> None:
        self._node = messenger.node
        self._handles = handles
        self._messenger = messenger
        self._peer_messages = peer_messages
        self._channels = channels
        self._numbering = numbering
        self._replay = replay
        self._delivers_events = delivers_events
        self._problem = problem
        self._on_term_ended = on_term_ended
        self._members: set[str] = set()
        self._owning: set[int] = set()
        self._terms: dict[tuple[str, int], int] = {}  # by node and shard, the terms that have not ended
        self._cut_short: set[int] = set()  # the shards whose leader's link has closed during its term
        self._failed_before: dict[int, int] = {}  # by shard: the gaps of earlier terms have been handled
        self._delivered_term: dict[int, int] = {}  # by shard, that of the latest events
        self._cut_off_ticks = 0
        self._owed = 0  # the transactions whose messages this node has yet to publish
        self._timed_out: list[Connection] = []  # the clients of those that may still commit
        self._owing: set[str] = set()  # the nodes that owe messages

    def follow(self, cluster_map: ClusterMap) -> None:
        self._members = set(cluster_map.node_ids) - {self._node}
        self._owning = {shard.id for shard in cluster_map.topology.owning_shards}

    def _on_leaders_gap(self, shard: int, reason: str) -> None:
        if not self._replay.covers(shard):
            self._channels.disconnect(reason)
        elif self._delivers_events():
            self._channels.disconnect(reason, may_get_events)

    # -- as a sender

    def on_role_change(self, shard: int) -> None:
        """Announces that this node has started or stopped leading `shard`."""
        handle = self._handles[shard]
        group, machine = handle.leadership.group, handle.state.writer
        assert group is not None
        if group.leader:
            is_first = not group.log[-1][2]
            has_gap = not is_first and group.elections.transferred_by is None
            term = self._terms[self._node, shard] = group.term
        else:
            has_gap = group.applied < group.log.last_index or (machine is not None and machine.locks.has_intent)
            term = self._terms.pop((self._node, shard))
        # An end has no number: a node that misses it has lost its link during the term, which it knows.
        notice = TermNotice(
            0, self._peer_messages.next_number() if group.leader else 0, shard, term, group.leader, has_gap
        )
        self._peer_messages.notify_all(notice)
        if group.is_replicated:  # otherwise only an earlier process has failed, whose clients are gone
            asyncio.get_running_loop().call_soon(self._check_notice, notice)  # a disconnect must not reenter Raft

    def owe(self) -> None:
        """Announces that this node is about to submit a transaction, and will publish its messages after the commit."""
        self._count_owed(1)

    def settle(self, connection: Connection, *, is_unknown: bool) -> None:
        """Ends an `owe`. `is_unknown` means that the transaction has timed out, and so has published nothing."""
        if is_unknown:
            self._timed_out.append(connection)
        else:
            self._count_owed(-1)

    def _count_owed(self, change: int, *, has_gap: bool = False) -> None:
        self._owed += change
        notice = OwedNotice(0, self._peer_messages.next_number(), self._owed > 0, has_gap)
        self._peer_messages.notify_all(notice)
        self._on_owed(self._node, notice)

    def _report_timeouts(self) -> None:
        """Reports a gap once a transaction can no longer commit, so that subscribers resynchronize after it."""
        for connection in [each for each in self._timed_out if not each.session.late_batches]:
            self._timed_out.remove(connection)
            self._count_owed(-1, has_gap=True)

    def link_up(self, peer: str) -> None:
        if self._owed:
            self._messenger.send(peer, OwedNotice(0, 0, owes=True, has_gap=False))
        for (node, shard), term in self._terms.items():
            if node == self._node and self._handles[shard].leadership.leads:
                self._messenger.send(peer, TermNotice(0, 0, shard, term, leads=True, has_gap=True))

    # -- as a subscriber's node

    def on_events(self, peer: str, shard: int) -> None:
        """Checks that the keyspace events which `peer` has sent are in log order. Call it before delivering them."""
        term = self._terms.get((peer, shard), 0)
        if term >= self._delivered_term.get(shard, 0):
            self._delivered_term[shard] = term
        elif term:
            self._on_leaders_gap(shard, f"the notifications of shard {shard} have arrived out of order from {peer}")

    def receive(self, peer: str, message: TermNotice | OwedNotice | Dropped) -> None:
        match message:
            case TermNotice():
                self._on_notice(peer, message)
            case OwedNotice():
                self._numbering.on_notice(peer, message.number)
                self._on_owed(peer, message)
            case Dropped():
                self._numbering.on_dropped(peer)
                self._channels.disconnect(f"{peer} has dropped a message, because its link is too slow")

    def _on_notice(self, peer: str, notice: TermNotice) -> None:
        self._numbering.on_notice(peer, notice.number)
        if notice.leads:
            self._terms[peer, notice.led_shard] = notice.term
        else:
            self._terms.pop((peer, notice.led_shard), None)
            self._on_term_ended(notice.led_shard, peer)
        self._check_notice(notice)

    def _on_owed(self, node: str, notice: OwedNotice) -> None:
        (self._owing.add if notice.owes else self._owing.discard)(node)
        if notice.has_gap:
            self._channels.disconnect(f"a transaction with a message has timed out on {node}")

    def _matters(self, shard: int, term: int) -> bool:
        return shard in self._owning and term >= self._failed_before.get(shard, 0)

    def _check_notice(self, notice: TermNotice) -> None:
        shard = notice.led_shard
        if not self._matters(shard, notice.term):
            return
        if notice.leads and (notice.has_gap or shard in self._cut_short):
            self._cut_short.discard(shard)
            self._failed_before[shard] = notice.term
            failed = "leader" if notice.has_gap and notice.number else "link to the leader"
            self._on_leaders_gap(shard, f"the {failed} of shard {shard} has failed")
            self._replay.on_interrupted(shard)
        elif notice.has_gap:
            self._on_leaders_gap(shard, f"the leader of shard {shard} has stepped down with unfinished writes")

    def link_down(self, peer: str) -> None:
        """A leader's gap is handled when its shard has a successor, so that a crash disconnects subscribers once."""
        if peer in self._owing:
            self._owing.remove(peer)
            self._channels.disconnect(f"the link to {peer} has failed")
        for shard in [shard for node, shard in self._terms if node == peer]:
            term = self._terms.pop((peer, shard))
            if not self._matters(shard, term):
                continue
            if any(each == shard and later > term for (_, each), later in self._terms.items()):
                self._on_leaders_gap(shard, f"the link to {peer} has failed")
            else:
                self._cut_short.add(shard)
                self._replay.on_interrupted(shard)

    def _check_contact(self) -> None:
        # An election or a catch-up loses nothing unnoticed while all nodes can send their notices.
        problem = None if self._members.issubset(self._messenger.peers) else self._problem()
        self._cut_off_ticks = 0 if problem is None else self._cut_off_ticks + 1
        if problem is not None and not self._cut_off_ticks % CUT_OFF_TICKS:
            self._channels.disconnect(problem)

    def tick(self) -> None:
        self._report_timeouts()
        self._check_contact()
