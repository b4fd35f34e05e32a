"""Excuses, and the timeline of the faults that justify them.

An *excuse* lets a check accept something that would otherwise be a violation, because a documented exception applies.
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
