"""Slow commands are suspended inside an execution, aborted in a plain read, and can be aborted by the caller."""

from __future__ import annotations

import itertools
import random
import weakref
from collections.abc import Callable

import pytest
from greenlet import getcurrent

from respkv.keyspace.suspension import Abandoned, ReadTooSlow, Suspender, in_chunks, map_in_chunks, sorted_in_chunks


@pytest.fixture
def suspender() -> Suspender:
    """A suspender whose clock advances by a second each time it is read."""
    ticks = itertools.count()
    return Suspender(lambda: float(next(ticks)))


def work(suspender: Suspender, done: list[int], pieces: int = 3) -> Callable[[], None]:
    def run() -> None:
        for piece in range(pieces):
            done.append(piece)
            suspender.check()

    return run


def test_a_suspended_execution_resumes_where_it_stopped(suspender: Suspender) -> None:
    done: list[int] = []
    assert not suspender.begin(work(suspender, done))
    assert done == [0]
    assert not suspender.resume()
    assert done == [0, 1]
    assert not suspender.resume()
    assert suspender.resume()
    assert done == [0, 1, 2]


def test_a_fast_execution_is_not_suspended() -> None:
    done: list[int] = []
    suspender = Suspender()
    assert suspender.begin(work(suspender, done))
    assert done == [0, 1, 2]


def test_an_aborted_execution_runs_its_cleanup(suspender: Suspender) -> None:
    found: list[str] = []

    def run() -> None:
        try:
            suspender.check()
        except Abandoned:
            found.append("abandoned")
            suspender.check()  # cleanup code is not suspended
            raise

    assert not suspender.begin(run)
    suspender.abandon()
    assert found == ["abandoned"]
    assert not suspender.begin(work(suspender, []))


def test_an_error_in_an_execution_is_raised_by_resume(suspender: Suspender) -> None:
    def run() -> None:
        suspender.check()
        raise ValueError("wrong")

    assert not suspender.begin(run)
    with pytest.raises(ValueError, match="wrong"):
        suspender.resume()
    assert suspender.begin(lambda: None)


def test_consecutive_executions_share_one_greenlet(suspender: Suspender) -> None:
    used: list[object] = []
    assert suspender.begin(lambda: used.append(getcurrent()))
    assert not suspender.begin(work(suspender, [], pieces=1))
    assert suspender.resume()
    assert suspender.begin(lambda: used.append(getcurrent()))
    assert used[0] is used[1] is not getcurrent()


def test_the_idle_greenlet_holds_neither_its_last_execution_nor_its_suspender() -> None:
    suspender, run = Suspender(), lambda: None
    references = weakref.ref(run), weakref.ref(suspender)
    assert suspender.begin(run)
    del run
    assert references[0]() is None
    del suspender
    assert references[1]() is None


def test_a_slow_read_is_aborted_instead_of_suspended(suspender: Suspender) -> None:
    suspender.begin_read()
    suspender.check()
    with pytest.raises(ReadTooSlow):
        suspender.check()
    suspender.end_read()
    suspender.check()


@pytest.mark.parametrize("count", [0, 10, 5000, 20_000])
def test_sorting_in_chunks_matches_sorted(count: int) -> None:
    rng = random.Random(1)
    items = [rng.randrange(count) for _ in range(count)]
    checks: list[None] = []
    assert sorted_in_chunks(items, lambda: checks.append(None)) == sorted(items)
    assert len(checks) >= count // 2000 - 1
    keys = [number % 1000 for number in items]  # many keys are equal, so the sort must be stable
    for descends in (False, True):
        expected = sorted(items, key=lambda item: item % 1000, reverse=descends)
        assert sorted_in_chunks(items, lambda: None, lambda item: item % 1000, descends=descends) == expected
    assert map_in_chunks(lambda item: item % 1000, items, lambda: None) == keys
    assert [item for piece in in_chunks(items, lambda: None) for item in piece] == items
