"""`Deadlines` agrees with the authoritative expiry table under any changes to the keys and the clock."""

from __future__ import annotations

import random

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from respkv.storage.bitcask import deadlines as deadlines_module
from respkv.storage.bitcask.deadlines import Deadlines


class DeadlinesMachine(RuleBasedStateMachine):
    """Compares the index with a dict while keys are set, changed and removed without notice, and the clock moves both
    ways. A "second" is 4 ms, and no stale entries are tolerated.
    """

    def __init__(self) -> None:
        super().__init__()
        self.patches = pytest.MonkeyPatch()
        self.patches.setattr(deadlines_module, "_SECOND_BITS", 2)
        self.patches.setattr(deadlines_module, "_SLACK", 0)
        self.expires: dict[bytes, int] = {}
        self.deadlines = Deadlines(self.expires)
        self.now_ms = 50

    @rule(key=st.integers(0, 20), at_ms=st.integers(1, 100))
    def set_deadline(self, key: int, at_ms: int) -> None:
        self.expires[b"%d" % key] = at_ms
        self.deadlines.add_all([b"%d" % key], [at_ms])

    @rule(key=st.integers(0, 20))
    def remove_deadline(self, key: int) -> None:
        self.expires.pop(b"%d" % key, None)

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
    def rebuild(self) -> None:
        self.deadlines = Deadlines(self.expires)

    @invariant()
    def all_due(self) -> None:
        assert set(self.deadlines.due_keys(self.now_ms)) == self.expected()

    def teardown(self) -> None:
        self.patches.undo()

    def expected(self) -> set[bytes]:
        return {key for key, at_ms in self.expires.items() if at_ms <= self.now_ms}


TestDeadlines = DeadlinesMachine.TestCase


def test_rewriting_one_key_does_not_grow_the_index() -> None:
    expires: dict[bytes, int] = {}
    deadlines = Deadlines(expires)
    for at_ms in range(1, 50_000):
        expires[b"k"] = at_ms
        deadlines.add_all([b"k"], [at_ms])
    assert sum(map(len, deadlines._keys.values())) + len(deadlines._cleaned) < 2000
    assert deadlines.due(49_999, 10) == [b"k"]
    assert deadlines.due(49_998, 10) == []


def test_many_keys_that_expire_at_once_are_all_returned() -> None:
    deadlines = Deadlines({b"%d" % i: 5 + i % 2 for i in range(40_000)})
    assert len(list(deadlines.due_keys(4))) == 0
    assert len(list(deadlines.due_keys(5))) == 20_000
    assert len(list(deadlines.due_keys(6))) == 40_000


def test_sampling_is_uniform_across_dense_and_sparse_seconds() -> None:
    crowd = {b"c%d" % i: 5000 for i in range(900)}
    scattered = {b"s%d" % i: 10_000 + 2000 * i for i in range(100)}
    deadlines = Deadlines(crowd | scattered)
    rng = random.Random(1)
    found = [key for _ in range(300) for key in deadlines.sample(10, rng)]
    assert 0.8 < sum(key in crowd for key in found) / len(found) < 0.97
