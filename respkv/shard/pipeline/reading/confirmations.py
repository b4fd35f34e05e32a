"""Decides whether a shard's leader is confirmed for a read, and when it sends a probe (`respkv.raft.confirmation`).

A reply that waits for nothing else joins the queue here. Pending reads and unlogged batches must also keep the order of
their clients, so they stay in their own lists, and call `confirm` with their newest ticket.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf

from respkv.raft.group import Group
from respkv.shard.pipeline.leader_hint import LeaderHint


class Confirmations:
    """The requests that wait for a confirmation of one shard's leader. Those of a loop iteration share one probe."""

    def __init__(self, leadership: LeaderHint, now: Callable[[], float], wake: Callable[[], None]) -> None:
        self.waiting: deque[tuple[float, float, Callable[[bool], None]]] = deque()  # each with its ticket and deadline
        self._leadership = leadership
        self._now = now
        self._wake = wake

    def request(self, on_outcome: Callable[[bool], None], timeout_s: float = inf) -> None:
        """Calls `on_outcome` later, with whether this node is confirmed to have led at the time of this call.

        If not, because it has lost its leadership or `timeout_s` has passed, the caller must discard what it has read.
        """
        self.waiting.append((self._leadership.ticket, self._now() + timeout_s, on_outcome))
        self._wake()

    def first_unconfirmed(self, group: Group) -> float:
        """On the leader, returns the lowest ticket that still needs a confirmation."""
        return inf if self._leadership.has_lease else group.confirmed

    def confirm(self, group: Group, ticket: float) -> float:
        """Sends a probe, unless `ticket` is confirmed or one in flight will confirm it. Returns `first_unconfirmed`."""
        unconfirmed = self.first_unconfirmed(group)
        if ticket >= unconfirmed and ticket >= group.confirmation.asked:
            group.confirm()
        return unconfirmed

    def advance(self, group: Group) -> None:
        """On the leader, completes the requests that are confirmed, and sends a probe for those that are new."""
        if waiting := self.waiting:
            unconfirmed = self.confirm(group, waiting[-1][0])
            while waiting and waiting[0][0] < unconfirmed:
                waiting.popleft()[2](True)

    def check_deadlines(self, now: float) -> None:
        for late in [each for each in self.waiting if each[1] <= now]:
            self.waiting.remove(late)
            late[2](False)

    def fail_all(self) -> None:
        """Call it when this node's role has changed. A later term's confirmation says nothing about earlier reads."""
        failed, self.waiting = self.waiting, deque()
        for _, _, on_outcome in failed:
            on_outcome(False)
