"""Runs the program of one library, and follows its progress."""

from __future__ import annotations

import subprocess
import threading
from collections import Counter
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

    def __init__(self, command: list[str], log: Path) -> None:
        self.done = 0
        self.errors: Counter[str] = Counter()
        with log.open("wb") as stderr:
            self.process = subprocess.Popen(command, cwd=HERE, stdout=subprocess.PIPE, stderr=stderr, text=True)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if line == "done\n":
                self.done += 1
            else:
                self.errors[line.strip()[:160]] += 1
        self.errors["the program has ended"] += 1

    def end(self) -> None:
        self.process.kill()
        self.process.wait()


Libraries = dict[str, Library]


def wait_for_progress(libraries: Libraries) -> dict[str, dict[str, int]]:
    """Waits until each library has completed a few more jobs. Returns the errors since the previous call."""
    wanted = {name: library.done + JOBS for name, library in libraries.items()}

    def stuck() -> dict[str, Counter[str]]:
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
