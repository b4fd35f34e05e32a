"""The pytest plugin of `make release-check`, which records results so that the check can resume.

The *record* is a file with one JSON line per result, named after the product digest (see docs/internals/releases.md).
A test is not run again if its last result in the same make target is a pass, and its inputs (`tests.support.inputs`),
the Python version and the storage engine are unchanged.

    python -m tests.support.release_check          print the product digest
    python -m tests.support.release_check RECORD   print a summary of the record
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from collections import Counter
from collections.abc import Generator, Iterable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.inputs import ROOT, files, inputs_of
from tests.support.variants import left_out_of_turn

PRODUCT = ("respkv", "conf", "pyproject.toml", "tests/requirements.txt")
ALWAYS_RUN = "tests/unit/test_docs.py::"  # it compares the manual with the whole repository
# These variables would shrink the check. Make exports those of its command line.
OVERRIDES = re.compile(r"AREA|CI_TARGETS|NIGHT|PYTEST_ADDOPTS|SIM_SEEDS|RESPKV_TEST_(SOAK_S|COLD_MB)")

# A skip fails the check unless one of these patterns matches the start of "TARGET: REASON".
PERMITTED_SKIPS = (
    # These need one version of Redis, and run in the target that has it.
    r"(?!test-redis-8)\S+: (redis-server in PATH is not 8\.8 or later|redis-server has no HSETEX)",
    r"test-redis-8: redis-server is .*: all facts are compared with 7\.0 only",
    # The case does not apply.
    r"\S+: this engine scans in the order of the disk",
    # These depend on the kernel or the file system.
    r"\S+: (this file system has no RWF_|Btrfs cannot be mounted here)",
    # Neither Debian 12 nor the scripts in .ci provide these programs.
    r"\S+: (kvrocks|memtier_benchmark) is not in PATH",
)


class Result(NamedTuple):
    target: str
    test: str
    outcome: str  # "passed", "failed" or "skipped"
    reason: str  # of a skip
    inputs_digest: str


@cache
def _hash(path: Path) -> bytes:
    return f"{path.relative_to(ROOT)}\0".encode() + hashlib.sha256(path.read_bytes()).digest()


def _digest(paths: Iterable[Path], *more: object) -> str:
    return hashlib.sha256(repr(more).encode() + b"".join(sorted(map(_hash, paths)))).hexdigest()[:12]


def product_digest() -> str:
    return _digest(files(*PRODUCT))


@cache
def _inputs_digest(test_file: Path) -> str:
    return _digest(inputs_of(test_file), sys.version, os.environ.get("RESPKV_TEST_ENGINE"))


def _read(record: Path) -> list[Result]:
    return [Result(*json.loads(line)) for line in record.read_text().splitlines()] if record.exists() else []


def _skip_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    return report.longrepr[2].removeprefix("Skipped: ") if report.skipped and not hasattr(report, "wasxfail") else ""


class ReleaseCheck:
    """Runs the tests of one make target that have not passed yet, and appends their results to the record."""

    def __init__(self, config: pytest.Config) -> None:
        self._record: Path = config.getoption("record")
        self._target: str = config.getoption("record_target")
        if self._record.stem != product_digest():
            raise pytest.UsageError("the product has changed during the release check; run the check again")
        if names := [name for name in filter(OVERRIDES.fullmatch, os.environ) if os.environ[name]]:
            raise pytest.UsageError(f"the release check must run whole; unset {', '.join(names)}")
        self._is_worker = hasattr(config, "workerinput")
        self._passed: dict[str, str] = config.workerinput["passed"] if self._is_worker else self._read_passed()
        self._reports: dict[str, list[pytest.TestReport]] = {}

    def _read_passed(self) -> dict[str, str]:
        last = {result.test: result for result in _read(self._record) if result.target == self._target}
        return {
            test: result.inputs_digest
            for test, result in last.items()
            if result.outcome == "passed" and not test.startswith(ALWAYS_RUN)
        }

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """A worker that replaces a crashed one must collect the same tests, although the record has grown."""
        node.workerinput["passed"] = self._passed

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        omitted = left_out_of_turn(items, int(self._record.stem, 16))
        for item in items:
            item.user_properties.append(("inputs_digest", _inputs_digest(item.path)))
            if self._passed.get(item.nodeid) == _inputs_digest(item.path):
                omitted.add(item)
        config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, Any, Any]:
        report = yield
        reason = _skip_reason(report)
        if reason and not any(re.match(pattern, f"{self._target}: {reason}") for pattern in PERMITTED_SKIPS):
            report.outcome, report.longrepr = "failed", f"The release check does not permit this skip: {reason}"
        return report

    pytest_make_collect_report = pytest_runtest_makereport  # a whole file can be skipped

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Records a failure at once, and any other outcome only after the teardown."""
        if self._is_worker:
            return
        reports = self._reports.setdefault(report.nodeid, [])
        reports.append(report)
        if report.failed:
            self._append(report, "failed")
        elif report.when == "teardown" and not any(each.failed for each in reports):
            if reason := "".join(map(_skip_reason, reports)):
                self._append(report, "skipped", reason)
            elif any(each.when == "call" for each in reports):
                self._append(report, "passed")

    def _append(self, report: pytest.TestReport, outcome: str, reason: str = "") -> None:
        inputs_digest = dict(report.user_properties).get("inputs_digest", "")  # the report of a crashed worker has none
        self._record.parent.mkdir(parents=True, exist_ok=True)
        with self._record.open("a") as file:
            result = Result(self._target, report.nodeid, outcome, reason, inputs_digest)
            file.write(json.dumps(result) + "\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed:
            session.exitstatus = pytest.ExitCode.OK


def print_summary(record: Path) -> None:
    results = _read(record)
    last = {(result.target, result.test): result for result in results}
    failures = Counter((result.target, result.test) for result in results if result.outcome == "failed")
    passed = [result for result in last.values() if result.outcome == "passed"]
    print(f"{record}: {len(passed)} of {len(last)} tests have passed")
    skips = Counter(result.reason for result in last.values() if result.outcome == "skipped")
    for reason, count in sorted(skips.items()):
        print(f"skipped ({count}): {reason}")
    for (target, test), count in sorted(failures.items()):
        if (outcome := last[target, test].outcome) != "skipped":
            print(f"{'passed only on a retry' if outcome == 'passed' else 'failed'}: {target} {test} ({count} failed)")


if __name__ == "__main__":
    if sys.argv[1:]:
        print_summary(Path(sys.argv[1]))
    else:
        print(product_digest())
