"""Decides which replica should lead a shard. All functions are pure; `leader_transfer` supplies the facts and acts.

A replica's *fitness* ranks it as a leader. Leadership moves to a strictly fitter replica, and leader placement only
chooses among equally fit ones. So no transfer undoes another, provided that a replica never rates itself worse than the
others rate it. It may rate itself better, and thus keep its leadership during a brief problem.

The one exception is a *repair request*: only a leader can replicate data, so a leader that lacks some transfers
leadership to a replica that has it, even to a less fit one. That replica leads until the repair has ended the request.

`tests/models/test_leadership.py` enumerates the states of three replicas, and checks that the transfers end.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import NamedTuple

from respkv.shard.replica.replacement import Condition


class Fitness(NamedTuple):
    """A replica's drawbacks as a leader, with the most serious first. Lower is fitter.

    Attributes:
        condition: the state of its data.
        is_suspect: a comparison has found a mismatch, and its data may be the wrong one.
        is_leaving: it is not among the shard's target replicas.
        is_degraded: its node is degraded, and would reject writes.
        missing_links: the number of nodes that its node cannot reach, and whose clients it could not serve.
        is_building: it has yet to build a search index, and would not answer queries.
    """

    condition: Condition = Condition.INTACT
    is_suspect: bool = False
    is_leaving: bool = False
    is_degraded: bool = False
    missing_links: int = 0
    is_building: bool = False


class Cause(Enum):
    """Why leadership moves. The first members correspond to the fields of `Fitness`, in order."""

    CONDITION = auto()
    SUSPECT = auto()
    LEAVING = auto()
    DEGRADED = auto()
    LINKS = auto()
    BUILDING = auto()
    REPAIR_REQUEST = auto()
    PLACEMENT = auto()


class Transfer(NamedTuple):
    to: str
    cause: Cause


def next_leader(
    own: Fitness, others: Mapping[str, Fitness], *, ready: Collection[str], sources: Collection[str], placed: str | None
) -> Transfer | None:
    """Returns the transfer that a leader of fitness `own` should start, if any.

    Args:
        others: the replicas that could take over. Of equally fit ones, the first is chosen.
        ready: those that have caught up, and are not waiting for this leader to repair them. Only a leader that
            cannot stay considers the rest.
        sources: those that a repair request names.
        placed: the node that leader placement wants.
    """
    best = fittest(others, others)
    if best is not None and others[best].condition < own.condition:
        return Transfer(best, Cause.CONDITION)
    source = fittest(others, sources)
    if source is not None and others[source].condition == own.condition:  # a worse one would transfer it back
        return Transfer(source, Cause.REPAIR_REQUEST)
    best = best if own.is_leaving else fittest(others, ready)
    if best is not None and others[best] < own:
        differences = (cause for cause, its, mine in zip(Cause, others[best], own, strict=False) if its != mine)
        return Transfer(best, next(differences))
    # Placement requires two healthy replicas. It tolerates missing links, because a node that is down counts for all.
    if placed is not None and placed in ready and others[placed] == own == Fitness(missing_links=own.missing_links):
        return Transfer(placed, Cause.PLACEMENT)
    return None


def fittest(fitness: Mapping[str, Fitness], among: Collection[str]) -> str | None:
    """Returns the fittest of the replicas `among`, and of equally fit ones the first in `fitness`."""
    return min((name for name in fitness if name in among), key=fitness.__getitem__, default=None)
