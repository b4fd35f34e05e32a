"""Which replica a leader hands over to, and why."""

from __future__ import annotations

import pytest

from respkv.shard.replica.leadership import Cause, Fitness, next_leader
from respkv.shard.replica.replacement import Condition

FIT = Fitness()
CORRUPT = Fitness(Condition.CORRUPT)
SUSPECT = Fitness(is_suspect=True)
LEAVING = Fitness(is_leaving=True)
DEGRADED = Fitness(is_degraded=True)
CUT_OFF = Fitness(missing_links=1)
BUILDING = Fitness(is_building=True)


def choose(own, b, c, ready="bc", sources="", placed=None):
    return next_leader(own, {"b": b, "c": c}, ready=ready, sources=sources, placed=placed)


@pytest.mark.parametrize(
    ("own", "lesser", "cause"),
    [
        (CORRUPT, SUSPECT, Cause.CONDITION),
        (SUSPECT, LEAVING, Cause.SUSPECT),
        (LEAVING, DEGRADED, Cause.LEAVING),
        (DEGRADED, CUT_OFF, Cause.DEGRADED),
        (CUT_OFF, BUILDING, Cause.LINKS),
        (BUILDING, FIT, Cause.BUILDING),
    ],
)
def test_a_leader_hands_over_to_the_fittest_replica_if_that_has_a_lesser_problem(own, lesser, cause):
    assert choose(own, own, lesser) == ("c", cause)
    assert choose(own, lesser, lesser) == ("b", cause)
    assert choose(own, lesser, FIT).to == ("b" if lesser == FIT else "c")
    assert choose(own, own, own) is choose(lesser, own, own) is None


def test_only_a_leader_that_cannot_stay_hands_over_to_a_replica_that_is_not_ready():
    leaders = [CORRUPT, LEAVING, DEGRADED, CUT_OFF, BUILDING, FIT]
    assert [own for own in leaders if choose(own, FIT, FIT, ready="", placed="b")] == [CORRUPT, LEAVING]


def test_a_repair_request_goes_to_the_fittest_source_unless_its_condition_is_worse():
    assert choose(FIT, DEGRADED, BUILDING, sources="bc") == ("c", Cause.REPAIR_REQUEST)
    assert choose(FIT, DEGRADED, FIT, sources="b", placed="c") == ("b", Cause.REPAIR_REQUEST)
    assert choose(FIT, CORRUPT, FIT, sources="b") is None


def test_placement_chooses_among_equally_fit_replicas_that_have_no_problem_of_their_own():
    assert choose(FIT, FIT, FIT, placed="c") == choose(CUT_OFF, CUT_OFF, CUT_OFF, placed="c") == ("c", Cause.PLACEMENT)
    assert choose(FIT, FIT, CUT_OFF, placed="c") is choose(DEGRADED, DEGRADED, DEGRADED, placed="c") is None
