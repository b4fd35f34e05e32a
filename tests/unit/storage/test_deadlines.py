"""Deadlines: what is due is exactly what the truth says, whatever happened to keys and clock in between."""

from __future__ import annotations

import random

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from respkv.storage.bitcask import deadlines as deadlines_module
from respkv.storage.bitcask.deadlines import Deadlines


class DeadlinesMachine(RuleBasedStateMachine):
    """Against a plain dict: keys come, change, go behind the index's back; the clock may go back too. A second has four
    milliseconds, and nothing stale is left alone."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = pytest.MonkeyPatch()
        self.patches.setattr(deadlines_module, "_SECOND_BITS", 2)
        self.patches.setattr(deadlines_module, "_SLACK", 0)
        self.truth: dict[bytes, int] = {}
        self.deadlines = Deadlines(self.truth)
        self.now_ms = 50

    @rule(key=st.integers(0, 20), at_ms=st.integers(1, 100))
    def give(self, key: int, at_ms: int) -> None:
        self.truth[b"%d" % key] = at_ms
        self.deadlines.add_all([b"%d" % key], [at_ms])

    @rule(key=st.integers(0, 20))
    def take_away(self, key: int) -> None:
        self.truth.pop(b"%d" % key, None)

    @rule(now_ms=st.integers(0, 110))
    def tick(self, now_ms: int) -> None:
        self.now_ms = now_ms

    @rule(limit=st.integers(0, 5))
    def some_are_due(self, limit: int) -> None:
        found = self.deadlines.due(self.now_ms, limit)
        expected = self.expected()
        assert len(found) == min(limit, len(expected))
        assert set(found) <= expected

    @rule()
    def start_anew(self) -> None:
        self.deadlines = Deadlines(self.truth)

    @invariant()
    def all_due(self) -> None:
        assert set(self.deadlines.due_keys(self.now_ms)) == self.expected()

    def teardown(self) -> None:
        self.patches.undo()

    def expected(self) -> set[bytes]:
        return {key for key, at_ms in self.truth.items() if at_ms <= self.now_ms}


TestDeadlines = DeadlinesMachine.TestCase


def test_a_key_that_is_written_again_and_again_does_not_fill_the_index() -> None:
    truth: dict[bytes, int] = {}
    deadlines = Deadlines(truth)
    for at_ms in range(1, 50_000):
        truth[b"k"] = at_ms
        deadlines.add_all([b"k"], [at_ms])
    assert sum(map(len, deadlines._keys.values())) + len(deadlines._cleaned) < 2000
    assert deadlines.due(49_999, 10) == [b"k"]
    assert deadlines.due(49_998, 10) == []


def test_masses_that_fall_due_at_once_all_come() -> None:
    deadlines = Deadlines({b"%d" % i: 5 + i % 2 for i in range(40_000)})
    assert len(list(deadlines.due_keys(4))) == 0
    assert len(list(deadlines.due_keys(5))) == 20_000
    assert len(list(deadlines.due_keys(6))) == 40_000


def test_a_sample_takes_keys_of_full_and_of_empty_seconds_alike() -> None:
    crowd = {b"c%d" % i: 5000 for i in range(900)}
    scattered = {b"s%d" % i: 10_000 + 2000 * i for i in range(100)}
    deadlines = Deadlines(crowd | scattered)
    rng = random.Random(1)
    found = [key for _ in range(300) for key in deadlines.sample(10, rng)]
    assert 0.8 < sum(key in crowd for key in found) / len(found) < 0.97
