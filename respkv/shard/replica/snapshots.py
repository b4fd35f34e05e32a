"""The snapshot transfers of a leader: one for each follower that lags behind the log (`respkv.raft.snapshot`).

`Group.snapshot_wanted` names the followers that need one. Between `supervise` and `begin`, the caller decides whether
the files may be sent. A failed transfer is retried with exponential backoff.

The log must keep the entries after a snapshot until the follower has received them too; see `trimmable`.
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
CATCH_UP_S = 30.0  # how long after a transfer the log keeps the entries that the follower lacks


class Snapshots:
    """The outgoing snapshot transfers of one replica. They end when it loses leadership."""

    def __init__(self, group: Group, *, send: Callable[[str, Any], bool], now: Callable[[], float]) -> None:
        self.senders: dict[str, SnapshotSender] = {}
        self._delivered: dict[str, tuple[int, float]] = {}  # peer -> snapshot index, catch-up deadline
        self._failed: dict[str, tuple[float, float]] = {}  # peer -> backoff, and when it ends
        self._group = group
        self._send = send
        self._now = now

    def supervise(self) -> set[str]:
        """Drops finished and stalled transfers. Returns the followers that need a new transfer now."""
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
        """The highest index, at most `index`, up to which the log can be trimmed without stranding a snapshot's
        receiver."""
        now, matched = self._now(), self._group.matched
        in_flight = [sender.source.index for sender in self.senders.values()]
        catching_up = [max(start, matched(peer)) for peer, (start, end) in self._delivered.items() if now < end]
        return min([index, *in_flight, *catching_up])

    def begin(self, peers: Iterable[str], engine: Engine) -> None:
        """Starts sending a snapshot of `engine` to each of `peers`, stopping early if file descriptors run out."""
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
        """Handles a SNAPSHOT_ACK from `peer`."""
        sender = self.senders.get(peer)
        if sender is not None:
            sender.acknowledged(message.transfer, message.chunks, self._now())

    def drop(self, peer: str) -> None:
        """Ends the transfer to `peer`, whose link is down, and resets its backoff."""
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
