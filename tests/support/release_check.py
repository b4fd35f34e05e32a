"""The pytest plugin of `make release-check`, which records results so that the check can resume.

The *record* is a file with one JSON line per result, named after the product digest (see docs/internals/releases.md).
A test is not run again if its last result in the same make target is a pass, and none of these has changed since:

- the files in `PRODUCT`, and those in `HARNESS` other than the test files;
- the test's own file, and the pages that this file or the helpers that it imports name;
- the Python version and the storage engine.

    python -m tests.support.release_check          print the product digest
    python -m tests.support.release_check RECORD   print a summary of the record
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Generator, Iterable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.variants import left_out_of_sample

ROOT = Path(__file__).parents[2]
PRODUCT = ("respkv", "conf", "pyproject.toml", "tests/requirements.txt")
HARNESS = ("tests", ".ci", ".github", "Makefile")
ALWAYS_RUN = "tests/unit/test_docs.py::"  # it compares the manual with the whole repository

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
    shared_digest: str  # of the product and the harness
    own_digest: str  # of the test's other inputs


def _digest(paths: Iterable[Path], *more: object) -> str:
    digest = hashlib.sha256(repr(more).encode())
    for path in sorted(set(filter(Path.is_file, paths))):
        digest.update(f"{path.relative_to(ROOT)}\0".encode() + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


@cache
def _files(*pathspecs: str) -> list[Path]:
    """Returns the files that git does not ignore, whether or not they are committed."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *pathspecs]
    return [ROOT / name for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0") if name]


def product_digest() -> str:
    return _digest(_files(*PRODUCT))


@cache
def _shared_digest() -> str:
    return _digest([*_files(*PRODUCT), *(path for path in _files(*HARNESS) if not path.match("test_*.py"))])


@cache
def _named_by(module: Path) -> list[Path]:
    """Returns the helpers that a module imports, and the pages whose name or glob pattern ends one of its strings."""
    if module.samefile(__file__):  # its own pattern would make the seeds, which import it, depend on every page
        return []
    text = module.read_text()
    patterns = set(re.findall(r'([\w*-]+\.(?:md|toml))"', text))
    found = [page for page in _files("docs", ":(glob)*.md") if any(map(page.match, patterns))]
    for package, names in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", text):
        path = ROOT / package.replace(".", "/")
        found += [path.with_suffix(".py"), *(path / f"{name}.py" for name in ["__init__", *re.findall(r"\w+", names)])]
    return list(filter(Path.is_file, found))


@cache
def _own_digest(test_file: Path) -> str:
    found = [test_file]
    for path in found:
        if path.suffix == ".py":
            found += set(_named_by(path)).difference(found)
    inputs = [test_file, *(path for path in found if path.suffix != ".py")]
    return _digest(inputs, sys.version, os.environ.get("RESPKV_TEST_ENGINE"))


def _read(record: Path) -> list[Result]:
    return [Result(*json.loads(line)) for line in record.read_text().splitlines()] if record.exists() else []


def _skip_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    return report.longrepr[2].removeprefix("Skipped: ") if report.skipped and not hasattr(report, "wasxfail") else ""


class ReleaseCheck:
    """Runs the tests of one make target that have not passed yet, and appends their results to the record."""

    def __init__(self, config: pytest.Config) -> None:
        self._record: Path = config.getoption("record")
        self._target: str = config.getoption("record_target")
        # The record of an earlier product digest is continued on request, and then only a test's own inputs count.
        self._is_continued = self._record.stem != product_digest()
        self._shared_digest = _shared_digest()
        self._is_worker = hasattr(config, "workerinput")
        self._passed: dict[str, str] = config.workerinput["passed"] if self._is_worker else self._read_passed()
        self._reports: dict[str, list[pytest.TestReport]] = {}

    def _read_passed(self) -> dict[str, str]:
        last = {result.test: result for result in _read(self._record) if result.target == self._target}
        return {
            test: result.own_digest
            for test, result in last.items()
            if result.outcome == "passed" and not test.startswith(ALWAYS_RUN)
            if self._is_continued or result.shared_digest == self._shared_digest
        }

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """A worker that replaces a crashed one must collect the same tests, although the record has grown."""
        node.workerinput["passed"] = self._passed

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        omitted = left_out_of_sample(items, seed=self._record.stem)
        for item in items:
            item.user_properties.append(("own_digest", _own_digest(item.path)))
            if self._passed.get(item.nodeid) == _own_digest(item.path):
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
        own_digest = dict(report.user_properties).get("own_digest", "")  # the report of a crashed worker has none
        self._record.parent.mkdir(parents=True, exist_ok=True)
        with self._record.open("a") as file:
            result = Result(self._target, report.nodeid, outcome, reason, self._shared_digest, own_digest)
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
    if earlier := sum(result.shared_digest != _shared_digest() for result in passed):
        print(f"{earlier} of them ran on an earlier product or harness")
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
