"""Logs failed peer connections at a limited rate, because peers retry every second."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import structlog

log = structlog.get_logger()

REFUSED_LOG_INTERVAL_S = 1.0
BROKEN_LOG_INTERVAL_S = 60.0


class FailureLog:
    """Writes the log events `peer_refused` and `peer_link_broken`. `now` returns the time in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._broken: dict[str | None, tuple[str, float]] = {}  # by peer: the last failure and when it was logged
        self._refused: dict[str, tuple[float, int]] = {}  # by reason: when last logged, and the count since

    def refused(self, reason: str, address: Any) -> None:
        """Logs a failed handshake, at most once per second for each reason, with the number suppressed in between."""
        now = self._now()
        logged_at, suppressed = self._refused.get(reason, (float("-inf"), 0))
        if now - logged_at < REFUSED_LOG_INTERVAL_S:
            self._refused[reason] = (logged_at, suppressed + 1)
            return
        log.warning("peer_refused", reason=reason, address=address, untold_before=suppressed)
        self._refused[reason] = (now, 0)

    def broken(self, peer: str | None, reason: str, *, once: bool) -> None:
        """Logs why the link to `peer` failed. With `once`, the same reason is logged at most once a minute."""
        now = self._now()
        logged, logged_at = self._broken.get(peer, ("", 0.0))
        if not once or reason != logged or now - logged_at >= BROKEN_LOG_INTERVAL_S:
            log.warning("peer_link_broken", peer=peer, reason=reason)
            self._broken[peer] = reason, now

    def connected(self, peer: str) -> None:
        """Notes that `peer` has connected, so that its next failure is logged immediately."""
        self._broken.pop(peer, None)
