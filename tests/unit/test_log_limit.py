"""No event is logged without a limit. `tests/integration/test_log_limit.py` causes events as a client."""

from __future__ import annotations

import json
import logging
from functools import partial

import pytest

from respkv.reporting import log
from tests.support.clock import ManualTime


class Log:
    def __init__(self, file, time):
        self.time, self.logger, self._file, self._seen = time, log.get_logger(), file, 0

    def take(self):
        """Returns the events since the last call."""
        lines = self._file.read_text().splitlines()[self._seen :]
        self._seen += len(lines)
        return list(map(json.loads, lines))


@pytest.fixture
def limited(tmp_path, monkeypatch):
    time = ManualTime()
    monkeypatch.setattr(log, "RateLimiter", partial(log.RateLimiter, time.clock.now))
    monkeypatch.setattr(log, "BURST", 3)
    log.setup("info", "json", tmp_path / "log")
    return Log(tmp_path / "log", time)


@pytest.mark.parametrize(
    ("event", "burst"),
    [("flush", 3), ("slow_command", 1), ("cross_protocol_scripting", 1), ("undelivered_element", 10)],
)
def test_a_burst_is_followed_by_one_event_a_second(limited, event, burst):
    for number in range(10):
        limited.logger.warning(event, number=number)
    assert [each["number"] for each in limited.take()] == list(range(burst))
    limited.time.advance(1)
    limited.logger.warning(event)
    assert [each.get("untold_before", 0) for each in limited.take()] == [10 - burst]


def test_a_quiet_period_restores_one_burst(limited):
    for _ in range(2):
        for _ in range(10):
            limited.logger.info("users_changed")
        assert len(limited.take()) == 3
        limited.time.advance(3600)


def test_a_flood_hides_no_other_kind_of_event(limited):
    flush = {"event": "flush", "user": "ci", "database": 9, "shard": 0}
    for _ in range(10):
        limited.logger.warning(**flush)
    for change in ({"event": "no_leader"}, {"user": "admin"}, {"database": 0}, {"shard": 1}):
        limited.logger.warning(**flush | change)
    limited.logger.error(**flush)
    assert len(limited.take()) == 3 + 5


def test_new_users_do_not_evade_the_limit(limited, monkeypatch):
    monkeypatch.setattr(log, "KINDS_MAX", 5)
    for number in range(50):
        limited.logger.warning("flush", user=f"user{number}")
    assert len(limited.take()) == 5 + 3


def test_events_that_the_caller_has_suppressed_are_counted_too(limited):
    for number in range(5):
        limited.logger.warning("peer_refused", reason=f"a frame of {number} bytes", untold_before=10)
    limited.time.advance(1)
    limited.logger.warning("peer_refused", reason="another", untold_before=0)
    assert [each["untold_before"] for each in limited.take()] == [10, 10, 10, 22]


def test_the_records_of_libraries_are_limited(limited):
    for number in range(10):
        logging.getLogger("asyncio").warning("socket %d has failed", number)
    limited.time.advance(1)
    logging.getLogger("asyncio").warning("and another")
    assert [each.get("untold_before") for each in limited.take()] == [None, None, None, 7]
