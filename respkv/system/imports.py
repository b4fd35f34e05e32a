"""Imports libraries without their unused extras, and guards compiled ones that a node does not load at its first start.

A library that was compiled for a newer CPU can kill the process, so a child process does a *trial import* first.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable
from importlib import import_module
from typing import Final, NamedTuple

IMPORT_LOCK: Final = threading.RLock()
"""Guards imports on first use. Python fails one of two threads that import a package and its module at once."""

_TIMEOUT_S: Final = 60
# It prints the name of each library before importing it, and then the outcome.
_PROGRAM: Final = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
progress, outcome = os.dup(1), b"raised"
os.dup2(2, 1)
try:
    for name in sys.argv[1:]:
        os.write(progress, name.encode() + b" ")
        __import__(name)
    outcome = b"done"
finally:
    os.write(progress, outcome)
    os._exit(0)
"""


class TrialFailure(NamedTuple):
    """Why a trial import has not succeeded. `fatal_library` is the library that ended or hung the process, if any."""

    cause: str
    fatal_library: str = ""


def trial_import(libraries: Iterable[str]) -> TrialFailure | None:
    """Imports in a child process those `libraries` that this process has not loaded. Returns None if that succeeds."""
    names = [name for name in libraries if name not in sys.modules]
    if not names:
        return None
    if not sys.executable:
        return TrialFailure("the path of the Python interpreter is unknown")
    environment = {"OPENBLAS_NUM_THREADS": "1", **os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))}
    try:
        child = subprocess.run(
            [sys.executable, "-P", "-c", _PROGRAM, *names],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=_TIMEOUT_S,
            process_group=0,
            check=False,
        )
    except OSError as error:
        return TrialFailure(f"no process can be started to try its import: {error}")
    except subprocess.TimeoutExpired as timeout:
        progress, cause = timeout.stdout or b"", f"its import takes more than {_TIMEOUT_S} seconds"
    else:
        progress, cause = child.stdout, f"its import ends the process with {_describe_exit(child.returncode)}"
    match progress.decode(errors="replace").strip().rpartition(" ")[2]:
        case "done":
            return None
        case "raised":
            return TrialFailure("its import raises an exception")
        case last:
            return TrialFailure(cause, last if last in names else "")


def _describe_exit(status: int) -> str:
    return next((each.name for each in signal.Signals if each == -status), f"status {status}")


def import_without(library: str, extra: str) -> None:
    """Imports `library` as if its optional dependency `extra` were not installed."""
    if extra not in sys.modules:
        sys.modules[extra] = None  # type: ignore[assignment]
        try:
            import_module(library)
        finally:
            del sys.modules[extra]
