"""Runs a sample of mutants against CI's in-process tests, and prints the score and the survivors.

Coverage and results are kept in `build/mutants` until the product or a test's file changes. A second run therefore
tries only new tests on the survivors, and those that a higher `--cap` admits.
"""

from __future__ import annotations

import argparse
import gc
import hashlib
import os
import re
import signal
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import FunctionType

import pytest
from _pytest.runner import runtestprotocol

from tests.mutants.sampling import Mutant, sample
from tests.mutants.selection import Selection, append_row, measure, read_rows
from tests.sim.cluster import Sim

TESTS = [
    *(f"tests/scenarios/{package}" for package in ("safety", "shard", "cluster", "server", "search", "faults")),
    *(f"tests/unit/{package}" for package in ("shard", "keyspace", "commands", "server")),
    *(f"tests/contract/test_{name}.py" for name in ("batched_commands", "forwarded_reads", "string_parts")),
    *(f"tests/property/test_{name}.py" for name in ("executing_ahead", "migration")),
    "tests/mutants/seeds.py",
]


@cache
def _digest(*paths: Path) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()[:8]


def _fork(work: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    try:
        work()
    except BaseException:  # noqa: BLE001 - the child must not return into the parent's loop
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


class Runner:
    """A pytest plugin that replaces the run of the collected tests. Each mutant forks from this process."""

    def __init__(self, mutants: list[Mutant], cap_s: float, file_cap_s: float) -> None:
        self._mutants, self._cap_s, self._file_cap_s = mutants, cap_s, file_cap_s
        self._directory = Path("build/mutants", _digest(*sorted(Path("respkv").rglob("*.py")))).resolve()
        self._directory.mkdir(parents=True, exist_ok=True)
        self._results = self._directory / "results.jsonl"
        self._killers: dict[str, str] = {}  # by mutant
        self._passed: dict[str, dict[str, float]] = defaultdict(dict)  # CPU seconds, by mutant and test

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("errors during collection")
        self._items = {f"{_digest(item.path)} {item.nodeid}": item for item in session.items}
        session.config._tmp_path_factory.getbasetemp()  # or each child would create one and delete the others'
        with redirect_stdout(None), Sim(shards=2) as sim:  # loads what the nodes import on first use
            sim.call("a", "MSET a 1 b 1")
        self._find_functions()
        measuring = _fork(partial(measure, self._directory, list(self._items), self._passes, self._file_cap_s))
        if os.waitpid(measuring, 0)[1]:
            raise session.Interrupted("measuring the coverage failed")
        self._selection = Selection(self._directory, set(self._items))
        for row in read_rows(self._results):
            self._note(*row)
        self._run_all()
        self._report()
        return True

    def _find_functions(self) -> None:
        for mutant in self._mutants:  # the tools' modules are imported on first use
            import_module(".".join(mutant.path.with_suffix("").parts).removesuffix(".__init__"))
        gc.unfreeze()
        functions = (each for each in gc.get_objects() if type(each) is FunctionType)
        self._functions = {_place(function.__code__): function for function in functions}
        gc.freeze()

    def _passes(self, test: str) -> bool:
        item = self._items[test]
        reports = runtestprotocol(item, log=False, nextitem=item.session)  # keeps only the session's fixtures
        return not any(report.failed for report in reports)

    def _note(self, mutant: str, passed: dict[str, float], killer: str | None) -> None:
        self._passed[mutant].update(passed)
        if killer in self._items:
            self._killers[mutant] = killer

    def _untried(self, mutant: Mutant) -> list[str]:
        kills = Counter(test for name, test in self._killers.items() if name.startswith(f"{mutant.path}:"))
        return [test for test in self._selection.tests_for(mutant, kills) if test not in self._passed[mutant.name]]

    def _run_all(self) -> None:
        """Runs one mutant at a time, and more while cores are idle."""
        running: dict[int, Mutant] = {}
        cores = os.cpu_count()
        for mutant in self._mutants:
            if mutant.name not in self._killers:
                running[_fork(partial(self._try_tests, mutant))] = mutant
            while running and (len(running) >= cores or os.getloadavg()[0] >= cores):
                self._reap(running)
        while running:
            self._reap(running)

    def _try_tests(self, mutant: Mutant) -> None:
        """Runs tests until one fails, hangs or the cap is reached. Records each before it starts and once it passes."""
        progress, passed = self._directory / f"{os.getpid()}.jsonl", self._passed[mutant.name]
        self._functions[_place(mutant.code)].__code__ = mutant.code
        tests = self._untried(mutant)
        left_s = self._cap_s - sum(passed.values())
        for test in tests:
            cost_s = self._selection.cpu_s[test]
            if left_s <= 0:
                break
            append_row(progress, test, None)
            signal.setitimer(signal.ITIMER_PROF, 2 + 3 * cost_s)  # both signals end the process
            signal.alarm(int(30 + 20 * cost_s))
            started = time.process_time()
            if not self._passes(test):
                return
            append_row(progress, test, used_s := time.process_time() - started)
            left_s -= used_s

    def _reap(self, running: dict[int, Mutant]) -> None:
        pid, status = os.wait()
        mutant, progress = running.pop(pid), self._directory / f"{pid}.jsonl"
        tests = dict(read_rows(progress))
        progress.unlink(missing_ok=True)
        if status and not tests:
            raise RuntimeError(f"cannot apply {mutant.name}")
        killer = next((test for test, cpu_s in tests.items() if cpu_s is None), None)
        tests.pop(killer, None)
        append_row(self._results, mutant.name, tests, killer)
        self._note(mutant.name, tests, killer)
        verdict = (
            f"{'hangs' if status else 'fails'} {killer.partition(' ')[2]}" if killer else f"survives\n{mutant.diff}"
        )
        print(mutant.name, verdict, flush=True)

    def _report(self) -> None:
        survivors = sorted((each for each in self._mutants if each.name not in self._killers), key=lambda m: m.name)
        print("\nSurvivors:")
        for mutant in survivors:
            passed, untried = len(self._passed[mutant.name]), len(self._untried(mutant))
            print(f"{mutant.name}: passed {passed} of the {passed + untried} tests that reach it\n{mutant.diff}")
        total, killed = len(self._mutants), len(self._mutants) - len(survivors)
        print(f"\n{len(self._selection.cpu_s)} tests killed {killed} of {total} mutants ({killed / total:.0%})")


def _place(code) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def main(arguments: Iterable[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=100, help="the size of the sample")
    parser.add_argument("--cap", type=float, default=60, help="the CPU seconds after which a mutant has survived")
    parser.add_argument("--file-cap", type=float, default=600, help="the CPU seconds of tests to use from each file")
    parser.add_argument("--since", metavar="COMMIT", help="mutate the lines of any package that changed since then")
    parser.add_argument("--only", default="", help="a regular expression that selects mutants of the sample by name")
    parser.add_argument("tests", nargs="*", default=TESTS, help="files or folders, instead of the usual ones")
    options = parser.parse_args(arguments)
    mutants = [
        each for each in sample(options.seed, options.count, options.since) if re.search(options.only, each.name)
    ]
    runner = Runner(mutants, options.cap, options.file_cap)
    flags = ["-qq", "--disable-warnings", "--tb=no", "-p", "no:cacheprovider", "-m", "not campaign"]
    return pytest.main([*flags, *options.tests], plugins=[runner])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
