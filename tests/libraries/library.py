"""Runs the program of one library, and follows its progress.

| a line of its output      | means                                                                   |
| ------------------------- | ----------------------------------------------------------------------- |
| `done`                    | a job has succeeded                                                     |
| `stored KEY VALUE`        | the write of this string was acknowledged, and nothing will change it   |
| `locked` and `unlocking`  | one of its threads has taken their common lock, or is about to free it  |
| `wrong TEXT`              | the job has seen a result that no fault excuses                         |
| anything else             | the library has raised this error                                       |
"""

from __future__ import annotations

import subprocess
import threading
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from respkv.config import load
from tests.support.cluster import wait_until

HERE = Path(__file__).parent
PROGRESS_S = 120.0  # some libraries first time out waiting for a result
JOBS = 3
# The product's default instead of the longer one of `TestCluster`: the libraries' own timeouts must work with it.
DEFAULT_TIMEOUT: dict[str, Any] = {"CLUSTER_TIMEOUT_MS": str(load(environ={}).cluster_timeout_ms)}


class Library:
    """One running library. `errors` counts the errors it has raised since the last poll."""

    def __init__(self, command: list[str], log: Path, cwd: Path = HERE, env: Mapping[str, str] | None = None) -> None:
        self.done = self.locks_taken = 0
        self.stored: dict[str, str] = {}
        self.violations: list[str] = []
        self.errors: Counter[str] = Counter()
        with log.open("wb") as stderr:
            self.process = subprocess.Popen(command, cwd=cwd, env=env, stdout=subprocess.PIPE, stderr=stderr, text=True)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        is_locked = False
        for line in self.process.stdout:
            match line.split() if line.endswith("\n") else []:  # a kill can cut the last line short
                case []:
                    pass
                case ["done"]:
                    self.done += 1
                case ["stored", key, value]:
                    self.stored[key] = value
                case ["locked"]:
                    if is_locked:
                        self.violations.append("a lock has two holders")
                    is_locked, self.locks_taken = True, self.locks_taken + 1
                case ["unlocking"]:
                    is_locked = False
                case ["wrong", *_]:
                    self.violations.append(line.strip())
                case _:
                    self.errors[line.strip()[:160]] += 1

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join(1.0)  # a child process may keep the pipe open


Libraries = dict[str, Library]


def wait_for_progress(libraries: Libraries) -> dict[str, dict[str, int]]:
    """Waits until each library has completed a few more jobs. Returns the errors since the previous call."""
    wanted = {name: library.done + JOBS for name, library in libraries.items()}

    def stuck() -> dict[str, Counter[str]]:
        for name, library in libraries.items():
            assert not library.violations, (name, library.violations[:5])
            assert library.process.poll() is None, f"{name} has ended: {library.errors}"
        return {name: library.errors for name, library in libraries.items() if library.done < wanted[name]}

    try:
        wait_until(lambda: not stuck(), "all libraries make progress", PROGRESS_S)
    except AssertionError as error:
        error.add_note(str(stuck()))
        raise
    errors = {name: dict(library.errors) for name, library in libraries.items() if library.errors}
    for library in libraries.values():
        library.errors = Counter()
    return errors
