"""Finds the process of the node that runs in a directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from respkv.config import ConfigError
from respkv.reporting.suggestions import suggest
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


def require_data_directory(directory: Path, command: str) -> None:
    """Raises ConfigError unless `directory` is that of one node. `command` names the subcommand in hints."""
    from respkv.node import layout  # most users of this module never open a data directory

    if layout.is_data_directory(directory):
        return
    nodes = sorted(path.name for path in directory.glob("node-*/"))
    hint = f", but it contains nodes: run {suggest(command, directory / nodes[0])}" if nodes else ""
    if layout.is_data_directory(parent := directory.resolve().parent):
        hint = f", but its parent is: run {suggest(command, parent)}"
    raise ConfigError(str(directory), f"not a node's directory (no journal, no shard-*){hint}")


def require_stopped_node(directory: Path, command: str) -> None:
    """Raises ConfigError unless `directory` is that of a stopped node. `command` names the subcommand in hints."""
    if not directory.is_dir():
        raise ConfigError(str(directory), "no such directory")
    require_data_directory(directory, command)
    if pid := running_pid(directory):
        raise ConfigError(str(directory), f"in use by process {pid}; stop the node first")
