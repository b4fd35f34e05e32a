"""The snapshot transfers of a leader: one for each follower that is corrupt, or needs entries which are trimmed.

A snapshot is the storage engine's data files, sent by `respkv.raft.snapshot`. `supervise` returns the followers that
need one, and the caller calls `begin` if the files may be sent. A failed transfer is retried with exponential backoff.

The entries after a snapshot wait in the log spool until the follower has received them too
(`respkv.shard.replica.retention`).

A transfer competes with clients for the event loop, the disk and the network, so a node's transfers share a rate limit,
together with the entries that it sends from log spools. A transfer exceeds the limit when it must: if the shard cannot
commit without the receiver, or if the spool has outgrown the shard or is short of disk space.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import structlog

from respkv.raft.group import Group
from respkv.raft.messages import Message, SnapshotAck
from respkv.raft.snapshot import CHUNK_BYTES, SnapshotSender
from respkv.storage.bulk_reads import ChunkReader
from respkv.storage.engine import Reader, SnapshotFile
from respkv.storage.fetching import Pool

log = structlog.get_logger()

RETRY_S = 2.0
RETRY_MAX_S = 60.0
BURST_S = 0.03  # how much unused time the rate limit saves up; a little more than one tick


class RateLimit:
    """A token bucket for the snapshot transfers of one node. `bytes_per_s` returns the rate, or 0 for no limit."""

    def __init__(self, bytes_per_s: Callable[[], int], now: Callable[[], float]) -> None:
        self._bytes_per_s = bytes_per_s
        self._now = now
        self._bytes = 0.0
        self._filled_at = now()

    def take(self, count: int) -> bool:
        """Returns whether `count` bytes may be sent now, and if so accounts for them."""
        rate, now = self._bytes_per_s(), self._now()
        if not rate:
            return True
        self._bytes = min(self._bytes + (now - self._filled_at) * rate, BURST_S * rate)
        self._filled_at = now
        if self._bytes < 0:
            return False
        self._bytes -= count
        return True


def chunk_reader(pool: Pool | None, files: list[SnapshotFile]) -> ChunkReader:
    def read(number: int, size_bytes: int, offset: int) -> bytes:
        return files[number].read_for_replica(size_bytes, offset)

    return ChunkReader(pool, read, [file.length for file in files], CHUNK_BYTES)


class Snapshots:
    """The outgoing snapshot transfers of one replica. They end when it loses leadership.

    `is_urgent` returns whether the log spool may not outlast a slow transfer. The threads of `pool` read the files.
    """

    def __init__(
        self,
        group: Group,
        *,
        send: Callable[[str, Any], bool],
        rate_limit: RateLimit | None = None,
        is_urgent: Callable[[], bool] = lambda: False,
        pool: Pool | None = None,
    ) -> None:
        self._pool = pool
        self.senders: dict[str, SnapshotSender] = {}
        self._delivered: dict[str, tuple[int, float]] = {}  # peer -> snapshot index, catch-up deadline
        self._failed: dict[str, tuple[float, float]] = {}  # peer -> backoff, and when it ends
        self._group = group
        self._send = send
        self._now = group.clock.now
        self._rate_limit = rate_limit
        self._is_urgent = is_urgent

    def resume(self) -> None:
        """Continues the transfers that the rate limit has paused. Call it at least every `BURST_S`."""
        for sender in self.senders.values():
            sender.resume(self._now())

    def copied(self, peer: str) -> tuple[int, int]:
        """Returns the bytes sent and the total size of the transfer to `peer`, or (0, 0) if there is none."""
        sender = self.senders.get(peer)
        return (0, 0) if sender is None else (sender.sent_bytes, sender.total_bytes)

    def _may_send(self, peer: str) -> bool:
        return not self._awaits_entries(peer) and (self.take_bandwidth(peer, CHUNK_BYTES) or self._is_urgent())

    def take_bandwidth(self, peer: str, size_bytes: int) -> bool:
        """Returns whether `size_bytes` of a snapshot or of the log spool may be sent to `peer` now."""
        limit = self._rate_limit
        return limit is None or limit.take(size_bytes) or self._blocks_commits(peer)

    def _awaits_entries(self, peer: str) -> bool:
        """Whether `peer` has yet to receive entries up to the snapshot's index from the log.

        A corrupt follower needs them to rebuild its data. Without them, markers would replace its intact keys.
        """
        group = self._group
        return peer not in group.needs_snapshot and group.matched(peer) < self.senders[peer].source.index

    def _blocks_commits(self, peer: str) -> bool:
        """Whether the shard cannot commit without `peer`.

        That is so if `peer` is a voter, and the responsive voters that need no trimmed entries are not a majority.
        """
        group = self._group
        able = [
            name for name in filter(group.is_responsive, group.other_voters) if not group.needs_trimmed_entries(name)
        ]
        return peer in group.other_voters and 2 * (len(able) + 1) <= len(group.other_voters) + 1

    def supervise(self, corrupt: Iterable[str] = ()) -> set[str]:
        """Drops finished and stalled transfers. Returns the followers that need a new transfer now.

        The `corrupt` followers need one even if they have all entries.
        """
        group, now = self._group, self._now()
        for peer, sender in list(self.senders.items()):
            sender.tick(now)
            if sender.finished:
                del self.senders[peer]
                self._note_end(peer, sender, now)
        if not group.leader:
            return set()
        waiting = {peer for peer, (_, end) in self._failed.items() if now < end}
        needy = group.needs_snapshot | {
            peer for peer in corrupt if peer in group.nodes and not self.has_just_delivered(peer)
        }
        return {peer for peer in needy - self.senders.keys() - waiting if group.is_connected(peer)}

    def _note_end(self, peer: str, sender: SnapshotSender, now: float) -> None:
        if sender.delivered:
            self._failed.pop(peer, None)
            self._group.snapshot_delivered(peer, sender.source.index)
            self._delivered[peer] = (sender.source.index, now + self._group.tunables.snapshot_catch_up_s)
            return
        wait, _ = self._failed.get(peer, (RETRY_S / 2, 0.0))
        wait = min(2 * wait, RETRY_MAX_S)
        self._failed[peer] = (wait, now + wait)
        log.warning("snapshot_failed", shard=self._group.shard, peer=peer, next_in_s=wait)

    def index_for(self, peer: str) -> int:
        """Returns the index of the snapshot that `peer` is receiving or has just installed, or 0 if there is none."""
        if peer in self.senders:
            return self.senders[peer].source.index
        return self._delivered[peer][0] if self.has_just_delivered(peer) else 0

    def has_just_delivered(self, peer: str) -> bool:
        """Whether `peer` has installed a snapshot so recently that it may still be reported as corrupt."""
        return peer in self._delivered and self._now() < self._delivered[peer][1]

    def begin(self, peers: Iterable[str], engine: Reader) -> None:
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
            may_send = partial(self._may_send, peer)
            self.senders[peer] = SnapshotSender(
                group.shard,
                transfer,
                group.term,
                source,
                send,
                self._now(),
                may_send,
                read_chunk=chunk_reader(self._pool, source.files).chunk,
            )

    def acknowledged(self, peer: str, message: SnapshotAck) -> None:
        """Handles follower `peer`'s acknowledgement of snapshot chunks."""
        sender = self.senders.get(peer)
        if sender is not None:
            sender.acknowledged(message.transfer, message.chunks, self._now())

    def drop(self, peer: str) -> None:
        """Ends the transfer to `peer`, which has disconnected or was removed, and resets its backoff."""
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
