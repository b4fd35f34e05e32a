"""Leadership transfers end, whatever the state of a shard's three replicas, even if nothing is ever repaired.

The model has one unreadable key. With several, a leader repairs the others before it requests a transfer, so each
request leaves fewer. The requests of an empty replica are bounded too, because it makes each only once.
"""

from __future__ import annotations

from itertools import product

import pytest

from respkv.shard.replica.leadership import Cause, Fitness, next_leader
from respkv.shard.replica.replacement import Condition

NAMES = "abc"
BOTH = (False, True)


def all_fitness(missing_links, is_suspect=(False,)):
    return [Fitness(*fields) for fields in product(Condition, is_suspect, BOTH, BOTH, missing_links, BOTH)]


def successor(leader, fitness, cut, lacking, placed, choose):
    """Returns who leads after `leader`, which sees the others as `LeaderTransfers` does."""
    reached = [name for name in NAMES if name != leader and not (name in cut and leader in cut)]
    others = {name: fitness[name] for name in reached if fitness[name].condition is not Condition.EMPTY}
    askers = [name for name in reached if name in lacking and leader not in lacking]
    ready = [name for name in others if name not in askers and others[name].condition is Condition.INTACT]
    sources = [name for name in others if name not in lacking and leader in lacking]
    own = fitness[leader]._replace(is_leaving=False) if askers else fitness[leader]  # a source is not removed yet
    transfer = choose(own, others, ready=ready, sources=sources, placed=placed)
    return leader if transfer is None else transfer.to


def endless_state(cut, lacking, placed, choose=next_leader):
    """Returns a state in which leadership circles, or None. `cut` has the ends of the link that is down."""
    for state in product(*(all_fitness([int(name in cut)]) for name in NAMES)):
        fitness = dict(zip(NAMES, state, strict=True))
        after = {name: successor(name, fitness, cut, lacking, placed, choose) for name in NAMES}
        if any(after[last] != last for last in (after[after[first]] for first in NAMES)):
            return fitness
    return None


@pytest.mark.sample(8)
@pytest.mark.parametrize("placed", NAMES)
@pytest.mark.parametrize("lacking", ["", "a", "b", "c", "ab", "ac", "bc", "abc"])
@pytest.mark.parametrize("cut", ["", "ab", "ac", "bc"])
def test_leadership_settles_after_at_most_two_transfers(cut, lacking, placed):
    assert endless_state(cut, lacking, placed) is None


def test_only_a_repair_request_moves_leadership_to_a_less_fit_replica():
    """The result thus holds for more replicas, lagging or suspect ones, and leaders that rate themselves better."""
    fitness = all_fitness([0, 1, 2], BOTH)
    for own, other, ready, sources, placed in product(fitness, fitness, ("", "b"), ("", "b"), (None, "b")):
        match next_leader(own, {"b": other}, ready=ready, sources=sources, placed=placed):
            case _, Cause.REPAIR_REQUEST:
                assert (sources, other.condition) == ("b", own.condition)
            case _, Cause.PLACEMENT:
                assert (placed, ready, other) == ("b", "b", own)
            case None:
                assert not ready or other >= own
            case _:
                assert other < own


def placement_ignores_links(own, others, **facts):
    level = {name: its._replace(missing_links=own.missing_links) for name, its in others.items()}
    return next_leader(own, others, **facts) or next_leader(own, level, **facts)


def request_ignores_condition(own, others, **facts):
    level = {name: others[name]._replace(condition=own.condition) for name in facts["sources"]}
    return next_leader(own, others | level, **facts)


def source_hands_back(own, others, **facts):
    return next_leader(own, others, **facts | {"ready": others})


@pytest.mark.parametrize(
    ("bug", "cut", "lacking"),
    [(placement_ignores_links, "ab", ""), (request_ignores_condition, "", "a"), (source_hands_back, "", "a")],
)
def test_the_enumeration_finds_a_loop(bug, cut, lacking):
    assert endless_state(cut, lacking, "a", bug) is not None
