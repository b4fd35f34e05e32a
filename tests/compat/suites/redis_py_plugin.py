"""A pytest plugin for redis-py's test suite that records each test's outcome and the commands it sent.

It writes one JSON line per test to the file named by `SUITE_OUTCOMES`. It runs in redis-py's environment and imports
nothing from respkv.
"""

from __future__ import annotations

import json
import os
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis.connection

sent: set[str] = set()


def _recording(pack: Any) -> Any:
    def recorded(self: Any, *args: Any) -> Any:
        words = str(args[0]).split() if args else []
        if words:
            sent.add(words[0].lower())
        return pack(self, *args)

    return recorded


tracemalloc.start = lambda nframe=1: None  # the suite enables it, which only slows it down
redis.connection.PythonRespSerializer.pack = _recording(redis.connection.PythonRespSerializer.pack)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--select-as", help="select the tests as for this version of Redis")


@pytest.hookimpl(trylast=True)  # after the suite has read the server's version
def pytest_sessionstart(session: Any) -> None:
    if version := session.config.getoption("--select-as"):
        session.config.REDIS_INFO["version"] = version


@pytest.fixture
def cache() -> None:
    """Supplies a fixture that some tests request but do not use, and that the suite does not define."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    sent.clear()
    yield


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.when != "call" and report.passed:
        return
    if report.when == "teardown" and not report.failed:
        return
    crash = getattr(report.longrepr, "reprcrash", None)
    row = {
        "name": report.nodeid,
        "status": report.outcome,
        "message": "" if report.passed else (crash.message if crash else str(report.longrepr))[-3000:],
        "sent": sorted(sent),
    }
    with Path(os.environ["SUITE_OUTCOMES"]).open("a") as file:
        file.write(json.dumps(row) + "\n")
