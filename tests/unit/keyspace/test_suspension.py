"""Commands that take long: suspended in a run, refused outside of one, and ended from outside."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

import pytest

from respkv.keyspace.suspension import Abandoned, Suspender, TooLong, in_pieces, mapped_in_pieces, sorted_in_pieces


@pytest.fixture
def suspender() -> Suspender:
    """For which each look at the clock takes a second."""
    ticks = itertools.count()
    return Suspender(lambda: float(next(ticks)))


def work(suspender: Suspender, done: list[int], pieces: int = 3) -> Callable[[], None]:
    def run() -> None:
        for piece in range(pieces):
            done.append(piece)
            suspender.check()

    return run


def test_a_run_goes_on_where_it_was(suspender: Suspender) -> None:
    done: list[int] = []
    assert not suspender.begin(work(suspender, done))
    assert done == [0]
    assert not suspender.resume()
    assert done == [0, 1]
    assert not suspender.resume()
    assert suspender.resume()
    assert done == [0, 1, 2]


def test_a_short_run_is_not_suspended() -> None:
    done: list[int] = []
    suspender = Suspender()
    assert suspender.begin(work(suspender, done))
    assert done == [0, 1, 2]


def test_a_run_can_be_ended_and_cleans_up(suspender: Suspender) -> None:
    found: list[str] = []

    def run() -> None:
        try:
            suspender.check()
        except Abandoned:
            found.append("abandoned")
            suspender.check()  # what is done on the way out is not suspended
            raise

    assert not suspender.begin(run)
    suspender.abandon()
    assert found == ["abandoned"]
    assert not suspender.begin(work(suspender, []))


def test_an_error_in_a_run_reaches_who_resumes_it(suspender: Suspender) -> None:
    def run() -> None:
        suspender.check()
        raise ValueError("wrong")

    assert not suspender.begin(run)
    with pytest.raises(ValueError, match="wrong"):
        suspender.resume()


def test_a_read_that_takes_long_is_to_be_repeated_in_a_run(suspender: Suspender) -> None:
    suspender.begin_read()
    suspender.check()
    with pytest.raises(TooLong):
        suspender.check()
    suspender.end_read()
    suspender.check()


@pytest.mark.parametrize("count", [0, 10, 5000, 20_000])
def test_sorting_in_pieces_is_sorting(count: int) -> None:
    rng = random.Random(1)
    items = [rng.randrange(count) for _ in range(count)]
    checks: list[None] = []
    assert sorted_in_pieces(items, lambda: checks.append(None)) == sorted(items)
    assert len(checks) >= count // 2000 - 1
    keys = [number % 1000 for number in items]  # of which many are equal: their order stays
    for descends in (False, True):
        expected = sorted(items, key=lambda item: item % 1000, reverse=descends)
        assert sorted_in_pieces(items, lambda: None, lambda item: item % 1000, descends=descends) == expected
    assert mapped_in_pieces(lambda item: item % 1000, items, lambda: None) == keys
    assert [item for piece in in_pieces(items, lambda: None) for item in piece] == items
