"""Tests that a follower logs each change of leader exactly once."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from structlog.testing import capture_logs

from respkv.shard.pipeline.leader_hint import LeaderChangeLog

LOGGED = {"event": "leader_known", "log_level": "info", "shard": 2}


def group(leader: str | None, term: int, *, asks: bool = False) -> Any:
    elections = SimpleNamespace(prevotes=(term + 1, set()) if asks else None)
    return SimpleNamespace(shard=2, leader_id=leader, term=term, elections=elections)


def test_a_new_remote_leader_or_term_is_logged_once() -> None:
    change_log = LeaderChangeLog("n1", 5.0, 0.0)
    with capture_logs() as events:
        for at, now in enumerate([("n2", 1), ("n2", 1), ("n3", 2), ("n3", 2), ("n1", 3), ("n3", 4), ("n3", 5)]):
            change_log.poll(group(*now), float(at))
    leaders = [("n2", 1), ("n3", 2), ("n3", 4), ("n3", 5)]
    assert events == [LOGGED | {"leader": leader, "term": term} for leader, term in leaders]


def test_a_missing_leader_is_logged_once_after_a_delay_and_so_is_the_next_leader() -> None:
    """The leader counts as missing both when it is unknown and while the replica runs a pre-vote."""
    change_log = LeaderChangeLog("n1", 5.0, 0.0)
    with capture_logs() as events:
        change_log.poll(group("n2", 1), 10.0)
        for now in range(11, 30):
            change_log.poll(group("n2", 1, asks=True) if now % 2 else group(None, 1), float(now))
        change_log.poll(group("n2", 1), 30.0)
        change_log.poll(group(None, 1), 31.0)
    missed = {"event": "no_leader", "log_level": "warning", "shard": 2, "term": 1, "missed_s": 5.0}
    assert events == [LOGGED | {"leader": "n2", "term": 1}, missed, LOGGED | {"leader": "n2", "term": 1}]
