"""Decides which of the senders in a line get the next turn.

As in fair queueing, they are ordered by when they would finish if all shared the processor: equal work is served in
its order of arrival, and less work sooner.

In a long line, each request would then start just before its client gives up. So once clients have departed, those
that have waited for a third as long as they did go to the back, unless another line has served a part of their
request. Every `OLDEST_EVERY`-th turn serves the oldest senders, so that a patient one is not starved, but those
that are about to give up last.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from statistics import median
from typing import Any, Final

OLDEST_EVERY: Final = 8
OVERLOAD_DELAY_S: Final = 0.5
"""A line becomes overloaded when a sender has waited this long, and other senders have `OVERLOAD_COST_S` of work."""
OVERLOAD_COST_S: Final = 0.1
OVERLOADED_S: Final = 2.0  # how long it stays so; dropping shortens the line, but does not end the load
_PATIENCE_S_MIN: Final = 0.2  # a client that leaves sooner may never have meant to wait


@dataclass(slots=True)
class LineStats:
    """What the lines of a node report to the operator.

    Attributes:
        dropped: the number of commands that were not executed because their client had departed.
        served_s: the cost of the work that was given turns, by command name and sender. The reader clears it.
    """

    lines: list[Line] = field(default_factory=list)
    dropped: int = 0
    served_s: defaultdict[tuple[bytes, Any], float] = field(default_factory=lambda: defaultdict(float))


class Line:
    """The order of one line. Its owner keeps the work, and passes the cost of each sender's next turn as `costs`.

    Attributes:
        since: when each sender joined, in that order. The owner adds and removes them.
        work_since: the arrival of the oldest waiting work, if the owner knows it. A sender with a long pipeline joins
            again after each turn.
    """

    def __init__(self, now: Callable[[], float], stats: LineStats) -> None:
        self.since: dict[Any, float] = {}
        self.work_since = inf
        self._now = now
        self._turns = 0
        self._overloaded_at = -inf
        self._patience_s = inf  # how long the clients that departed last had waited
        self._begun: set[Any] = set()  # the senders that another line has served while they waited here
        self._lines = stats.lines
        stats.lines.append(self)

    @property
    def delay_s(self) -> float:
        """How long the oldest work has waited."""
        return self._now() - min(self.work_since, next(iter(self.since.values()))) if self.since else 0.0

    @property
    def is_overloaded(self) -> bool:
        return self._now() < self._overloaded_at + OVERLOADED_S

    def join(self, sender: Any) -> None:
        self.since.setdefault(sender, self._now())

    def serve(self, sender: Any) -> None:
        """Removes a sender that gets its turn. A command on several shards needs a turn of each to be of use."""
        self.since.pop(sender, None)
        self._begun.discard(sender)
        for line in self._lines:
            if sender in line.since:
                line._begun.add(sender)

    def next_turn(self, costs: Mapping[Any, float]) -> list[Any]:
        """Returns the senders of `costs` in the order in which this turn serves them."""
        since, count = self.since, len(costs)
        self._turns += 1
        if self._turns % OLDEST_EVERY == 0:
            return sorted(costs, key=lambda sender: (self._is_about_to_leave(sender), since[sender]))
        late_before = self._now() - self._patience_s / 3 if self.is_overloaded else -inf
        timely = [sender for sender in costs if since[sender] >= late_before or sender in self._begun]
        late = [sender for sender in costs if since[sender] < late_before and sender not in self._begun]
        timely.sort(key=lambda sender: since[sender] + count * costs[sender])
        return timely + sorted(late, key=since.__getitem__, reverse=True)

    def _is_about_to_leave(self, sender: Any) -> bool:
        """Whether a sender is near the end of the others' patience. Serving it would probably be in vain.

        One that has stayed well beyond that time is patient.
        """
        return self.is_overloaded and 1 / 2 < (self._now() - self.since[sender]) / self._patience_s < 4 / 3

    def observe(self, costs: Mapping[Any, float]) -> None:
        """Decides whether the line is overloaded. Call it several times a second, while its work is being served."""
        now = self._now()
        if sum(costs.values()) - max(costs.values(), default=0.0) >= OVERLOAD_COST_S and (
            self.is_overloaded or now - min(self.work_since, *map(self.since.__getitem__, costs)) >= OVERLOAD_DELAY_S
        ):
            if not self.is_overloaded:
                self._patience_s = inf
            self._overloaded_at = now

    def to_drop(self, senders: Iterable[Any], has_departed: Callable[[Any], bool]) -> list[Any]:
        """Returns those of `senders` that have departed, if the line is overloaded."""
        self._begun.intersection_update(self.since)
        departed = list(filter(has_departed, senders)) if self.is_overloaded else []
        if departed:
            self._patience_s = max(_PATIENCE_S_MIN, self._now() - median(map(self.since.__getitem__, departed)))
        return departed
