"""Patches that keep a stall of the test process, as on a loaded machine, from changing the outcome of a test."""

from __future__ import annotations

import pytest

from respkv.admin import client
from respkv.raft.clock import Clock
from respkv.tunables import VARIABLE

LONG_S = 3600.0
"""A timeout that no test reaches."""
_ADMIN_TIMEOUT_S = 60.0
_CLOCK_STEP_MAX_S = 0.1


def lengthen_admin_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raises the socket timeouts of CLI commands that run in this process. Their defaults are 1 to 5 seconds."""
    connect = client.connect
    monkeypatch.setattr(client, "_CONNECT_S", _ADMIN_TIMEOUT_S)
    monkeypatch.setattr(client, "connect", lambda address, _timeout_s: connect(address, _ADMIN_TIMEOUT_S))


def lengthen_link_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps peer links open however long their handshake takes and however long the peer is silent."""
    monkeypatch.setenv(VARIABLE, f'{{"link_dead_after_s": {LONG_S}, "link_handshake_s": {LONG_S}}}')


def tolerate_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a stall from causing an election, a broken link or a CLI timeout among the nodes in this process.

    `Clock` then advances by at most one heartbeat interval between two readings. Followers still elect a new leader
    when theirs is disconnected. The time of day falls behind after a stall, so do not use this to test expiry.
    """
    real_now = Clock.now
    now = read_at = real_now()

    def now_without_stalls() -> float:
        nonlocal now, read_at
        previous, read_at = read_at, real_now()
        now += min(read_at - previous, _CLOCK_STEP_MAX_S)
        return now

    monkeypatch.setattr(Clock, "now", staticmethod(now_without_stalls))
    lengthen_link_timeouts(monkeypatch)
    lengthen_admin_timeouts(monkeypatch)
