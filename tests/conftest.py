"""What all tests share: hypothesis profiles, and no settings of the machine leaking in."""

from __future__ import annotations

import os
import signal
import socket

import pytest
from hypothesis import HealthCheck, settings

from respkv.raft import journal

settings.register_profile("default", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("thorough", deadline=None, max_examples=2000, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """RESPKV_... variables of the person who runs the tests must not reach them."""
    for name in os.environ:
        if name.startswith("RESPKV_"):
            monkeypatch.delenv(name)


@pytest.fixture(scope="session", autouse=True)
def _pages_as_short_as_journals() -> None:
    """Where segments have a few kilobytes, what earlier uses have left in them must outlast the next write, too."""
    journal.PAGESIZE = 64


@pytest.fixture(scope="session", autouse=True)
def _default_signals_in_children() -> None:
    """Under `nohup` or in a background job these signals are ignored, and child processes would inherit that.

    A handler that does nothing has the same effect on pytest, but `exec` resets it to the default action.
    """
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.fixture
def unused_port() -> int:
    """A TCP port of this machine that nobody listens on at the moment."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
