"""Finds the process of the node that runs in a directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from respkv.system import platform

PID_FILE: Final = "respkv.pid"


def running_pid(directory: Path) -> int | None:
    """Returns the process id of the node that runs in `directory`, or None.

    A pid file may be left over from a crash, and another process may have reused its number (in containers, always).
    The command line of the process must therefore also contain "respkv".
    """
    try:
        pid = int((directory / PID_FILE).read_text().split()[0])
        with suppress(PermissionError):  # the process exists, but belongs to another user
            os.kill(pid, 0)
    except (OSError, ValueError, IndexError, OverflowError):
        return None
    command = platform.command_line(pid)
    if command is None:
        return pid  # without /proc, trust the pid file
    return pid if "respkv" in " ".join(command) and pid != os.getpid() else None
