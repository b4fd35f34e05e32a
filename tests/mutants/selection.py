"""Records which lines each test executes, and orders the tests that reach a mutant."""

from __future__ import annotations

import json
import sqlite3
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import coverage

from tests.mutants.sampling import Mutant

FUNCTION_SHARE = 0.15  # of a file's limit; a test function's further cases are left out once it has used that


def read_rows(path: Path) -> list:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def append_row(path: Path, *row) -> None:
    with path.open("a") as file:
        file.write(json.dumps(row) + "\n")


def _groups(test: str) -> tuple[str, str]:
    """Returns the test's function and file."""
    return test.partition("[")[0], test.partition("::")[0]


def measure(directory: Path, tests: list[str], passes: Callable[[str], bool], file_cpu_s: float) -> None:
    """Records the lines and the CPU time of each test that has no record yet, for up to `file_cpu_s` per file."""
    costs, used = directory / "costs.jsonl", Counter()
    known = {test: cpu_s for test, cpu_s, _ in read_rows(costs)}
    tracer = coverage.Coverage(
        data_file=directory / "coverage.db",
        config_file=False,
        concurrency=["greenlet", "thread"],
        include=[f"{Path('respkv').resolve()}/*"],
    )
    tracer.load()
    tracer.start()
    for test in tests:
        function, file = _groups(test)
        if test not in known and used[function] < FUNCTION_SHARE * file_cpu_s and used[file] < file_cpu_s:
            tracer.switch_context(test)
            started = time.process_time()
            has_passed = passes(test)
            known[test] = time.process_time() - started
            tracer.switch_context("")  # saves the lines
            append_row(costs, test, known[test], has_passed)
        used.update(dict.fromkeys((function, file), known.get(test, 0)))
    tracer.stop()


class Selection:
    """The records of those of `tests` that pass without a mutant.

    Attributes:
        cpu_s: the CPU time of each of them, with coverage tracing.
    """

    def __init__(self, directory: Path, tests: set[str]) -> None:
        rows = read_rows(directory / "costs.jsonl")
        self.cpu_s = {test: cpu_s for test, cpu_s, has_passed in rows if has_passed and test in tests}
        self._lines: dict[str, dict[str, int]] = defaultdict(dict)  # a bit for each line, by source file and test
        query = (
            "select path, context, numbits from line_bits"
            " join file on file.id = file_id join context on context.id = context_id"
        )
        with closing(sqlite3.connect(directory / "coverage.db")) as database:
            for path, test, bits in database.execute(query):
                if test in self.cpu_s:
                    self._lines[path][test] = int.from_bytes(bits, "little")

    def tests_for(self, mutant: Mutant, killers: Counter[str]) -> list[str]:
        """Returns the tests that reach the mutant, ordered by their chance to kill it per second.

        A test's chance grows with the lines around the mutant that few others execute, and with its kills in that file.
        """
        lines = self._lines[str(mutant.path.resolve())]
        exact, statement = ([test for test, bits in lines.items() if bits >> line & 1] for line in mutant.lines)
        reaching = exact or statement
        patterns = Counter(lines[test] for test in reaching)
        rarity = dict.fromkeys(patterns, 0.0)
        for line in range(max(patterns, default=0).bit_length()):
            having = [bits for bits in patterns if bits >> line & 1]
            count = sum(patterns[bits] for bits in having)
            for bits in having:
                rarity[bits] += (10 if line in mutant.function_lines else 1) / count
        price = {test: (self.cpu_s[test] + 0.03) / (rarity[lines[test]] + killers[test]) ** 0.7 for test in reaching}
        earlier = Counter()
        for test in sorted(reaching, key=price.get):  # similar tests tend to miss the same mutants
            function, file = _groups(test)
            earlier.update((function, file))
            price[test] *= earlier[function] * earlier[file] ** 0.5
        return sorted(reaching, key=price.get)
