"""Tells those who have read from a shard's leader without a lease whether it still led (`respkv.raft.confirmation`)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from respkv.raft.group import Group
from respkv.shard.pipeline.leader_hint import LeaderHint

PATIENCE_S: Final = 0.3


class Confirmations:
    """The requests that wait for a confirmation of one shard's leader. Those of a loop iteration share one probe."""

    def __init__(self, leadership: LeaderHint, now: Callable[[], float], wake: Callable[[], None]) -> None:
        self.waiting: deque[tuple[float, float, Callable[[bool], None]]] = deque()  # each with its ticket and deadline
        self._leadership = leadership
        self._now = now
        self._wake = wake

    def request(self, on_outcome: Callable[[bool], None]) -> None:
        """Calls `on_outcome` later, with whether a majority has confirmed that this node led at the time of this call.

        If not, the caller must discard what it has read, and submit pending reads. That happens when leadership is lost
        and after `PATIENCE_S`, so the caller needs no deadline of its own.
        """
        self.waiting.append((self._leadership.ticket, self._now() + PATIENCE_S, on_outcome))
        self._wake()

    def advance(self, group: Group) -> None:
        """On the leader, completes the requests that are confirmed, and sends a probe for those that are new."""
        waiting = self.waiting
        while waiting and waiting[0][0] < group.confirmed:
            waiting.popleft()[2](True)
        if waiting and waiting[-1][0] >= group.confirmation.asked:
            group.confirm()

    def check_deadlines(self, now: float) -> None:
        while self.waiting and self.waiting[0][1] <= now:
            self.waiting.popleft()[2](False)

    def fail_all(self) -> None:
        """Call it when this node's role has changed. A later term's confirmation says nothing about earlier reads."""
        failed, self.waiting = self.waiting, deque()
        for _, _, on_outcome in failed:
            on_outcome(False)
