"""The rate limit of snapshot transfers, and the cases in which a transfer exceeds it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.raft.messages import SNAPSHOT_ACK, SNAPSHOT_CHUNK, SnapshotAck
from respkv.raft.snapshot import CHUNK_BYTES, STALLED_S
from respkv.shard.replica.snapshots import RateLimit, Snapshots
from tests.support.clock import ManualTime

SIZE = 64 * CHUNK_BYTES
TICK_S = 0.025


class Leader:
    """Sends a file of `SIZE` bytes to the non-voters n4 and n5, which respond within the same tick."""

    def __init__(self, fd: int) -> None:
        self.time, self.rate, self.is_urgent = ManualTime(), SIZE // 4, False
        self.responsive = {"n2", "n3"}
        self.group: Any = SimpleNamespace(
            clock=self.time.clock,
            tunables=DEFAULT_TUNABLES,
            shard=0,
            term=1,
            leader=True,
            other_voters=("n2", "n3"),
            needs_snapshot=set(),
            needs_trimmed_entries=lambda name: name in self.group.needs_snapshot,
            is_responsive=self.responsive.__contains__,
        )
        self.snapshots = Snapshots(
            self.group,
            send=self._send,
            rate_limit=RateLimit(lambda: self.rate, self.time.clock.now),
            is_urgent=lambda: self.is_urgent,
        )
        self._source = SimpleNamespace(
            index=9,
            term=1,
            files=[SimpleNamespace(name="data", length=SIZE, read_for_replica=partial(os.pread, fd))],
            close=lambda: None,
        )
        self._sent: list[tuple[str, Any]] = []

    def _send(self, peer: str, message: Any) -> bool:
        self._sent.append((peer, message))
        return True

    def begin(self, *peers: str) -> None:
        self.group.needs_snapshot.update(peers)
        engine: Any = SimpleNamespace(snapshot=lambda: self._source)
        self.snapshots.begin(peers, engine)

    def run(self, seconds: float) -> float:
        """Returns the number of snapshots' worth of bytes that have been sent after `seconds` more."""
        for _ in range(round(seconds / TICK_S)):
            self.time.advance(TICK_S)
            self.snapshots.resume()
            while self._sent:
                peer, message = self._sent.pop(0)
                chunks = message.number + 1 if message.kind == SNAPSHOT_CHUNK else getattr(message, "chunks", -1) + 1
                self.snapshots.acknowledged(peer, SnapshotAck(SNAPSHOT_ACK, 0, message.transfer, chunks))
            for sender in self.snapshots.senders.values():
                sender.tick(self.time.now)
        return sum(sender.sent_bytes for sender in self.snapshots.senders.values()) / SIZE

    @property
    def has_delivered(self) -> bool:
        return all(sender.delivered for sender in self.snapshots.senders.values())


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    fd = os.open(tmp_path / "data", os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, SIZE)
    yield Leader(fd)
    os.close(fd)


def test_the_transfers_of_a_node_share_the_rate(leader: Leader) -> None:
    leader.begin("n4", "n5")
    assert leader.run(4) == pytest.approx(1, rel=0.1)
    leader.run(5)
    assert leader.has_delivered


def test_a_new_rate_applies_to_a_running_transfer_and_zero_lifts_the_limit(leader: Leader) -> None:
    leader.begin("n4")
    assert leader.run(1) < 0.3
    leader.rate = 0
    leader.run(TICK_S)
    assert leader.has_delivered


def test_a_paused_transfer_does_not_count_as_stalled(leader: Leader) -> None:
    leader.rate = 1
    leader.begin("n4")
    leader.run(2 * STALLED_S)
    assert not leader.snapshots.senders["n4"].finished


def test_a_transfer_is_not_limited_once_the_log_spool_is_strained(leader: Leader) -> None:
    leader.rate = 1
    leader.begin("n4")
    assert leader.run(1) < 0.1
    leader.is_urgent = True
    leader.run(TICK_S)
    assert leader.has_delivered


def test_a_voter_without_which_nothing_commits_is_not_limited(leader: Leader) -> None:
    leader.rate = 1
    leader.begin("n2")
    assert leader.run(1) < 0.1
    leader.responsive.remove("n3")
    leader.run(TICK_S)
    assert leader.has_delivered
