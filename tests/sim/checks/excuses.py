"""Excuses, and the timeline of the faults that justify them.

An *excuse* lets a check accept something that would otherwise be a violation, because a documented exception applies.

The operator's changes count as faults; leader changes do not. A node is *silent* while it is paused, overloaded, or
behind a slow or silently cut link. An *interruption* is a silence, a closed link, or either kind of change. A cause
counts for `IN_FLIGHT_S` after its end, but for `FAULT_MARGIN_S` where "any fault" is required. An excuse is counted for
the first cause that matches.

The excuses, and the causes that they require:

- Missing element: a flush that was executed after the push and may have followed the element's last appearance, or one
  unanswered pop on its group of keys.
- Element not pushed back: the worker's node died within a second of the disconnect, or before the cluster had recovered
  from any fault or leader change.
- Element pending when its node died: a fault killed the worker's node while it awaited the outcome of the abandoned
  pop, or of the push that returns that element.
- Element sent after the disconnect: the node was paused or busy, and wrote that element to the socket.
- Element logged as lost: any fault or leader change, and `undelivered_element` or `unconfirmed_element` for it.
- Unknown pop: its node lacks a part of the log; or, during any fault or leader change, it has waited as long as a pop
  may, or is a blocking one, whose element is pushed back.
- Gap in an abandoned pipeline, whose errors nobody has read: any fault or leader change.
- Message before SUBSCRIBE: a transaction or script that was sent before SUBSCRIBE was acknowledged has a late message.
- Message out of order: the subscriber's node was silent, or the request timed out during any fault. Two plain PUBLISH
  commands are never excused.
- Notification or invalidation out of order with a message: an interruption of the publisher's node, the subscriber's or
  a leader, or the request timed out during any fault or leader change there.
- Notifications out of log order: either kind of change, or the earlier one is a lost push.
- Disconnected subscriber: a fault other than the operator's changes, within twice `FAULT_MARGIN_S`. The crash of one
  other node excuses it only for notifications, for a new subscription, or during a leader change.
- Slow reply, after which a cache is unchecked: the reply reached its timeout during any fault.
- Late full invalidation, by one reply: an interruption.
- Corruption error: meanwhile, some leader met data of which every other voter's copy was damaged, behind the log, or
  unavailable through a fault.
- Cold read overtaken: some disk is corrupt.
- Pop from a later list: a concurrent transaction used several of its lists.
- Leader change: a follower was cut off silently before all nodes had its first report.
- Leftover directory, unrepaired file: the node has lost its journal, and knows nothing of that shard.
- No write beside a degraded node: the client's node has not joined, or the shard has no healthy majority, or its
  healthy leader was prepared before and after the write while shard 0 had none.
- No lasting cut, no lasting full disk: a shard has fewer than three replicas, or a member is lost.
- No recovery: a fault has made a shard's files unopenable on a majority, so that it may stop.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from enum import Flag, auto

FAULT_MARGIN_S = 3.0  # a fault's effects may last this much longer, for example until an election has ended
IN_FLIGHT_S = 0.3  # the time in which the nodes learn of a new link or leader
SAMPLE_S = 0.02


class Cause(Flag):
    """A fault, or another event for which `docs/guarantees.md` makes an exception."""

    PAUSE = auto()
    SILENT_CUT = auto()
    SLOW_LINK = auto()
    CLOSED_LINK = auto()
    LEADER_CHANGE = auto()
    NODE_DOWN = auto()
    MAP_CHANGE = auto()
    DISK_FAULT = auto()
    LOSSY_NETWORK = auto()
    OVERLOAD = auto()

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


SILENCE = Cause.PAUSE | Cause.SILENT_CUT | Cause.SLOW_LINK | Cause.OVERLOAD
"""A node does not respond, although its links are open."""
NEW_SOURCE = Cause.LEADER_CHANGE | Cause.MAP_CHANGE
"""A slot's notifications and invalidations now come from another leader."""
LOSS = NEW_SOURCE | Cause.CLOSED_LINK | Cause.SILENT_CUT
"""They may be lost."""
INTERRUPTION = SILENCE | LOSS
"""They may be late or lost."""
ANY_CAUSE = ~Cause(0)
ANY_FAULT = ~Cause.LEADER_CHANGE
"""An injected fault, or a change by the operator. Leaders also change without either."""


class Excuses:
    """Records when each cause was in effect on each node, and counts the excuses that the checks have used."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._periods: dict[Cause, dict[str, list[list[float]]]] = {cause: defaultdict(list) for cause in Cause}

    def note(self, cause: Cause, now: float, *nodes: str) -> None:
        """Records that `cause` affects `nodes` now. Consecutive samples form one period."""
        for node in nodes:
            periods = self._periods[cause][node]
            if periods and now - periods[-1][1] < 1.5 * SAMPLE_S:
                periods[-1][1] = now
            else:
                periods.append([now, now])

    def grant(self, excuse: str, applies: bool = True) -> bool:
        """Counts `excuse` if it applies, and returns whether it does."""
        if applies:
            self.counts[excuse] += 1
        return applies

    def grant_during(self, excuse: str, causes: Cause, start: float, end: float, *nodes: str) -> bool:
        """Grants `excuse` if one of `causes` overlaps the interval. It is counted for the first that does."""
        found = next((cause for cause in causes if self.overlaps(cause, start, end, *nodes)), None)
        return found is not None and self.grant(f"{excuse} ({found})")

    def overlaps(self, causes: Cause, start: float, end: float, *nodes: str) -> bool:
        return any(first <= end and start <= last for first, last in self.periods(causes, *nodes))

    def periods(self, causes: Cause, *nodes: str) -> list[list[float]]:
        """Returns the start and end of each period, in order, on `nodes` or by default on any node."""
        found = (each for cause in causes for name, each in self._periods[cause].items() if not nodes or name in nodes)
        return sorted(period for each in found for period in each)

    def recovered_at(self, start: float, causes: Cause = ANY_CAUSE, margin_s: float = FAULT_MARGIN_S) -> float:
        """Returns the first time after `start` at which the cluster has been free of `causes` for `margin_s`."""
        for first, last in self.periods(causes):
            if first <= start:
                start = max(start, last + margin_s)
        return start
