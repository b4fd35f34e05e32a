"""The archiver reports and logs why its destination fails."""

from __future__ import annotations

from threading import Event
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from respkv.admin.backup import reporting
from respkv.admin.backup import run as run_module
from respkv.admin.backup.destination import DestinationError
from respkv.admin.backup.run import STALL_S, Run, Schedule, Stopped
from respkv.admin.client import Address
from tests.support.memory_destination import MemoryDestination

FULL = "the store answered 507 Insufficient Storage"


@pytest.fixture
def now(monkeypatch):
    now = Mock(return_value=1000.0)
    for module in (reporting, run_module):
        monkeypatch.setattr(module, "time", Mock(monotonic=now))
    return now


@pytest.fixture
def run():
    run = Run(MemoryDestination(), Address("127.0.0.1", 1), Schedule(), Event())
    run.halt.set()  # the reporter makes one pass, and sends nothing
    return run


@pytest.mark.parametrize(("answer", "expected"), [(FULL, FULL), ("", "is not responding")])
def test_a_stalled_write_is_reported_with_the_answer_of_the_store(run, now, answer, expected):
    run.archive.destination.pending_failure = lambda _min_age_s=0: answer
    run.storing_since = now() - STALL_S - 1
    with capture_logs() as events, pytest.raises(Stopped):
        reporting.Reporter(run).work()
    assert run.problem.endswith(expected)
    assert [(each["event"], each["problem"]) for each in events] == [("backup_failing", run.problem)]


@pytest.mark.parametrize(("age_s", "expected"), [(STALL_S - 1, ""), (STALL_S, FULL)])
def test_any_other_request_is_reported_once_it_has_failed_for_a_while(run, age_s, expected):
    run.archive.destination.pending_failure = lambda min_age_s: FULL if age_s >= min_age_s else ""
    assert run.problem == expected


def test_a_new_cause_is_logged_at_most_once_a_minute(run, now):
    with capture_logs() as events:
        for problem in ["no answer", *(f"full {number}" for number in range(1, 70)), *["full 60"] * 200]:
            run.note("store", DestinationError(problem))
            now.return_value += 1
    assert [each["problem"] for each in events] == ["no answer", "full 60"]
