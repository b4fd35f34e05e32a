"""Counts the replicas that have synced a shard's log, for WAITAOF while some node does not sync every write.

An acknowledgement then proves only that a follower has written an entry. So the client's node takes the leader's last
index, and polls each voter until that has committed and synced the log up to there. A poll starts a sync.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import filterfalse
from typing import NamedTuple

from msgspec.structs import replace

from respkv.cluster.reports import Report, ReportView
from respkv.config.live import Live
from respkv.net.schema import Count, Message
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.raft.journal import Journal
from respkv.raft.timing import NEVER
from respkv.server.replicas.acks import POLL_S, Acks
from respkv.shard.handle import ShardHandle


class SyncRequest(Message, tag=33):
    """Asks a replica to sync its log."""


class SyncResponse(Message, tag=34):
    """The index up to which the sender's log is committed and synced."""

    index: Count


class Synced(NamedTuple):
    """WAITAOF's two counts: 1 if the leader has synced, and the number of followers that have."""

    leader: int = 0
    followers: int = 0


class Syncs(Service):
    """Sends and serves one node's polls. `view` returns the nodes' reports."""

    messages = (SyncRequest, SyncResponse)

    def __init__(
        self,
        handles: Sequence[ShardHandle],
        messenger: Messenger,
        acks: Acks,
        config: Live,
        journal: Journal,
        *,
        sync_journal: Callable[[], None],
        view: Callable[[], ReportView],
    ) -> None:
        self._handles = handles
        self._send = messenger.send
        self._acks = acks
        self._config = config
        self._journal = journal
        self._sync_journal = sync_journal
        self._view = view
        self._synced: dict[str, dict[int, int]] = {}  # the last responses, by node and shard
        self._polled_at: dict[int, float] = {}  # by shard
        self._own: dict[int, int] = {}  # by shard: the index that the last finished sync has covered
        self._syncing: dict[int, tuple[int, int]] = {}  # by shard: a journal frame, and the index that its sync covers

    @property
    def syncs_every_write(self) -> bool:
        return self._config.config.appendfsync == "always"

    def extend_report(self, report: Report) -> Report:
        return replace(report, syncs_every_write=self.syncs_every_write)

    @property
    def should_poll(self) -> bool:
        """Whether a connected node acknowledges entries before it syncs them."""
        return not (self.syncs_every_write and all(each.syncs_every_write for each in self._view().reports.values()))

    async def wait(
        self,
        shards: Sequence[int],
        required: Synced,
        should_stop: Callable[[], bool],
        is_removed: Callable[[int], bool],
    ) -> Synced:
        """Works like `Acks.followers` for the counts of WAITAOF."""
        if not self.should_poll:
            acked = await self._acks.followers(shards, required.followers, should_stop, is_removed)
            if not self.should_poll:  # a node with another `appendfsync` may have connected meanwhile
                return Synced(1, acked)
        indexes: dict[int, int] = {}

        async def refresh(shard: int) -> None:
            indexes[shard], _ = await self._acks.query(shard, indexes.get(shard, 0))  # a new leader may lower it
            self._poll(shard)

        while True:
            await asyncio.gather(*map(refresh, filterfalse(is_removed, shards)))
            await asyncio.sleep(POLL_S)
            counts = [self._count(shard, indexes[shard]) for shard in filterfalse(is_removed, shards)]
            least = Synced(*map(min, zip(*counts, strict=True)))
            is_enough = least.leader >= required.leader and least.followers >= required.followers
            if is_enough or self._acks.is_stopping or should_stop():
                return least

    def _poll(self, shard: int) -> None:
        """Sends requests to the shard's voters. Waiting clients share them."""
        now = self._handles[shard].clock.now()
        if now - self._polled_at.get(shard, NEVER) < POLL_S / 2 or shard not in (view := self._view()).leaders:
            return
        self._polled_at[shard] = now
        for name in view.leaders[shard][1].voters:
            self._send(name, SyncRequest(shard))

    def _count(self, shard: int, index: int) -> Synced:
        """`index` is 0 while the leader is unknown."""
        if not index or (led := self._view().leaders.get(shard)) is None:
            return Synced()
        leader, report = led
        synced = {name for name in report.voters if self._synced.get(name, {}).get(shard, 0) >= index}
        return Synced(int(leader in synced), len(synced - {leader}))

    def receive(self, sender: str, message: SyncRequest | SyncResponse) -> None:
        if isinstance(message, SyncResponse):
            self._synced.setdefault(sender, {})[message.shard] = message.index
        else:
            self._send(sender, SyncResponse(message.shard, self._advance(message.shard)))

    def _advance(self, shard: int) -> int:
        """Returns how far the shard's log is known to be committed and synced, and starts a sync of the rest."""
        group, journal = self._handles[shard].leadership.group, self._journal
        written = 0 if group is None else min(group.commit, group.log.durable)
        frame, covered = self._syncing.get(shard, (0, 0))
        if journal.synced >= frame:
            self._own[shard] = covered
            if written > covered:
                self._syncing[shard] = journal.sequence, written
                self._sync_journal()
        return written if journal.synced >= journal.sequence else min(self._own[shard], written)

    def link_down(self, peer: str) -> None:
        self._synced.pop(peer, None)
