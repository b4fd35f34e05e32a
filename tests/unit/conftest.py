"""Makes unit tests independent of the machine's speed."""

from __future__ import annotations

import pytest

from respkv.raft.clock import Clock
from tests.support.stalls import LONG_S, lengthen_link_timeouts


@pytest.fixture(autouse=True)
def _frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stops `Clock`, so that no time slice, read budget or lease runs out. A test that needs time to pass replaces it.

    The two budgets that are measured with `perf_counter` are raised instead.
    """
    now = Clock.now()
    monkeypatch.setattr(Clock, "now", staticmethod(lambda: now))
    monkeypatch.setattr("respkv.shard.state.executor.SLOW_RUN_S", LONG_S)
    monkeypatch.setattr("respkv.shard.state.libraries.LOAD_S", LONG_S)


@pytest.fixture
def no_link_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disables the timers of peer links, so that only the test's own actions open, use or close a link."""
    lengthen_link_timeouts(monkeypatch)
    monkeypatch.setattr("respkv.cluster.peers.DEAD_AFTER_S", LONG_S)  # determines the ping interval
    monkeypatch.setattr("respkv.cluster.peers.LEAVE_S", LONG_S)
    monkeypatch.setattr("respkv.cluster.connector.FIRST_VERSION_HEAD_START_S", LONG_S)  # only the lower id dials
