"""Builds the command line for a child process that runs a module of this package.

`python -m` searches the working directory first, so a user's `queue.py` there would shadow the standard library. A
child that is started with `command` imports this same copy of respkv, and every other module from Python's usual path.
The directory that contains respkv is searched last.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final, NoReturn

_START: Final = (
    "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); import respkv; sys.path.append(sys.path.pop(0)); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)
_REMOVE: Final = "import shutil, sys; shutil.rmtree(sys.argv[1], ignore_errors=True); sys.exit(int(sys.argv[2]))"


def command(module: str, *arguments: str) -> list[str]:
    """Returns a command line that runs `module` as `python -m` would."""
    root = Path(__file__).parents[2]
    return [sys.executable, "-P", "-c", _START, str(root), module, *arguments]


def exit_removing(directory: str, status: int) -> NoReturn:
    """Replaces this process with one that removes `directory` and exits, so that no thread can still write there."""
    os.execv(sys.executable, [sys.executable, "-I", "-c", _REMOVE, directory, str(status)])  # noqa: S606 - no shell
