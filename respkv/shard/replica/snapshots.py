"""The snapshots that a leader sends: one transfer for each follower that lags too far (`respkv.raft.snapshot`).

`Group.snapshot_wanted` says who needs one. The caller decides between `supervise` and `begin` whether the files may be
copied. After a transfer that has failed a follower waits, longer each time.

The log must keep what comes behind a snapshot until the follower has that, too: see `trimmable`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

import structlog

from respkv.raft.group import Group
from respkv.raft.messages import Message, SnapshotAck
from respkv.raft.snapshot import SnapshotSender
from respkv.storage.engine import Engine

log = structlog.get_logger()

RETRY_S = 2.0
RETRY_MAX_S = 60.0
CATCH_UP_S = 30.0  # so long after a snapshot has arrived the log keeps what its follower lacks


class Snapshots:
    """The transfers from one replica. They end when it leads no more."""

    def __init__(self, group: Group, *, send: Callable[[str, Any], bool], now: Callable[[], float]) -> None:
        self.senders: dict[str, SnapshotSender] = {}
        self._delivered: dict[str, tuple[int, float]] = {}  # the index, and until when its follower may catch up
        self._failed: dict[str, tuple[float, float]] = {}  # the wait, and when it ends
        self._group = group
        self._send = send
        self._now = now

    def supervise(self) -> set[str]:
        """Drops transfers that are over or stalled. Returns the followers that need a new one now."""
        group, now = self._group, self._now()
        for peer, sender in list(self.senders.items()):
            sender.tick(now)
            if sender.finished:
                del self.senders[peer]
                self._note_end(peer, sender, now)
        if not group.leader:
            return set()
        waiting = {peer for peer, (_, end) in self._failed.items() if now < end}
        return {peer for peer in group.snapshot_wanted - self.senders.keys() - waiting if group.is_connected(peer)}

    def _note_end(self, peer: str, sender: SnapshotSender, now: float) -> None:
        if sender.delivered:
            self._failed.pop(peer, None)
            self._delivered[peer] = (sender.source.index, now + CATCH_UP_S)
            return
        wait, _ = self._failed.get(peer, (RETRY_S / 2, 0.0))
        wait = min(2 * wait, RETRY_MAX_S)
        self._failed[peer] = (wait, now + wait)
        log.warning("snapshot_failed", shard=self._group.shard, peer=peer, next_in_s=wait)

    def trimmable(self, index: int) -> int:
        """How far the log may be trimmed, `index` at the most, for followers with a snapshot to catch up."""
        now, matched = self._now(), self._group.matched
        under_way = [sender.source.index for sender in self.senders.values()]
        catching_up = [max(start, matched(peer)) for peer, (start, end) in self._delivered.items() if now < end]
        return min([index, *under_way, *catching_up])

    def begin(self, peers: Iterable[str], engine: Engine) -> None:
        """Starts a transfer of `engine` to each of `peers`, as far as there are descriptors."""
        group = self._group
        for peer in peers:
            try:
                source = engine.snapshot()
            except OSError as error:
                log.warning("snapshot_not_begun", shard=group.shard, peer=peer, reason=str(error))
                return
            log.info("snapshot_sending", shard=group.shard, peer=peer, index=source.index)

            def send(message: Message, peer: str = peer) -> bool:
                return self._send(peer, message)

            transfer = random.getrandbits(48)
            self.senders[peer] = SnapshotSender(group.shard, transfer, group.term, source, send, self._now())

    def acknowledged(self, peer: str, message: SnapshotAck) -> None:
        """Takes a SNAPSHOT_ACK."""
        sender = self.senders.get(peer)
        if sender is not None:
            sender.acknowledged(message.transfer, message.chunks, self._now())

    def drop(self, peer: str) -> None:
        """The link to `peer` is gone, and with it the transfer. It need not wait when it is back."""
        self._failed.pop(peer, None)
        sender = self.senders.pop(peer, None)
        if sender is not None:
            sender.stop()

    def stop(self) -> None:
        for sender in self.senders.values():
            sender.stop()
        self.senders.clear()
        self._delivered.clear()
        self._failed.clear()
