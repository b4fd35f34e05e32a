"""Shared test configuration: Hypothesis profiles, selection, scheduling, garbage collection, reports, isolation."""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
from collections.abc import Generator, Iterator
from functools import partialmethod
from pathlib import Path

import pytest
import redis
import redis.asyncio
import structlog
from hypothesis import HealthCheck, settings
from structlog._config import BoundLoggerLazyProxy
from xdist.remote import Producer

from tests.support.file_times import FileTimes
from tests.support.fork_server import FORK_SERVERS
from tests.support.release_check import ReleaseCheck
from tests.support.scheduling import MixedScheduling
from tests.support.variants import left_out_of_turn, mark_variants

settings.register_profile("default", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("thorough", deadline=None, max_examples=2000, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))


QUICK_SUITES = ("unit", "contract", "scenarios", "integration")
IN_PROCESS_SUITES = ("unit", "contract", "scenarios")
DEFAULT_GC_THRESHOLD = gc.get_threshold()
LARGE_GC_THRESHOLD = (500_000, *DEFAULT_GC_THRESHOLD[1:])


def _suite_of(item: pytest.Item) -> str:
    return item.path.parts[len(Path(__file__).parent.parts)]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--deselect-quick", action="append", default=[], metavar="PATH", help="keep only its slow tests")
    parser.addoption("--night", type=int, help="run the sample of the campaigns for the night with this number")
    parser.addoption("--record", type=Path, help="run as part of `make release-check`, with this record")
    parser.addoption("--record-target", help="the make target under which the results are recorded")


def pytest_configure(config: pytest.Config) -> None:
    if path := os.environ.get("TIMES_FILE"):
        config.pluginmanager.register(FileTimes(path))
    if config.getoption("record"):
        config.pluginmanager.register(ReleaseCheck(config))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> MixedScheduling | None:
    return MixedScheduling(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    prefixes = tuple(path + separator for path in config.getoption("deselect_quick") for separator in ("/", "::"))
    omitted = {item for item in items if item.nodeid.startswith(prefixes) and not item.get_closest_marker("slow")}
    if (night := config.getoption("night")) is not None:
        omitted |= left_out_of_turn(items, night, is_nightly=True)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]


def pytest_sessionstart() -> None:
    gc.set_threshold(*LARGE_GC_THRESHOLD)


def pytest_sessionfinish() -> None:
    FORK_SERVERS.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    """Lets a test and its new fixtures fork their nodes. Campaigns have the time to start them as programs."""
    FORK_SERVERS.is_enabled = sys.platform == "linux" and not item.get_closest_marker("campaign")


def pytest_collection_finish() -> None:
    """Exempts all modules and tests from garbage collection. Scanning them takes about a second each time."""
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Frees the previous test's garbage, so that most tests need no garbage collection of their own.

    Tests of real processes keep the default threshold, because their garbage may hold connections.
    """
    gc.collect(1)
    gc.set_threshold(*LARGE_GC_THRESHOLD if _suite_of(item) in IN_PROCESS_SUITES else DEFAULT_GC_THRESHOLD)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Marks all tests outside `QUICK_SUITES` as slow, and the libraries and further variants as campaigns.

    Later hooks see only the cases that `--last-failed` has selected, and would keep other ones for CI.
    """
    report = yield
    items = [each for each in report.result if isinstance(each, pytest.Item)]
    for item in items:
        if _suite_of(item) not in QUICK_SUITES:
            item.add_marker(pytest.mark.slow)
        if _suite_of(item) == "libraries":
            item.add_marker(pytest.mark.campaign)
    mark_variants(items)
    return report


def pytest_runtest_logreport(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Appends one line per failure to the file `FAILURES_FILE`, if that variable is set. `.ci/suites` prints it."""
    path = os.environ.get("FAILURES_FILE")
    if path and report.failed and "PYTEST_XDIST_WORKER" not in os.environ:  # workers also report to the controller
        crash = getattr(report.longrepr, "reprcrash", None)
        lines = crash.message.splitlines()[:1] if crash else report.longreprtext.splitlines()[-1:]
        with open(path, "a") as file:
            print(f"FAILED {report.nodeid.removeprefix('tests/')[:130]} - {''.join(lines)[:170]}", file=file)


def pytest_collectreport(report: pytest.CollectReport) -> None:
    pytest_runtest_logreport(report)


@pytest.fixture
def start_supervisor(tmp_path):
    """Runs `respkv cluster DIR FLAGS` and waits until it is ready. Its output is in DIR.out."""
    from tests.support.supervisor import supervising  # not at the top: it imports the whole server

    yield from supervising(tmp_path)


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the developer's RESPKV_* environment variables so that they cannot affect a test."""
    for name in os.environ:
        if name.startswith("RESPKV_"):
            monkeypatch.delenv(name)
    monkeypatch.delenv("TIMES_FILE", raising=False)  # a nested pytest would be counted twice


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undoes `log.setup`, which `respkv server` and `respkv recover` call, so that it cannot affect later tests."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    for handler in [handler for handler in root.handlers if handler not in handlers]:
        root.removeHandler(handler)
        handler.close()
    for handler in handlers:
        root.addHandler(handler)
    root.setLevel(level)
    if structlog.get_config()["cache_logger_on_first_use"]:
        for name, module in list(sys.modules.items()):
            if name.startswith("respkv.") and isinstance(logger := vars(module).get("log"), BoundLoggerLazyProxy):
                vars(logger).pop("bind", None)  # the cached logger
    structlog.reset_defaults()


@pytest.fixture(scope="session", autouse=True)
def _keep_priority() -> Iterator[None]:
    """Stops an export in the test's process from lowering its priority, which all later tests' nodes would inherit."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "nice", lambda _increment: 0)
        yield


@pytest.fixture(scope="session", autouse=True)
def _default_signals_in_children() -> None:
    """Restores default signal handling in child processes when pytest runs under `nohup` or as a background job.

    Children inherit ignored signals. A no-op handler has the same effect on pytest, but `exec` resets it to the default
    action.
    """
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.fixture(scope="session", autouse=True)
def _long_client_timeouts() -> None:
    """Raises redis-py's default timeout of 5 s, after which it would send a slow command a second time."""
    for module in (redis, redis.asyncio):
        for kind in (module.Redis, module.connection.AbstractConnection):
            kind.__init__ = partialmethod(kind.__init__, socket_timeout=120)
