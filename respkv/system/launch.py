"""Processes of this package, started by another one of it.

`python -m` looks for modules in the working directory first, where people keep files of their own: a `queue.py` there
would take the place of the library's. A process that is started here gets this very package, wherever it lies, and
every other module from where Python has it; the place that the package came from is looked at last.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

import respkv

_START: Final = (
    "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); import respkv; sys.path.append(sys.path.pop(0)); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)


def command(module: str, *arguments: str) -> list[str]:
    """The command line that runs `module` as `python -m` would."""
    root = Path(respkv.__file__).parents[1]
    return [sys.executable, "-P", "-c", _START, str(root), module, *arguments]
